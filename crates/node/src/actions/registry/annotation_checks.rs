//! Checks and merges the annotations of a change.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::retry::{LONGEST_BACKOFF_MS, MOST_RETRIES};
use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::annotations::{
    FINAL, IDEMPOTENT, MAX_CONCURRENT, NEEDS_MAJORITY, ON_FAILURE, PREFER_LABELS, PROVIDE_API_KEY, REQUIRE_AUTH,
    REQUIRE_LABELS, RETRIES, RETRY_BACKOFF, SECRET_ENV, START_TIMEOUT, STOP_TIMEOUT, is_truthy,
};
use embermesh_types::json::Json;
use embermesh_types::text::{as_truth, shortened};
use embermesh_types::{labels, quantity};

use super::entity::Action;
use super::{RegistryError, check_name, secrets};

const ANNOTATION_SHOWN_CHARS: usize = 100;

/// The annotations after an update, which merges them by key.
pub(super) fn updated(
    old: &[KeyValue],
    set: Vec<KeyValue>,
    dropped: &[String],
) -> Result<Vec<KeyValue>, RegistryError> {
    let dropped = BTreeSet::from_iter(dropped);
    let old = old.iter().filter(|annotation| !dropped.contains(&annotation.key)).cloned().collect();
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
    if let Some((key, value, expected)) = setting(&annotation.key, &annotation.value.to_text()) {
        return Ok(KeyValue::new(key, value.ok_or_else(|| bad_annotation(key, &annotation.value, expected))?));
    }
    let among = |keys: [&'static str; 2]| keys.into_iter().find(|key| annotation.key == *key);
    if let Some(key) = among([REQUIRE_LABELS, PREFER_LABELS]) {
        let expected = "up to 16 labels, such as [\"gpu=a10\", \"ssd\"]";
        let wanted = labels::wanted(&annotation.value).map_err(|_| bad_annotation(key, &annotation.value, expected))?;
        return Ok(KeyValue { value: Json::of(&wanted), ..annotation });
    }
    if let Some(said) = guarding_word(&annotation) {
        return Ok(KeyValue { value: Json::of(&said), ..annotation });
    }
    let Some(key) = among([IDEMPOTENT, NEEDS_MAJORITY]) else { return Ok(annotation) };
    let word = annotation.value.to_text();
    let said = as_truth(&word).ok_or_else(|| bad_annotation(key, &annotation.value, "true or false"))?;
    Ok(KeyValue { value: Json::of(&said), ..annotation })
}

/// The meaning of a word such as `no` or `True`, for the annotations that it would leave unguarded as a text:
/// `provide-api-key no` would provide the key, `final yes` protect nothing, and `require-whisk-auth yes` be the password.
fn guarding_word(annotation: &KeyValue) -> Option<bool> {
    let said = as_truth(&annotation.value.to_text())?;
    match annotation.key.as_str() {
        FINAL | PROVIDE_API_KEY => Some(said),
        // No word opens an action, and a number is a secret.
        REQUIRE_AUTH if said && annotation.value.to_text() != "1" => Some(true),
        _ => None,
    }
}

/// For an annotation about starts, stops or failed runs: its key, its value if that is valid, and what is expected.
fn setting(key: &str, text: &str) -> Option<(&'static str, Option<Json>, &'static str)> {
    let up_to = |most, number: Option<u64>| number.filter(|number| *number <= most).map(|number| Json::of(&number));
    let is_name = || text.is_empty() || text.splitn(2, '/').all(|part| check_name("action name", part).is_ok());
    Some(match key {
        RETRIES => (RETRIES, up_to(MOST_RETRIES.into(), text.trim().parse().ok()), "a number from 0 to 10"),
        RETRY_BACKOFF => (
            RETRY_BACKOFF,
            up_to(LONGEST_BACKOFF_MS, quantity::milliseconds(text).ok()),
            "a time up to 10m, such as 5s",
        ),
        START_TIMEOUT | STOP_TIMEOUT => {
            let key = if key == START_TIMEOUT { START_TIMEOUT } else { STOP_TIMEOUT };
            let ms = quantity::milliseconds(text).ok().filter(|ms| Action::START_TIMEOUTS_MS.contains(ms));
            (key, ms.as_ref().map(Json::of), "a time from 1s to 10m, such as 90s")
        }
        ON_FAILURE => {
            (ON_FAILURE, is_name().then(|| Json::of(text)), "NAME or PACKAGE/NAME of an action in the same namespace")
        }
        _ => return None,
    })
}

fn bad_annotation(key: &'static str, value: &Json, expected: &'static str) -> RegistryError {
    RegistryError::BadAnnotation { key, value: shortened(value.get(), ANNOTATION_SHOWN_CHARS).into_owned(), expected }
}

fn merged(old: Vec<KeyValue>, new: Vec<KeyValue>) -> Vec<KeyValue> {
    let mut all: Vec<KeyValue> = Vec::with_capacity(old.len());
    let mut places = BTreeMap::new();
    for annotation in old.into_iter().chain(new) {
        let place = *places.entry(annotation.key.clone()).or_insert(all.len());
        match all.get_mut(place) {
            Some(known) => known.value = annotation.value,
            None => all.push(annotation),
        }
    }
    all
}

/// Refuses an annotation that turns on a feature of OpenWhisk which Embermesh lacks.
pub(super) fn check_supported(kind: Kind, annotation: &KeyValue) -> Result<(), RegistryError> {
    // OpenWhisk ignores it on a sequence as well.
    if annotation.key == "conductor" && kind != Kind::Sequence && is_truthy(&annotation.value) {
        return Err(RegistryError::UnsupportedAnnotation {
            key: "conductor",
            advice: "use a sequence, or invoke actions from an action",
        });
    }
    Ok(())
}

/// Refuses a safeguard that only functions have, on which the service's owner would rely in vain.
pub(super) fn check_for_service(annotation: &KeyValue) -> Result<(), RegistryError> {
    let why = match annotation.key.as_str() {
        _ if !is_truthy(&annotation.value) => return Ok(()),
        REQUIRE_AUTH => "--web-secure (`require-whisk-auth`) guards only functions: deploy it with --public=no instead",
        RETRIES => "--retries (`async-retries`) repeats only calls of functions: schedule a function that calls it",
        ON_FAILURE => "--on-failure (`async-on-failure`) watches only functions: schedule a function that calls it",
        _ => return Ok(()),
    };
    Err(RegistryError::BadService(why.to_owned()))
}
