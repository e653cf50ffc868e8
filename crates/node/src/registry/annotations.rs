//! The annotations that change what a node does with an action.

use super::RegistryError;
use super::action::{ActionEntry, KeyValue, Kind};
use crate::config::as_truth;
use crate::json::Json;
use crate::text::shortened;

/// Callers can't override the parameters that the action defines.
pub const FINAL: &str = "final";
/// The action gets `__OW_API_KEY`.
pub const PROVIDE_API_KEY: &str = "provide-api-key";
/// The action has a URL under `/api/v1/web`.
pub const WEB_EXPORT: &str = "web-export";
/// A web action gets query and body unparsed.
pub const RAW_HTTP: &str = "raw-http";
/// A web action demands an API key or a secret.
pub const REQUIRE_AUTH: &str = "require-whisk-auth";
/// A web action answers OPTIONS and sets CORS headers itself.
pub const CUSTOM_OPTIONS: &str = "web-custom-options";
const ANNOTATION_SHOWN_CHARS: usize = 100;
/// Sets the concurrency like `limits.concurrency`, for clients that only know annotations.
const MAX_CONCURRENT: &str = "max-concurrent";
/// Allows retrying a run whose outcome is unknown.
const IDEMPOTENT: &str = "idempotent";

impl ActionEntry {
    pub fn annotation(&self, key: &str) -> Option<&Json> {
        self.annotations.iter().find(|annotation| annotation.key == key).map(|annotation| &annotation.value)
    }

    /// Whether the annotation is the boolean `true`.
    pub fn has_flag(&self, key: &str) -> bool {
        self.annotation(key).is_some_and(|value| value.get() == "true")
    }

    /// Whether the user allows retrying a run whose outcome is unknown.
    pub fn idempotent(&self) -> bool {
        self.has_flag(IDEMPOTENT)
    }

    pub fn gets_api_key(&self) -> bool {
        self.annotation(PROVIDE_API_KEY).is_some_and(is_truthy)
    }
}

/// An action's annotations after an update, which merges them by key.
pub(super) fn updated(
    kind: Kind,
    mut old: Vec<KeyValue>,
    set: Vec<KeyValue>,
    dropped: &[String],
) -> Result<Vec<KeyValue>, RegistryError> {
    set.iter().try_for_each(|annotation| check_supported(kind, annotation))?;
    old.retain(|annotation| !dropped.contains(&annotation.key));
    Ok(merged(old, set.into_iter().map(understood).collect::<Result<_, _>>()?))
}

pub(super) fn concurrency_of(annotations: &[KeyValue]) -> Result<Option<u32>, RegistryError> {
    // If the key is repeated, the last value wins, as in OpenWhisk.
    let Some(annotation) = annotations.iter().rev().find(|annotation| annotation.key == MAX_CONCURRENT) else {
        return Ok(None);
    };
    let text = annotation.value.to_text();
    let number = text.trim().parse().ok();
    number.map(Some).ok_or_else(|| bad_annotation(MAX_CONCURRENT, &annotation.value, "a whole number, 1 or more"))
}

/// Normalises the value of `idempotent` to a JSON boolean, so that all nodes read it the same way.
fn understood(annotation: KeyValue) -> Result<KeyValue, RegistryError> {
    if annotation.key != IDEMPOTENT {
        return Ok(annotation);
    }
    let word = annotation.value.to_text();
    let said = as_truth(&word).ok_or_else(|| bad_annotation(IDEMPOTENT, &annotation.value, "true or false"))?;
    Ok(KeyValue { value: Json::of(&said), ..annotation })
}

fn bad_annotation(key: &'static str, value: &Json, expected: &'static str) -> RegistryError {
    RegistryError::BadAnnotation { key, value: shortened(value.get(), ANNOTATION_SHOWN_CHARS).into_owned(), expected }
}

fn merged(old: Vec<KeyValue>, new: Vec<KeyValue>) -> Vec<KeyValue> {
    let mut all: Vec<KeyValue> = Vec::with_capacity(old.len());
    for annotation in old.into_iter().chain(new) {
        match all.iter_mut().find(|known| known.key == annotation.key) {
            Some(known) => known.value = annotation.value,
            None => all.push(annotation),
        }
    }
    all
}

/// Refuses an annotation that turns on a feature of OpenWhisk which Embermesh lacks.
fn check_supported(kind: Kind, annotation: &KeyValue) -> Result<(), RegistryError> {
    let (key, advice) = match annotation.key.as_str() {
        // OpenWhisk ignores it on a sequence as well.
        "conductor" if kind != Kind::Sequence => ("conductor", "use a sequence, or invoke actions from an action"),
        "feed" => ("feed", "have the event source call a web action"),
        _ => return Ok(()),
    };
    if is_truthy(&annotation.value) { Err(RegistryError::UnsupportedAnnotation { key, advice }) } else { Ok(()) }
}

/// JavaScript's truthiness.
fn is_truthy(value: &Json) -> bool {
    !matches!(value.get(), "false" | "null" | "\"\"") && value.get().parse() != Ok(0.0)
}
