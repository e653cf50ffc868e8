//! Undoes the content coding and the charset of a request's body (RFC 9110, section 8).

use std::borrow::Cow;
use std::io::{self, Read};

use bytes::Bytes;
use embermesh_http::Headers;
use embermesh_types::json;
use encoding_rs::{Encoding, UTF_8};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};

use super::body::Intake;
use super::error::ApiError;
use super::media_type::MediaType;
use super::request::apart_if;
use super::room::Booking;

/// The codings that [`unpack`] knows.
pub(super) const CODINGS: &str = "gzip, deflate, zstd";
/// Bounds the decoder's memory to the 8 MiB of RFC 9659.
const ZSTD_WINDOW_LOG: u32 = 23;

/// The body without its `Content-Encoding`. The limit of `intake` holds for the result too.
pub(super) async fn unpack(
    body: Bytes,
    headers: &Headers,
    intake: Intake,
    booking: &mut Booking<'_>,
) -> Result<Bytes, ApiError> {
    let listed = headers.get_all("content-encoding").flat_map(|line| line.split(|byte| *byte == b','));
    // Some clients put their charset into this header.
    let is_coding = |name: &String| {
        !matches!(name.as_str(), "" | "identity" | "none") && Encoding::for_label(name.as_bytes()).is_none()
    };
    let names = listed.map(|name| String::from_utf8_lossy(name.trim_ascii()).to_ascii_lowercase());
    let coding = names.filter(is_coding).collect::<Vec<_>>().join(", ");
    if coding.is_empty() || body.is_empty() {
        return Ok(body);
    }
    let max_bytes = booking.allows(intake.max_bytes);
    match decode(body.clone(), coding.clone(), Intake { max_bytes, ..intake }).await {
        Err(ApiError::TooLarge { .. }) if max_bytes < intake.max_bytes => {
            booking.take(intake.max_bytes).await?;
            decode(body, coding, intake).await
        }
        decoded => decoded,
    }
}

async fn decode(body: Bytes, coding: String, intake: Intake) -> Result<Bytes, ApiError> {
    // A short body may unpack to the whole limit.
    apart_if(true, move || {
        let (what, mut plain) = (intake.what, Vec::new());
        let Some(decoder) = decoder(&coding, &body).transpose() else { return Err(ApiError::Encoded { what, coding }) };
        match decoder.and_then(|decoder| decoder.take(intake.max_bytes + 1).read_to_end(&mut plain)) {
            Ok(bytes) if bytes as u64 > intake.max_bytes => Err(intake.too_large(bytes as u64, true)),
            Ok(_) => Ok(plain.into()),
            Err(cause) => Err(ApiError::BadCoding { what, coding, cause }),
        }
    })
    .await
}

fn decoder<'a>(coding: &str, body: &'a [u8]) -> io::Result<Option<Box<dyn Read + 'a>>> {
    Ok(Some(match coding {
        "gzip" | "x-gzip" => Box::new(MultiGzDecoder::new(body)),
        // The coding is zlib's format, but some clients leave its header out.
        "deflate" if body.first().is_some_and(|method| method & 0x0f == 8) => Box::new(ZlibDecoder::new(body)),
        "deflate" => Box::new(DeflateDecoder::new(body)),
        "zstd" => {
            let mut decoder = zstd::Decoder::with_buffer(body)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG)?;
            Box::new(decoder)
        }
        _ => return Ok(None),
    }))
}

/// The charset that `Content-Type` names.
pub(super) fn charset(headers: &Headers) -> Option<&str> {
    let value = headers.get("content-type").filter(|value| value.contains(&b';'))?;
    MediaType::parse(value)?.parameter("charset")
}

/// JSON in UTF-8. Its charset counts only if the bytes are no Unicode, because clients add wrong ones by default.
pub(super) fn json(body: Bytes, charset: Option<&str>, what: &'static str) -> Result<Bytes, ApiError> {
    let json = json::decoded(body);
    if charset.is_none_or(|name| name.eq_ignore_ascii_case("utf-8")) || str::from_utf8(&json).is_ok() {
        return Ok(json);
    }
    Ok(text(&json, charset, what)?.into_owned().into())
}

/// Decodes by the byte-order mark of UTF-16, else by `charset`, else as UTF-8. Nothing is replaced.
pub(super) fn text<'a>(bytes: &'a [u8], charset: Option<&str>, what: &'static str) -> Result<Cow<'a, str>, ApiError> {
    let label = charset.unwrap_or("UTF-8");
    let (encoding, bytes) = match (Encoding::for_bom(bytes), Encoding::for_label_no_replacement(label.as_bytes())) {
        (Some((marked, length)), Some(_)) if marked != UTF_8 => (marked, &bytes[length..]),
        // Mail and HTTP libraries declare ASCII by default, whatever they send.
        _ if label.eq_ignore_ascii_case("us-ascii") => (UTF_8, bytes),
        (_, Some(named)) => (named, bytes),
        (_, None) if bytes.is_ascii() && !bytes.contains(&0) => (UTF_8, bytes),
        (_, None) => return Err(ApiError::UnknownCharset { what, charset: label.to_owned() }),
    };
    let text = encoding.decode_without_bom_handling_and_without_replacement(bytes);
    text.ok_or(ApiError::NotText { what, charset: encoding.name() })
}
