//! Who may call a route of a secured node.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_core::api_keys::{Denied, Right};
use embermesh_http::{Content, Headers, Response};
use futures::StreamExt as _;
use futures::future::select;
use http::StatusCode;
use tokio::time::sleep;

use super::error::ApiError;
use super::request::Request;
use crate::security::api_keys::{Authenticator, Caller, KeyKind};
use crate::telemetry::metrics::security::ApiRefusals;

/// Room for a decoded key, which has 101 bytes.
pub(super) const KEY_BYTES: usize = 128;
const REVOCATION_POLL: Duration = Duration::from_secs(1);

/// What a route demands. If its path has a `{namespace}`, the key must also be allowed there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Public,
    AnyKey,
    Invoke,
    Write,
    Administer,
    /// Only the host key. Any member can create an administrator's key, and must not get at the CA with it.
    Host,
}

/// The messages are OpenWhisk's, where it has one.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccessError {
    #[error("This port demands TLS: call it with https:// instead of http://.")]
    Plaintext,
    #[error("The resource requires authentication, which was not supplied with the request.")]
    NoKey { challenge: &'static str },
    #[error("The supplied authentication is invalid.")]
    WrongKey { challenge: &'static str },
    #[error("The supplied authentication is not authorized to access this resource.")]
    Denied(Denied),
    #[error("The supplied authentication is not authorized to access this resource.")]
    NotHost,
}

/// What the router of a secured node has beyond that of an open one.
#[derive(Debug)]
pub(super) struct Guard {
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) refusals: ApiRefusals,
}

impl Access {
    pub(super) fn check(self, request: &Request, is_shareable: bool) -> Result<(), ApiError> {
        match self {
            Self::Public => return Ok(()),
            Self::AnyKey => _ = request.caller()?,
            Self::Invoke => request.grant()?.check_right(Right::Invoke)?,
            Self::Write => request.grant()?.check_right(Right::Write)?,
            Self::Administer => request.grant()?.check_right(Right::Administer)?,
            Self::Host if request.caller()?.kind == KeyKind::Host => {}
            Self::Host => return Err(AccessError::NotHost.into()),
        }
        if request.has_namespace() && !is_shareable {
            request.grant()?.check_namespace(request.namespace()?)?;
        }
        Ok(())
    }
}

impl Guard {
    pub(super) fn identify(&self, headers: &Headers, is_local: bool) -> Option<Caller> {
        self.authenticator.identify(sent_key(headers, &mut [0; KEY_BYTES])?, is_local)
    }

    /// Ends a streamed response or an upgraded connection when its key is revoked.
    pub(super) fn until_revoked(&self, key: KeyKind, body: Content) -> Content {
        match (key, body) {
            (KeyKind::User(id), Content::Stream(pieces)) => {
                let authenticator = self.authenticator.clone();
                Content::Stream(pieces.take_while(move |_| ready(!authenticator.is_revoked(id))).boxed())
            }
            (KeyKind::User(id), Content::Upgrade(take_over)) => {
                let authenticator = self.authenticator.clone();
                let revoked = async move {
                    while !authenticator.is_revoked(id) {
                        sleep(REVOCATION_POLL).await;
                    }
                };
                Content::Upgrade(Box::new(|connection| {
                    Box::pin(async { drop(select(take_over(connection), pin!(revoked)).await) })
                }))
            }
            (_, body) => body,
        }
    }
}

/// The credentials of Basic authentication, decoded into `buffer`.
pub(super) fn sent_key<'a>(headers: &Headers, buffer: &'a mut [u8]) -> Option<&'a str> {
    let (scheme, encoded) = headers.text("authorization")?.split_once(' ')?;
    let length = BASE64_STANDARD.decode_slice(encoded.trim(), buffer).ok()?;
    str::from_utf8(&buffer[..length]).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))
}

/// The `WWW-Authenticate` that asks for an API key. A browser is not asked for Basic authentication: it would remember
/// the key, and send it for the page of any web action.
pub(super) fn challenge(headers: &Headers) -> &'static str {
    let is_browser = ["sec-fetch-mode", "upgrade-insecure-requests"].iter().any(|name| headers.get(name).is_some());
    if is_browser { "Api-Key realm=\"Embermesh\"" } else { "Basic realm=\"Embermesh\"" }
}

