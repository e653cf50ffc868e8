//! Converts an HTTP request to a web action's argument.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use embermesh_types::json::{self, ObjectWriter};
use http::header::{CONTENT_TYPE, COOKIE};
use http::{HeaderMap, Method};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::media::{self, Class};
use crate::api::body::bad_json;
use crate::api::error::ApiError;
use crate::invoke::invocation::InvokeError;

/// The body's name in error messages.
pub(super) const BODY: &str = "the request's body";
/// The members that describe the request. A caller can't set them.
const RESERVED: [&str; 6] = ["__ow_method", "__ow_headers", "__ow_path", "__ow_user", "__ow_query", "__ow_body"];

/// The parts of a request that a web action gets.
pub(super) struct Http<'a> {
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) body: Bytes,
    pub(super) user: Option<&'a str>,
}

/// Query and form fields. If a name repeats, the last value wins.
type Fields<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

impl Http<'_> {
    /// The argument of a `raw-http` action, with query and body as strings.
    pub(super) fn raw(&self) -> Bytes {
        let mut argument = self.metadata();
        argument.member("__ow_query", self.query);
        argument.member("__ow_body", &self.body_string(self.body_class()));
        argument.finish()
    }

    /// The argument with the fields of the query, overridden by those of a form or a JSON object. Any other body is
    /// `__ow_body`.
    pub(super) fn parsed(&self) -> Result<Bytes, ApiError> {
        let mut argument = self.metadata();
        let mut fields: Fields<'_> = form_urlencoded::parse(self.query.as_bytes()).collect();
        let mut object = Bytes::from_static(b"{}");
        match self.body_class() {
            _ if self.body.is_empty() => {}
            Class::Form => fields.extend(form_urlencoded::parse(&self.body)),
            Class::Json => {
                let body = json::decoded(self.body.clone());
                if body.trim_ascii_start().starts_with(b"{") {
                    remove_overridden(&mut fields, &body)?;
                    object = body;
                } else {
                    let value: &RawValue = serde_json::from_slice(&body).map_err(|e| bad_json(BODY, &body, &e))?;
                    argument.member("__ow_body", value);
                }
            }
            class => argument.member("__ow_body", &self.body_string(class)),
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

    fn body_class(&self) -> Class {
        self.headers.get(CONTENT_TYPE).and_then(media::parse).as_ref().map_or(Class::Binary, Class::of)
    }

    fn body_string(&self, class: Class) -> Cow<'_, str> {
        match class {
            Class::Text | Class::Form => String::from_utf8_lossy(&self.body),
            Class::Json | Class::Binary => BASE64_STANDARD.encode(&self.body).into(),
        }
    }
}

/// Validates a JSON object, and removes the fields that its members override.
fn remove_overridden(fields: &mut Fields<'_>, object: &[u8]) -> Result<(), ApiError> {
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

/// Headers as a JSON object. The values of a repeated header are joined.
struct Headers<'a>(&'a HeaderMap);

impl Serialize for Headers<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.keys().map(|name| {
            let separator = if name == COOKIE { "; " } else { ", " };
            let values = self.0.get_all(name).into_iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
            (name.as_str(), values.reduce(|joined, value| joined + separator + value))
        }))
    }
}
