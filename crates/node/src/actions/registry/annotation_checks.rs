//! Checks and merges the annotations of a change.

use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::annotations::{
    IDEMPOTENT, MAX_CONCURRENT, NEEDS_MAJORITY, PREFER_LABELS, REQUIRE_LABELS, SECRET_ENV, is_truthy,
};
use embermesh_types::json::Json;
use embermesh_types::labels;
use embermesh_types::text::{as_truth, shortened};

use super::{RegistryError, secrets};

const ANNOTATION_SHOWN_CHARS: usize = 100;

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

/// Normalises flags to JSON booleans and labels to lists, so that all nodes read them the same way.
fn understood(annotation: KeyValue) -> Result<KeyValue, RegistryError> {
    if annotation.key == SECRET_ENV && !secrets::are_variables(&annotation.value) {
        let expected = "up to 64 variables with the names of their secrets, such as {\"PASSWORD\": \"db\"}";
        return Err(RegistryError::BadAnnotation { key: SECRET_ENV, value: "malformed".to_owned(), expected });
    }
    let among = |keys: [&'static str; 2]| keys.into_iter().find(|key| annotation.key == *key);
    if let Some(key) = among([REQUIRE_LABELS, PREFER_LABELS]) {
        let expected = "up to 16 labels, such as [\"gpu=a10\", \"ssd\"]";
        let wanted = labels::wanted(&annotation.value).map_err(|_| bad_annotation(key, &annotation.value, expected))?;
        return Ok(KeyValue { value: Json::of(&wanted), ..annotation });
    }
    let Some(key) = among([IDEMPOTENT, NEEDS_MAJORITY]) else { return Ok(annotation) };
    let word = annotation.value.to_text();
    let said = as_truth(&word).ok_or_else(|| bad_annotation(key, &annotation.value, "true or false"))?;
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
