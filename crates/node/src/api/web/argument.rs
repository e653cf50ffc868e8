//! Converts an HTTP request to a web action's argument.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use embermesh_types::json::{self, ObjectWriter};
use embermesh_types::service::KEY_HEADER;
use encoding_rs::mem::decode_latin1;
use http::header::COOKIE;
use http::{HeaderMap, Method};
use percent_encoding::percent_decode;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::media::Class;
use crate::api::body::bad_json;
use crate::api::content;
use crate::api::error::ApiError;
use crate::invoke::invocation::InvokeError;

/// The body's name in error messages.
pub(super) const BODY: &str = "the request's body";
/// The members that describe the request. A caller can't set them.
const RESERVED: [&str; 6] = ["__ow_method", "__ow_headers", "__ow_path", "__ow_user", "__ow_query", "__ow_body"];
const MOST_CHARSET_BYTES: usize = 64;

/// The parts of a request that a web action gets.
pub(super) struct Http<'a> {
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) body: Bytes,
    pub(super) class: Class,
    pub(super) charset: Option<&'a str>,
    pub(super) user: Option<&'a str>,
}

/// Query and form fields. If a name repeats, the last value wins.
type Fields = BTreeMap<String, String>;

impl Http<'_> {
    /// The argument of a `raw-http` action, with query and body as strings.
    pub(super) fn raw(&self) -> Result<Bytes, ApiError> {
        let mut argument = self.metadata();
        argument.member("__ow_query", self.query);
        argument.member("__ow_body", &self.body_string()?);
        Ok(argument.finish())
    }

    /// The argument with the fields of the query, overridden by those of a form or a JSON object. Any other body is
    /// `__ow_body`.
    pub(super) fn parsed(&self) -> Result<Bytes, ApiError> {
        let mut argument = self.metadata();
        let mut fields = form(self.query.as_bytes(), None, "the query")?;
        let mut object = Bytes::from_static(b"{}");
        match self.class {
            _ if self.body.is_empty() => {}
            Class::Form => fields.extend(form(&self.body, self.charset, BODY)?),
            Class::Json => {
                let body = content::json(self.body.clone(), self.charset, BODY)?;
                if body.trim_ascii_start().starts_with(b"{") {
                    remove_overridden(&mut fields, &body)?;
                    object = body;
                } else {
                    let value: &RawValue = serde_json::from_slice(&body).map_err(|e| bad_json(BODY, &body, &e))?;
                    argument.member("__ow_body", value);
                }
            }
            Class::Text | Class::Binary => argument.member("__ow_body", &self.body_string()?),
        }
        for (name, value) in &fields {
            check_not_reserved(name)?;
            argument.member(name, value);
        }
        Ok(argument.finish_with(&object))
    }

    fn metadata(&self) -> ObjectWriter {
        let mut argument = ObjectWriter::with_capacity(self.query.len() + self.body.len() + 512);
        argument.member("__ow_method", &self.method.as_str().to_ascii_lowercase());
        argument.member("__ow_headers", &Headers(self.headers));
        argument.member("__ow_path", self.path);
        if let Some(user) = self.user {
            argument.member("__ow_user", user);
        }
        argument
    }

    fn body_string(&self) -> Result<Cow<'_, str>, ApiError> {
        match self.class {
            Class::Text | Class::Form => {
                content::text(&self.body, self.charset.or_else(|| xml_charset(&self.body)), BODY)
            }
            Class::Json | Class::Binary => Ok(BASE64_STANDARD.encode(&self.body).into()),
        }
    }
}

/// The fields of a form or a query. A form may name its charset in a field, as browsers and PayPal do.
fn form(encoded: &[u8], charset: Option<&str>, what: &'static str) -> Result<Fields, ApiError> {
    let pairs = encoded.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty());
    let named = pairs.clone().find_map(|pair| pair.strip_prefix(b"_charset_=").or(pair.strip_prefix(b"charset=")));
    // Each field looks the charset up, so a padded name would cost its length for each.
    let named = named.filter(|name| name.len() <= MOST_CHARSET_BYTES);
    let charset = charset.map(str::trim).filter(|name| name.len() <= MOST_CHARSET_BYTES);
    let decode = |part: Option<&[u8]>| {
        let spaced: Vec<_> = part.into_iter().flatten().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
        let bytes = Cow::from(percent_decode(&spaced));
        let by_field =
            |error| content::text(&bytes, named.and_then(|name| str::from_utf8(name).ok()), what).or(Err(error));
        content::text(&bytes, charset, what).or_else(by_field).map(Cow::into_owned)
    };
    let pairs = pairs.map(|pair| pair.splitn(2, |byte| *byte == b'='));
    pairs.map(|mut parts| Ok((decode(parts.next())?, decode(parts.next())?))).collect()
}

/// The charset in an XML declaration that is readable as ASCII, and so is not in the UTF-16 that it may declare.
fn xml_charset(body: &[u8]) -> Option<&str> {
    let declaration = str::from_utf8(body.strip_prefix(b"<?xml ")?.split(|byte| *byte == b'>').next()?).ok()?;
    let charset = declaration.split_once("encoding")?.1.split(['"', '\'']).nth(1)?;
    (!charset.eq_ignore_ascii_case("utf-16")).then_some(charset)
}

/// Validates a JSON object, and removes the fields that its members override.
fn remove_overridden(fields: &mut Fields, object: &[u8]) -> Result<(), ApiError> {
    std::str::from_utf8(object).map_err(|e| ApiError::NotUtf8 { what: BODY, at: e.valid_up_to() })?;
    let mut checked = Ok(());
    let see = |name: &[u8]| {
        if let (Ok(()), Ok(name)) = (&checked, std::str::from_utf8(name)) {
            checked = check_not_reserved(name);
            fields.remove(name);
        }
    };
    json::each_name(object, see).map_err(|e| bad_json(BODY, object, &e))?;
    Ok(checked?)
}

fn check_not_reserved(name: &str) -> Result<(), InvokeError> {
    if RESERVED.contains(&name) { Err(InvokeError::ProtectedParameter { key: name.to_owned() }) } else { Ok(()) }
}

/// Headers as a JSON object. The values of a repeated header are joined. A key that is meant for the mesh is left out.
struct Headers<'a>(&'a HeaderMap);

impl Serialize for Headers<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.keys().filter(|name| *name != KEY_HEADER).map(|name| {
            let separator = if name == COOKIE { "; " } else { ", " };
            // What is not UTF-8 is Latin-1, in which browsers and most libraries write headers.
            let values = self.0.get_all(name).into_iter().map(|value| {
                str::from_utf8(value.as_bytes()).map_or_else(|_| decode_latin1(value.as_bytes()), Cow::from)
            });
            (name.as_str(), values.reduce(|joined, value| joined + separator + value))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_is_too_long_for_a_charset_is_not_looked_up() {
        let is_read =
            |spaces| form(format!("charset={}latin1&a=%E9", " ".repeat(spaces)).as_bytes(), None, BODY).is_ok();
        assert_eq!([0, MOST_CHARSET_BYTES].map(is_read), [true, false]);
    }
}
