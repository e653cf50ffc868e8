//! The cookie of a browser that has signed in, and the end of a caller's streams when its key is revoked.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use embermesh_engine::service::{Body, BodyError};
use http::header::COOKIE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};

use super::activity::Activity;
use super::heads::join_lines;
use crate::security::api_keys::Session;

const NAME: &str = "embermesh-session=";
/// Browsers let no other host set a cookie with this prefix, and demand TLS for it.
const SECURE_PREFIX: &str = "__Host-";
/// Browsers keep no cookie for more than these 400 days.
const MAX_AGE_S: u32 = 34_560_000;

struct UntilRevoked {
    body: Body,
    session: Session,
}

/// The value of a `Set-Cookie`. Without a token it deletes the cookie.
pub(super) fn cookie(token: Option<&str>, is_secure: bool) -> String {
    let (prefix, secure) = if is_secure { (SECURE_PREFIX, "; Secure") } else { ("", "") };
    let max_age = token.map_or(0, |_| MAX_AGE_S);
    format!("{prefix}{NAME}{}; Path=/; Max-Age={max_age}; HttpOnly; SameSite=Lax{secure}", token.unwrap_or_default())
}

/// Removes the cookie under both of its names, so that no program sees it.
pub(super) fn take_token(headers: &mut HeaderMap, is_secure: bool) -> Option<String> {
    join_lines(headers, COOKIE, b"; ");
    let line = headers.get(COOKIE).filter(|line| memchr::memmem::find(line.as_bytes(), NAME.as_bytes()).is_some())?;
    let mut token = None;
    let mut others = Vec::new();
    for cookie in line.as_bytes().split(|byte| *byte == b';').map(<[u8]>::trim_ascii) {
        let secure = cookie.strip_prefix(SECURE_PREFIX.as_bytes());
        match secure.unwrap_or(cookie).strip_prefix(NAME.as_bytes()) {
            Some(value) if secure.is_some() || !is_secure && token.is_none() => {
                token = String::from_utf8(value.to_vec()).ok()
            }
            Some(_) => {}
            None => others.push(cookie),
        }
    }
    match HeaderValue::try_from(others.join(&b"; "[..])) {
        Ok(others) if !others.is_empty() => headers.insert(COOKIE, others),
        _ => headers.remove(COOKIE),
    };
    token
}

/// Breaks the response off once the session has ended.
pub(super) fn guard(response: Response<Body>, session: Session, activity: &Activity) -> Response<Body> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        activity.upgraded_by.get_or_init(|| session);
        return response;
    }
    response.map(|body| UntilRevoked { body, session }.boxed_unsync())
}

impl hyper::body::Body for UntilRevoked {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.session.has_ended() {
            return Poll::Ready(Some(Err("the visitor's key was revoked".into())));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
