//! Who may call a private service: a program with a key in its header, or a browser that has signed in with one.

use std::sync::Arc;
use std::time::Duration;

use embermesh_engine::service::Body;
use embermesh_types::service::KEY_HEADER;
use http::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION, ORIGIN, SET_COOKIE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, percent_decode_str, utf8_percent_encode};
use tokio::time::timeout;

use super::client::Client;
use super::refusal::{Refusal, plain};
use super::{heads, session};
use crate::actions::registry::entity::Action;
use crate::security::api_keys::{Authenticator, Caller, Session};

/// Its query is the target to return to.
pub(super) const SIGN_IN: &str = "/.embermesh/sign-in";
pub(super) const SIGN_OUT: &str = "/.embermesh/sign-out";
const MAX_FORM_BYTES: usize = 4096;
const FORM_TIME: Duration = Duration::from_secs(10);
/// The service's own pages have the same origin as the form. These keep them from framing it, or opening it to read it.
/// The hash is that of the form's script, which keeps the URL's fragment.
const FORM_HEADERS: [(HeaderName, &str); 3] = [
    (CONTENT_TYPE, "text/html; charset=utf-8"),
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'; \
         script-src 'sha256-qZLnRB+JWoEw+wv9oAy+xymN7ahIeMz/rgIM/zoog2U='",
    ),
    (HeaderName::from_static("cross-origin-opener-policy"), "noopener-allow-popups"),
];

/// A request to a service of a secured mesh.
pub(super) struct Visit<'a> {
    pub(super) head: &'a Parts,
    pub(super) authority: &'a Authority,
    pub(super) client: &'a Client,
    pub(super) service: &'a Action,
    pub(super) authenticator: &'a Arc<Authenticator>,
}

impl Visit<'_> {
    /// Returns what ends with the caller's key. `token` is the value of its cookie.
    pub(super) fn admit(&self, token: Option<&str>) -> Result<Session, Refusal> {
        if self.client.is_exposed() {
            return Err(Refusal::NoTls);
        }
        if let Some(key) = self.head.headers.get(KEY_HEADER) {
            let caller =
                self.authenticator.identify_at_ingress(key.to_str().unwrap_or_default(), self.client.is_local());
            let caller = caller.ok_or(Refusal::WrongKey)?;
            return self.check(&caller).map(|()| Session::of(caller, self.authenticator));
        }
        let session = token.and_then(|token| Session::open(token, &self.scope(), self.authenticator));
        let session = session.ok_or_else(|| self.with_form(Refusal::NoKey, heads::target(self.head).to_string()))?;
        let is_page = self.header("sec-fetch-dest") == Some("document") || self.may_be_foreign_frame();
        let follows_link = self.head.method == Method::GET && is_page;
        if self.is_from_other_site() && !follows_link {
            return Err(Refusal::OtherSite);
        }
        self.check(&session.caller).map(|()| session)
    }

    /// A service worker passes a link and a frame on with the same headers. So the response has to forbid the frame.
    pub(super) fn may_be_foreign_frame(&self) -> bool {
        self.header("sec-fetch-mode") == Some("navigate")
            && self.header("sec-fetch-dest") == Some("empty")
            && self.is_from_other_site()
    }

    pub(super) async fn sign_in(&self, body: Body) -> Result<Response<Body>, Refusal> {
        let target = local_target(self.head.uri.query().unwrap_or_default());
        match (self.head.method == Method::POST, self.client.is_exposed()) {
            (true, true) => return Err(Refusal::Plaintext),
            (false, true) => return Err(Refusal::NoTls),
            (false, false) => return Err(self.with_form(Refusal::NoKey, target)),
            (true, false) => {}
        }
        let key = key_in_form(body).await.unwrap_or_default();
        let checked = match self.authenticator.identify_at_ingress(&key, false) {
            None => Err(Refusal::WrongKey),
            // Administrators must not get used to pasting their keys into the pages of other teams.
            Some(caller) if caller.grant.issued_for() != self.service.namespace => Err(Refusal::Denied),
            Some(caller) => self.check(&caller).map(|()| caller),
        };
        let caller = checked.map_err(|refusal| self.with_form(refusal, target.clone()))?;
        self.set_cookie(Session::token(&key, &caller, &self.scope()).as_deref(), target)
    }

    pub(super) fn sign_out(&self) -> Result<Response<Body>, Refusal> {
        self.set_cookie(None, SIGN_IN.to_owned())
    }

    fn set_cookie(&self, token: Option<&str>, target: String) -> Result<Response<Body>, Refusal> {
        if self.is_from_other_site() {
            return Err(Refusal::OtherSite);
        }
        // A proxy may keep silent about its TLS.
        let is_secure = self.client.uses_https(&self.head.headers)
            || self.header(ORIGIN.as_str()).is_some_and(|origin| origin.starts_with("https://"));
        let mut response = plain(StatusCode::SEE_OTHER, "");
        let mut headers = vec![(LOCATION, target), (SET_COOKIE, session::cookie(token, is_secure))];
        headers.extend(token.is_none().then(|| (SET_COOKIE, session::cookie(None, !is_secure))));
        response
            .headers_mut()
            .extend(headers.into_iter().filter_map(|(name, value)| Some((name, value.parse().ok()?))));
        Ok(response)
    }

    fn check(&self, Caller { grant, .. }: &Caller) -> Result<(), Refusal> {
        if grant.may_visit(&self.service.namespace, &self.service.name) { Ok(()) } else { Err(Refusal::Denied) }
    }

    fn scope(&self) -> String {
        format!("{}/{}", self.service.namespace, self.service.name)
    }

    /// `SameSite` is not enough, since the services of one domain are one site. For a WebSocket, some browsers send only `Origin`.
    fn is_from_other_site(&self) -> bool {
        match (self.header("sec-fetch-site"), self.header(ORIGIN.as_str())) {
            (Some(site), _) => !matches!(site, "same-origin" | "none"),
            (None, Some(origin)) => origin.split_once("://").is_none_or(|(scheme, authority)| {
                self.authority != authority || scheme != "https" && self.client.has_tls
            }),
            (None, None) => false,
        }
    }

    fn with_form(&self, refusal: Refusal, target: String) -> Refusal {
        let is_browser = self.header(ACCEPT.as_str()).is_some_and(|accepted| accepted.contains("text/html"));
        if is_browser { Refusal::SignIn { cause: Box::new(refusal), target } } else { refusal }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).map(|value| value.to_str().unwrap_or_default())
    }
}

