//! Both ends of a stream in a run's load: what the service sends, and how its caller reads and judges that.
//!
//! A body has no stated length, and ends with a seal of its call's number and its size. So a caller can tell whether a
//! body that has ended without an error is whole.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::service::Body;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode, http};
use tokio::time::{Instant, sleep, timeout};

use crate::evidence::Outcome;

const PIECE_BYTES: usize = 64;
const PIECE_EVERY: Duration = Duration::from_millis(100);
static FLOOD: [u8; 32 << 10] = [b'.'; _];
const FLOOD_EVERY: Duration = Duration::from_millis(1);
const SEAL_BYTES: usize = 32;

/// One stream. It travels as the path of its request.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    /// The call's number. An odd one is an event stream, and an even one a plain body.
    pub n: u64,
    pub ms: u64,
    pub reader: Reader,
}

/// What a stream's caller does during its `ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    Reads,
    /// The service falls silent and never ends the body, so nothing but the hang-up frees the slot.
    HangsUp,
    /// It reads only afterwards, while the service sends all that the buffers on the way take.
    Stalls,
}

/// How a call has ended, and what was said.
pub type Ending = (Outcome, String);

impl Reader {
    pub const ALL: [Self; 3] = [Self::Reads, Self::HangsUp, Self::Stalls];
}

impl Script {
    pub fn request(self) -> http::request::Builder {
        Request::get(format!("/{}/{}/{}", self.n, self.ms, self.reader as usize))
    }

    pub fn of_path(path: &str) -> Option<Self> {
        let mut numbers = path.split('/').skip(1).map_while(|part| part.parse().ok());
        Some(Self { n: numbers.next()?, ms: numbers.next()?, reader: *Reader::ALL.get(numbers.next()? as usize)? })
    }

    pub fn response(self) -> Response<Body> {
        let ends_at = Instant::now() + Duration::from_millis(self.ms);
        let pieces = stream::unfold(Some(0), move |sent: Option<usize>| async move {
            let (sent, left) = (sent?, ends_at - Instant::now());
            let (pause, bytes) = match self.reader {
                _ if sent == 0 => (Duration::ZERO, PIECE_BYTES),
                Reader::HangsUp => pending().await,
                _ if left.is_zero() => return Some((Bytes::from(self.seal(sent)), None)),
                Reader::Reads => (PIECE_EVERY.min(left), PIECE_BYTES),
                Reader::Stalls => (FLOOD_EVERY, FLOOD.len()),
            };
            sleep(pause).await;
            Some((Bytes::from_static(&FLOOD[..bytes]), Some(sent + bytes)))
        });
        let mut response = Response::new(Body::new(StreamBody::new(pieces.map(|piece| Ok(Frame::data(piece))))));
        let kind = if self.n.is_multiple_of(2) { "text/plain" } else { "text/event-stream" };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }

    /// Takes the body of a 200.
    pub async fn read(self, body: Body) -> Ending {
        let (time, reading) = (Duration::from_millis(self.ms), self.read_to_end(body));
        match self.reader {
            Reader::Reads => {}
            Reader::HangsUp => return timeout(time, reading).await.unwrap_or((Outcome::Answered, String::new())),
            Reader::Stalls => sleep(time).await,
        }
        reading.await
    }

    async fn read_to_end(self, mut body: Body) -> Ending {
        let (mut bytes, mut tail) = (0, Vec::new());
        while let Some(frame) = body.frame().await {
            let piece = match frame {
                Ok(frame) => frame.into_data().unwrap_or_default(),
                Err(error) => return (Outcome::Cut, error.to_string()),
            };
            bytes += piece.len();
            tail.extend_from_slice(&piece);
            tail.drain(..tail.len().saturating_sub(SEAL_BYTES));
        }
        if tail == self.seal(bytes - tail.len()).as_bytes() {
            return (Outcome::Answered, String::new());
        }
        (Outcome::Garbled, format!("its body ended without an error after {bytes} bytes, and is not whole"))
    }

    fn seal(self, bytes: usize) -> String {
        format!("{:016x}{bytes:016x}", self.n)
    }
}

/// The ending of a call that its node has answered itself.
pub fn unserved(status: StatusCode, said: String) -> Ending {
    match status {
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS | StatusCode::NOT_FOUND => {
            (Outcome::Refused, said)
        }
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => (Outcome::Failed, said),
        _ => (Outcome::Odd, format!("{status}: {said}")),
    }
}
