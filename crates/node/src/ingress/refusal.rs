//! The answers that the node gives in the place of a service.

use embermesh_engine::service::Body;
use embermesh_types::mesh_api::Problem;
use embermesh_types::service::KEY_HEADER;
use embermesh_types::text::shortened;
use http::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Full};

use super::access;
use crate::services;
use crate::tenants::Throttled;

#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the request is malformed: {0}")]
    Malformed(&'static str),
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error("no service has the host `{}`: `embermesh action get NAME` shows a service's URLs", shortened(.0, 255))]
    UnknownHost(String),
    #[error("this port demands TLS: call it with https://")]
    Moved(String),
    #[error("this request carried an API key without TLS, so the network could read it: revoke it, and use https://")]
    Plaintext,
    #[error("this service is private: send an API key of its namespace in the header `{KEY_HEADER}`")]
    NoKey,
    #[error(
        "this service is private, and takes keys only by TLS, so send none here. For https:// it needs a --host, and this node \
         --acme or services.certificates. Until then, call it on the node's own host"
    )]
    NoTls,
    #[error("a page of another site may not use your sign-in")]
    OtherSite,
    /// A browser gets a form, which leads on to `target`.
    #[error("{cause}")]
    SignIn { cause: Box<Self>, target: String },
    #[error("the key in `{KEY_HEADER}` is mistyped, revoked or of another mesh")]
    WrongKey,
    #[error("the key in `{KEY_HEADER}` is for other services, or lacks the right `invoke` in this service's namespace")]
    Denied,
    #[error(transparent)]
    Connections(Box<Throttled>),
    #[error(
        "namespace {namespace} has no service for `{}`: call $EMBERMESH_SERVICES/SERVICE/PATH",
        shortened(path, 255)
    )]
    UnknownSibling { namespace: String, path: String },
    #[error("{0}")]
    Unhealthy(&'static str),
    #[error("the service answered with a `Transfer-Encoding` other than `chunked`: it has to use `Content-Encoding`")]
    ResponseCoding,
    #[error("{error} (request {})", id.to_str().unwrap_or_default())]
    Call { error: services::Error, id: HeaderValue },
    #[error(
        "the request did not run: {}. Its operator can {} (request {})",
        problem.found, problem.mend, id.to_str().unwrap_or_default()
    )]
    Down { problem: Problem, id: HeaderValue },
}

impl Refusal {
    pub(super) fn response(&self, version: Version) -> Response<Body> {
        if let Self::SignIn { cause, target } = self {
            return access::form(cause.response(version), cause, target);
        }
        let mut response = plain(self.status(), &format!("embermesh: {self}"));
        let header = match self {
            Self::Moved(url) => HeaderValue::from_bytes(url.as_bytes()).ok().map(|url| (LOCATION, url)),
            Self::NoKey | Self::NoTls | Self::WrongKey => {
                Some((WWW_AUTHENTICATE, HeaderValue::from_static("Api-Key realm=\"Embermesh\"")))
            }
            Self::Call { error, .. } => {
                error.retry_after().map(|after| (RETRY_AFTER, (after.as_secs_f64().ceil() as u64).max(1).into()))
            }
            Self::Connections(_) => Some((RETRY_AFTER, 1.into())),
            _ => None,
        };
        response.headers_mut().extend(header);
        // What follows a malformed request can't be trusted, and a new connection may reach a node that is not draining.
        let closes = matches!(self.status().as_u16(), 400 | 501 | 503) || matches!(self, Self::Connections(_));
        if version < Version::HTTP_2 && closes {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// As the metric shows it. Calls and limits have metrics of their own, and a redirect or a health check's answer refuses nobody.
    pub(super) fn reason(&self) -> Option<&'static str> {
        Some(match self {
            Self::Malformed(_) => "malformed",
            Self::Unsupported(_) => "unsupported",
            Self::UnknownHost(_) | Self::UnknownSibling { .. } => "unknown_host",
            Self::Plaintext => "plaintext",
            Self::NoKey | Self::NoTls => "no_key",
            Self::SignIn { cause, .. } => return cause.reason(),
            Self::WrongKey => "wrong_key",
            Self::Denied | Self::OtherSite => "forbidden",
            Self::Connections(_)
            | Self::Moved(_)
            | Self::Unhealthy(_)
            | Self::ResponseCoding
            | Self::Call { .. }
            | Self::Down { .. } => {
                return None;
            }
        })
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Malformed(_) | Self::Plaintext => StatusCode::BAD_REQUEST,
            Self::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
            Self::UnknownHost(_) | Self::UnknownSibling { .. } => StatusCode::NOT_FOUND,
            Self::Moved(_) => StatusCode::PERMANENT_REDIRECT,
            Self::NoTls | Self::NoKey | Self::WrongKey => StatusCode::UNAUTHORIZED,
            Self::SignIn { cause, .. } => cause.status(),
            Self::Connections(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Denied | Self::OtherSite => StatusCode::FORBIDDEN,
            Self::Unhealthy(_) | Self::Down { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Self::ResponseCoding => StatusCode::BAD_GATEWAY,
            Self::Call { error, .. } => error.status(),
        }
    }
}

pub(super) fn plain(status: StatusCode, line: &str) -> Response<Body> {
    let mut response = Response::new(Full::from(format!("{line}\n")).map_err(Into::into).boxed_unsync());
    *response.status_mut() = status;
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_keeps_a_path_that_is_not_ascii() {
        let url = "https://shop.example/café";
        let response = Refusal::Moved(url.to_owned()).response(Version::HTTP_11);
        assert_eq!(response.headers()[LOCATION].as_bytes(), url.as_bytes());
    }
}