/// Turns the answer for `cause` into the page on which a person signs in.
pub(super) fn form(mut response: Response<Body>, cause: &Refusal, target: &str) -> Response<Body> {
    let message = match cause {
        Refusal::WrongKey => "That key is mistyped, revoked or of another mesh.",
        Refusal::Denied => "That key is not for this service.",
        _ => "Paste your key. An administrator makes one with <code>embermesh key create --visit</code>.",
    };
    let action = format!("{SIGN_IN}?{}", utf8_percent_encode(target, NON_ALPHANUMERIC));
    let page = include_str!("sign_in.html").replace("{message}", message).replace("{action}", &action);
    for (name, value) in FORM_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response.map(|_| Full::from(page).map_err(Into::into).boxed_unsync())
}

async fn key_in_form(body: Body) -> Option<String> {
    let body = Limited::new(body.map_err(std::io::Error::other), MAX_FORM_BYTES).boxed_unsync();
    let form = timeout(FORM_TIME, body.collect()).await.ok()?.ok()?.to_bytes();
    let key = percent_decode(form.strip_prefix(b"key=")?).decode_utf8().ok()?;
    Some(key.trim_matches(|c: char| !c.is_ascii_alphanumeric()).to_owned())
}

/// Browsers read `//host` and `/\host` as another site, and skip tabs.
fn local_target(query: &str) -> String {
    let target = percent_decode_str(query).decode_utf8_lossy();
    let is_local = target.strip_prefix('/').is_some_and(|rest| !rest.starts_with(['/', '\\']));
    if is_local && target.bytes().all(|byte| byte.is_ascii_graphic()) { target.into_owned() } else { "/".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_in_leads_to_no_other_site() {
        assert_eq!(local_target("%2Fa%3Fb%3D%2520"), "/a?b=%20");
        assert_eq!(["", "//a.org", "/%5Ca.org", "/%09/a.org", "https://a.org"].map(local_target), ["/"; 5]);
    }
}