impl AccessError {
    /// The error for a request with these headers and no valid key.
    pub(super) fn unauthenticated(headers: &Headers) -> Self {
        match headers.get("authorization") {
            Some(_) => Self::WrongKey { challenge: challenge(headers) },
            None => Self::NoKey { challenge: challenge(headers) },
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Plaintext => StatusCode::BAD_REQUEST,
            Self::NoKey { .. } | Self::WrongKey { .. } => StatusCode::UNAUTHORIZED,
            Self::Denied(_) | Self::NotHost => StatusCode::FORBIDDEN,
        }
    }

    pub(super) fn detail(&self) -> String {
        let detail = match self {
            Self::Plaintext => "If this request carried an API key, the network could read it: revoke it.",
            Self::NoKey { .. } => "Send an API key as Basic authentication; `embermesh key create` makes one.",
            Self::WrongKey { .. } => {
                "The key is mistyped, revoked or of another mesh. An action's key works only while the action runs, \
                 and a visitor's key only at its services."
            }
            Self::Denied(denied) => return denied.to_string(),
            Self::NotHost => "Run this command on the node's own host, as the agent's user and without an API key.",
        };
        detail.to_owned()
    }

    pub(super) fn complete(&self, response: &mut Response) {
        if let Self::NoKey { challenge } | Self::WrongKey { challenge } = self {
            response.headers.append("www-authenticate", challenge);
        }
        // The holder of a revoked key must not keep a user's connection.
        response.close = self.status() != StatusCode::FORBIDDEN;
    }
}

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> Self {
        AccessError::Denied(denied).into()
    }
}

impl AccessError {
    pub(super) fn count(&self, refusals: &ApiRefusals) {
        let counter = match self {
            Self::Plaintext => &refusals.plaintext,
            Self::NoKey { .. } => &refusals.no_key,
            Self::WrongKey { .. } => &refusals.wrong_key,
            Self::Denied(_) | Self::NotHost => &refusals.forbidden,
        };
        counter.increment(1);
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::api::routes;

    #[test]
    fn every_route_demands_at_least_what_its_path_and_method_imply() {
        use Access::*;
        for route in routes::all() {
            let allowed: &[Access] = match route.pattern {
                "/" | "/api/v1" | "/api/v1/web/{*path}" | "/livez" | "/readyz" | "/ca.pem" | "/ui" | "/ui/{file}" => {
                    &[Public]
                }
                "/openapi.json" | "/api/v1/api-docs" => &[Public],
                "/mesh/v1/limits/{namespace}" | "/mesh/v1/limits/{namespace}/use" | "/mesh/v1/usage"
                    if route.methods == [Method::GET, Method::HEAD] =>
                {
                    &[AnyKey]
                }

                "/mesh/v1/namespaces/{namespace}/logs/{id}" | "/mesh/v1/overview" | "/mesh/v1/addresses" => &[AnyKey],
                "/mesh/v1/image-support" => &[AnyKey],
                path if path.contains("schedules") && route.methods == [Method::GET, Method::HEAD] => &[AnyKey],
                "/mesh/v1/namespaces/{namespace}/schedules/{name}/run" => &[Invoke],
                "/api/v1/namespaces/{namespace}/rules/{name}" if route.methods == [Method::POST] => &[Write],
                path if path.starts_with("/mesh/v1/namespaces/{namespace}/") => &[Write],
                path if path.starts_with("/mesh/") => &[Administer, Host],
                _ if route.methods == [Method::GET, Method::HEAD] => &[AnyKey, Write],
                _ if route.methods == [Method::POST] => &[Invoke],
                _ => &[Write],
            };
            assert!(allowed.contains(&route.access), "{:?} {}", route.methods, route.pattern);
        }
    }

    #[test]
    fn only_well_formed_basic_credentials_are_read() {
        let long = format!("Basic {}", "YTpi".repeat(KEY_BYTES));
        let wrong = ["", "Basic", "Basic a:b", "Bearer YTpi", "Basic /w==", &long].map(|sent| (sent, None));
        for (sent, key) in [("Basic YTpi", Some("a:b")), ("bASIC  YTpi", Some("a:b"))].into_iter().chain(wrong) {
            let mut headers = Headers::default();
            headers.append("authorization", sent);
            assert_eq!(sent_key(&headers, &mut [0; KEY_BYTES]), key, "{sent}");
        }
    }
}
