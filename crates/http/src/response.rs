//! A response, as a server sends it and a client receives it.

use std::cell::RefCell;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_core::stream::BoxStream;
use http::StatusCode;

use crate::{Headers, Stream};

#[derive(Debug)]
pub struct Response<B = Content> {
    pub status: StatusCode,
    /// A server adds `Content-Length`, `Transfer-Encoding` and `Connection` itself.
    pub headers: Headers,
    pub body: B,
    /// The connection ends after this response.
    pub close: bool,
}

/// The body that a server sends.
pub enum Content {
    Full(Bytes),
    /// Each piece is sent when it comes.
    Stream(BoxStream<'static, Bytes>),
    /// Only for HEAD: a body that was not made, with its length if that is known.
    Omitted(Option<usize>),
    /// Follows a 101.
    Upgrade(TakeOver),
}

/// Gets a connection, which ends with the future.
pub type TakeOver = Box<dyn FnOnce(Box<dyn Stream>) -> BoxFuture<'static, ()> + Send>;

impl Response {
    pub fn new(status: StatusCode, body: impl Into<Bytes>) -> Self {
        Self { status, headers: Headers::with_capacity(512, 8), body: Content::Full(body.into()), close: false }
    }

    /// A 101, after which the connection carries that protocol.
    pub fn upgrade(protocol: &str, take_over: TakeOver) -> Self {
        let mut response = Self { body: Content::Upgrade(take_over), ..Self::new(StatusCode::SWITCHING_PROTOCOLS, "") };
        response.headers.append("connection", "upgrade");
        response.headers.append("upgrade", protocol);
        response
    }

    /// Adds `Date`, unless the response has it.
    pub fn add_date(&mut self) {
        thread_local! {
            static LAST: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
        }
        let now = SystemTime::now();
        let (None, Ok(since_epoch)) = (self.headers.get("date"), now.duration_since(UNIX_EPOCH)) else { return };
        LAST.with_borrow_mut(|(second, date)| {
            if std::mem::replace(second, since_epoch.as_secs()) != *second {
                *date = httpdate::fmt_http_date(now);
            }
            self.headers.append("date", date);
        });
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full(bytes) => bytes.fmt(f),
            Self::Stream(_) => f.write_str("Stream"),
            Self::Omitted(_) => f.write_str("Omitted"),
            Self::Upgrade(_) => f.write_str("Upgrade"),
        }
    }
}

/// Whether a response with that status never has a body.
pub(crate) fn is_bodiless(status: StatusCode) -> bool {
    matches!(status.as_u16(), 100..200 | 204 | 304)
}
