//! Converts a web action's result to an HTTP response.

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use embermesh_http::{Headers, Response};
use embermesh_store::{ActivationResponse, ActivationStatus};
use embermesh_types::json::{self, Json};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, Deserializer};

use super::WebError;
use super::media::{self, Class};
use super::url::Extension;
use crate::api::request::{JSON, empty, with_body};

const HTML: &str = "text/html; charset=UTF-8";
const TEXT: &str = "text/plain; charset=UTF-8";
const SVG: &str = "image/svg+xml";
/// The server sets these headers itself, so an action's are dropped.
const RESERVED: [&str; 7] = [
    "connection",
    "content-length",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-openwhisk-activation-id",
    "x-request-id",
];
const MAX_HEADERS: usize = 1000;
const BASE64_ANY_PADDING: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The result members that define the response. `body` and `text` distinguish `null` from a missing member.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Members {
    status_code: Option<Json>,
    headers: Option<Json>,
    #[serde(deserialize_with = "nullable")]
    body: Option<Json>,
    html: Option<Json>,
    svg: Option<Json>,
    #[serde(deserialize_with = "nullable")]
    text: Option<Json>,
    error: Json,
}

impl Members {
    /// `None` for a result that is no object.
    fn of(result: &str) -> Option<Self> {
        result.starts_with('{').then(|| serde_json::from_str(result).ok())?
    }
}

fn nullable<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Json>, D::Error> {
    Json::deserialize(deserializer).map(Some)
}

/// The response for an activation that has ended. An application error is translated like a result, by its `error`.
pub(super) fn of(ended: &ActivationResponse, extension: Extension, request: &Headers) -> Result<Response, WebError> {
    let result = ended.result.as_ref().map_or("{}", |result| result.get());
    let response = match ended.status {
        ActivationStatus::Success => translate(result, extension)?,
        ActivationStatus::ApplicationError => {
            translate(Members::of(result).unwrap_or_default().error.get(), extension)?
        }
        ActivationStatus::DeveloperError | ActivationStatus::InternalError => return Err(WebError::ActionFailed),
    };
    match response.headers.get("content-type") {
        Some(offered) if response.status.is_success() && !media::is_accepted(request, offered) => {
            Err(WebError::NotAcceptable(String::from_utf8_lossy(offered).into_owned()))
        }
        _ => Ok(response),
    }
}

fn translate(result: &str, extension: Extension) -> Result<Response, WebError> {
    // Use `body`, else the extension's member. A result that is not an object is itself the content.
    let content = |own: fn(Members) -> Option<Json>| match Members::of(result) {
        Some(mut members) => members.body.take().or_else(|| own(members)),
        None => Json::parse(result).ok().filter(|_| !result.starts_with('{')),
    };
    let string = |content: Option<Json>, media_type, expected| {
        content.and_then(|content| content.text()).ok_or(WebError::InvalidResult { media_type, expected })
    };
    let (content_type, body) = match extension {
        Extension::Http => return http(Members::of(result).ok_or(invalid_http("an object"))?),
        Extension::Json if result.starts_with(['{', '[']) => (JSON, result.to_owned()),
        Extension::Json => {
            return Err(WebError::InvalidResult { media_type: "application/json", expected: "an object" });
        }
        Extension::Html => {
            (HTML, string(content(|members| members.html), "text/html", "a string in `body` or `html`")?)
        }
        Extension::Svg => {
            (SVG, string(content(|members| members.svg), "image/svg+xml", "a string in `body` or `svg`")?)
        }
        Extension::Text => (TEXT, content(|members| members.text).ok_or(WebError::NoText)?.to_text()),
    };
    Ok(with_body(StatusCode::OK, content_type, body))
}

fn http(result: Members) -> Result<Response, WebError> {
    let status = result
        .status_code
        .map(|code| status(&code).ok_or(invalid_http("a `statusCode` from 200 to 999")))
        .transpose()?;
    let mut headers = match &result.headers {
        Some(object) => headers(object).ok_or(invalid_http("`headers` as an object of valid names and values"))?,
        None => HeaderMap::new(),
    };
    let declared = headers.remove(CONTENT_TYPE);
    let mut response = match result.body.filter(|body| !matches!(body.get(), "null" | "\"\"")) {
        Some(body) => {
            let (content_type, bytes) = content(&body, declared)?;
            with_body(status.unwrap_or(StatusCode::OK), content_type, bytes)
        }
        None => empty(status.unwrap_or(StatusCode::NO_CONTENT)),
    };
    response.headers.extend(&headers);
    Ok(response)
}

fn invalid_http(expected: &'static str) -> WebError {
    WebError::InvalidResult { media_type: "message/http", expected }
}

/// A whole number, or a string with one. A 1xx status can't end a response.
fn status(code: &Json) -> Option<StatusCode> {
    let digits = code.get().trim_matches('"');
    digits.strip_suffix(".0").unwrap_or(digits).parse().ok().filter(|status: &StatusCode| !status.is_informational())
}

/// Values are strings, numbers or booleans; an array of them repeats the header.
fn headers(object: &Json) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in json::members(object.get()).ok()? {
        let name = HeaderName::try_from(name.text()?).ok()?;
        let values = if value.get().starts_with('[') { value.read()? } else { vec![value] };
        for value in values {
            if value.get() == "null" || value.get().starts_with(['[', '{']) || headers.len() >= MAX_HEADERS {
                return None;
            }
            if !RESERVED.contains(&name.as_str()) {
                headers.append(&name, HeaderValue::try_from(value.to_text()).ok()?);
            }
        }
    }
    Some(headers)
}

/// The content type and the bytes of a body, for which the action may have declared a type.
fn content(body: &Json, declared: Option<HeaderValue>) -> Result<(HeaderValue, Vec<u8>), WebError> {
    let string = if body.get().starts_with('"') { body.text() } else { None };
    let Some(declared) = declared else {
        let (content_type, bytes) = string.map_or_else(|| (JSON, body.get().into()), |string| (HTML, string.into()));
        return Ok((HeaderValue::from_static(content_type), bytes));
    };
    let media_type = media::parse(&declared).ok_or(WebError::UnknownContentType)?;
    let bytes = match (Class::of(&media_type), string) {
        (Class::Json, None) => body.get().into(),
        (_, None) => return Err(WebError::ContentTypeMismatch),
        // Actions that were written for early versions of OpenWhisk return JSON in base64.
        (Class::Json, Some(string)) => BASE64_STANDARD.decode(&string).unwrap_or_else(|_| string.into()),
        (Class::Binary, Some(string)) => {
            BASE64_ANY_PADDING.decode(string.trim()).map_err(|_| WebError::ContentTypeMismatch)?
        }
        (Class::Text | Class::Form, Some(string)) if media_type.get_param(mime::CHARSET) == Some(mime::UTF_8) => {
            string.into()
        }
        (Class::Text | Class::Form, Some(string)) => {
            let others = media_type.params().filter(|(name, _)| *name != mime::CHARSET);
            let others: String = others.map(|(name, value)| format!("; {name}={value}")).collect();
            let in_utf8 = format!("{}{others}; charset=UTF-8", media_type.essence_str());
            return Ok((in_utf8.try_into().unwrap_or(declared), string.into()));
        }
    };
    Ok((declared, bytes))
}
