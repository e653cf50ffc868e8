//! Reads a request body within size and time limits.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use super::error::ApiError;
use crate::json;

/// The timeout between two chunks of a body.
const IDLE: Duration = Duration::from_secs(10);
/// The timeout for the whole body.
const TOTAL: Duration = Duration::from_secs(120);
/// The most memory that is preallocated based on `Content-Length`.
const MAX_RESERVED_BYTES: u64 = 1 << 20;

/// The limits and error texts for reading a body.
#[derive(Debug, Clone, Copy)]
pub(super) struct Intake {
    /// For errors, e.g. `the parameters`.
    pub(super) what: &'static str,
    pub(super) max_bytes: u64,
    /// Advice for a client that exceeds `max_bytes`.
    pub(super) advice: &'static str,
    pub(super) idle: Duration,
    pub(super) total: Duration,
}

impl Intake {
    pub(super) fn new(what: &'static str, max_bytes: u64, advice: &'static str) -> Self {
        Self { what, max_bytes, advice, idle: IDLE, total: TOTAL }
    }

    fn too_large(&self, bytes: u64, more: bool) -> ApiError {
        ApiError::TooLarge { what: self.what, bytes, more, limit: self.max_bytes, advice: self.advice }
    }
}

/// Reads a whole JSON body and converts it to UTF-8.
pub(super) async fn read_json(body: Body, intake: &Intake) -> Result<Bytes, ApiError> {
    let json = json::decoded(read(body, intake).await?);
    // The conversion to UTF-8 may enlarge the body.
    if json.len() as u64 > intake.max_bytes { Err(intake.too_large(json.len() as u64, false)) } else { Ok(json) }
}

/// Reads the whole body.
pub(super) async fn read(body: Body, intake: &Intake) -> Result<Bytes, ApiError> {
    let announced = body.size_hint().lower();
    let mut incoming = Incoming { body, intake, received: 0, until: Instant::now() + intake.total };
    if announced > intake.max_bytes {
        return Err(intake.too_large(announced, false));
    }
    let Some(first) = incoming.next().await? else {
        return Ok(Bytes::new());
    };
    // The first chunk is nearly always the whole body.
    if incoming.body.is_end_stream() && incoming.received <= intake.max_bytes {
        return Ok(first);
    }
    let expected = announced.min(MAX_RESERVED_BYTES).max(incoming.received);
    let mut all = BytesMut::with_capacity(usize::try_from(expected).unwrap_or_default());
    all.extend_from_slice(&first);
    while incoming.received <= intake.max_bytes {
        match incoming.next().await? {
            Some(data) => all.extend_from_slice(&data),
            None => return Ok(all.freeze()),
        }
    }
    // The body's full length is unknown.
    Err(intake.too_large(incoming.received, true))
}

/// Parses a JSON object as `T`.
pub(super) fn parse<'a, T: Deserialize<'a>>(what: &'static str, body: &'a [u8]) -> Result<T, ApiError> {
    // serde would otherwise accept an array of the fields in order.
    if body.trim_ascii_start().first() != Some(&b'{') {
        check_object(what, body)?;
    }
    serde_json::from_slice(body).map_err(|e| bad_json(what, body, &e))
}

/// Checks that the body is a single JSON object, without building a value.
pub(super) fn check_object(what: &'static str, body: &[u8]) -> Result<(), ApiError> {
    std::str::from_utf8(body).map_err(|e| ApiError::NotUtf8 { what, at: e.valid_up_to() })?;
    json::each_name(body, |_| {}).map_err(|e| bad_json(what, body, &e))
}

pub(super) fn bad_json(what: &'static str, body: &[u8], error: &serde_json::Error) -> ApiError {
    ApiError::BadJson { what, why: json::fault(body, error) }
}

struct Incoming<'a> {
    body: Body,
    intake: &'a Intake,
    received: u64,
    until: Instant,
}

impl Incoming<'_> {
    /// The next chunk, or `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        let (what, idle) = (self.intake.what, self.intake.idle);
        loop {
            let wait = idle.min(self.until.saturating_duration_since(Instant::now()));
            let frame = match timeout(wait, self.body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(Some(Err(error))) => {
                    return Err(ApiError::BodyBroken { what, received: self.received, cause: error.to_string() });
                }
                Ok(None) => return Ok(None),
                Err(_) => return Err(ApiError::BodyLate { what, received: self.received, after: wait }),
            };
            // Trailers are ignored.
            if let Ok(data) = frame.into_data() {
                self.received += data.len() as u64;
                return Ok(Some(data));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::convert::Infallible;

    use axum::http::StatusCode;
    use futures::{StreamExt, stream};

    use super::*;

    fn intake(max_bytes: u64) -> Intake {
        let late = Duration::from_millis(20);
        Intake { idle: late, total: late * 50, ..Intake::new("the thing", max_bytes, "send less") }
    }

    fn pieces(pieces: Vec<&'static str>) -> Body {
        Body::from_stream(stream::iter(pieces).map(Ok::<_, Infallible>))
    }

    #[tokio::test]
    async fn a_body_is_the_same_in_one_piece_and_in_several() {
        assert_eq!(read(Body::from("{\"a\":1}"), &intake(7)).await.unwrap(), "{\"a\":1}");
        assert_eq!(read(pieces(vec!["{\"a", "\":", "1}"]), &intake(7)).await.unwrap(), "{\"a\":1}");
        assert_eq!(read(Body::empty(), &intake(7)).await.unwrap(), "");
    }

    #[tokio::test]
    async fn a_byte_order_mark_is_no_part_of_the_json() {
        let text = "{\"a\":\"ü\"}";
        let utf16: Vec<u8> = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        for body in [format!("\u{feff}{text}").into_bytes(), utf16] {
            assert_eq!(read_json(Body::from(body), &intake(30)).await.unwrap(), text);
        }
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_an_error_with_its_size_and_the_limit() {
        let announced = (Body::from("12345678"), "the thing has 8 bytes, and 7 are allowed: send less");
        let not = (pieces(vec!["1234", "56", "78"]), "the thing has at least 8 bytes, and 7 are allowed: send less");
        for (body, told) in [announced, not] {
            let error = read(body, &intake(7)).await.unwrap_err();
            assert_eq!(error.status(), StatusCode::PAYLOAD_TOO_LARGE);
            assert_eq!(error.to_string(), format!("Request larger than allowed: 8 > 7 bytes. ({told})"));
        }
    }

    #[tokio::test]
    async fn a_body_that_never_ends_is_too_large_without_being_read_for_ever() {
        let endless = stream::iter(0..).then(async |_| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok::<_, Infallible>("12345678")
        });
        let error = read(Body::from_stream(endless), &intake(7)).await.unwrap_err();
        assert!(matches!(error, ApiError::TooLarge { more: true, .. }), "{error}");
    }

    #[tokio::test]
    async fn a_body_that_never_arrives_is_late() {
        let stuck = stream::iter(vec![Ok::<_, Infallible>("123")]).chain(stream::pending());
        let error = read(Body::from_stream(stuck), &intake(7)).await.unwrap_err();
        assert_eq!(error.status(), StatusCode::REQUEST_TIMEOUT);
        assert!(error.to_string().contains("3 bytes"), "{error}");
    }

    #[tokio::test]
    async fn a_body_that_breaks_off_is_told_as_that() {
        let broken = stream::iter(vec![Ok("123"), Err(std::io::Error::other("reset"))]);
        let error = read(Body::from_stream(broken), &intake(7)).await.unwrap_err();
        assert!(matches!(error, ApiError::BodyBroken { received: 3, .. }), "{error}");
    }

    #[test]
    fn parameters_are_one_json_object_whatever_is_in_it() {
        for good in ["{}", " {\"a\": {\"b\": [1, 2.5e3, \"\\u00fc\", null, true]}}\n", "{\"ü\":\"ü\"}"] {
            check_object("x", good.as_bytes()).unwrap();
        }
        for bad in ["", "[]", "1", "null", "\"a\"", "{", "{\"a\":}", "{\"a\":1}x", "{\"a\":1}{}", "{a:1}", "{\"a\":01}"]
        {
            let error = check_object("the parameters", bad.as_bytes()).unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST, "{bad}");
            assert!(error.to_string().contains("line 1 column"), "{bad}: {error}");
        }
        let error = check_object("the parameters", b"{\"a\":\"\xff\"}").unwrap_err().to_string();
        assert!(error.contains("UTF-8") && error.contains("byte 6"), "{error}");
    }

    #[test]
    fn parameters_nested_without_end_neither_overflow_nor_pass_unclosed() {
        let deep = format!("{{\"a\":{}1{}}}", "[".repeat(100_000), "]".repeat(100_000));
        check_object("x", deep.as_bytes()).unwrap();
        check_object("x", &deep.as_bytes()[..deep.len() - 2]).unwrap_err();
    }
}
