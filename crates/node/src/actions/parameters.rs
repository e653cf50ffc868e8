//! Merges bound parameters with those of a call, which stay as they were written.

use std::collections::BTreeMap;

use bytes::Bytes;
use embermesh_types::action::KeyValue;
use embermesh_types::json::{self, ObjectWriter};

/// About the size of parameters or annotations as JSON, which is the measure of the work on them.
pub(crate) fn bytes_of<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>) -> usize {
    pairs.into_iter().map(|pair| r#"{"key":"","value":},"#.len() + pair.key.len() + pair.value.get().len()).sum()
}

/// Of several parameters with one key, the last counts.
pub(crate) fn by_key<'a>(parameters: impl IntoIterator<Item = &'a KeyValue>) -> BTreeMap<&'a [u8], &'a KeyValue> {
    parameters.into_iter().map(|parameter| (parameter.key.as_bytes(), parameter)).collect()
}

/// Like `by_key`, in the order in which the keys first appear.
pub(crate) fn overlay<'a>(parameters: impl IntoIterator<Item = &'a KeyValue>) -> Vec<&'a KeyValue> {
    let all: Vec<_> = parameters.into_iter().collect();
    let mut last = by_key(all.iter().copied());
    all.into_iter().filter_map(|parameter| last.remove(parameter.key.as_bytes())).collect()
}

/// The function's argument: `params` with the defaults that it lacks, and without init parameters. An array, which one
/// component of a sequence may pass to the next, stays as it is. Returns `None` if nothing changes.
pub(crate) fn with_defaults<'a>(defaults: impl IntoIterator<Item = &'a KeyValue>, params: &[u8]) -> Option<Bytes> {
    let mut defaults = defaults.into_iter().peekable();
    defaults.peek()?;
    merge(by_key(defaults), params)
}

fn merge(mut lacking: BTreeMap<&[u8], &KeyValue>, params: &[u8]) -> Option<Bytes> {
    let mut given_init = BTreeMap::new();
    let given = |name: &[u8]| given_init.extend(lacking.remove_entry(name).filter(|(_, default)| default.init));
    if json::each_name(params, given).is_err() || (lacking.is_empty() && given_init.is_empty()) {
        return None;
    }
    let added_bytes: usize = lacking.values().map(|default| default.key.len() + default.value.get().len() + 4).sum();
    let mut merged = ObjectWriter::with_capacity(params.len() + added_bytes);
    for default in lacking.values().filter(|default| !default.init) {
        merged.member(&default.key, &default.value);
    }
    if given_init.is_empty() {
        return Some(merged.finish_with(params));
    }
    for (name, value) in json::members(&String::from_utf8_lossy(params)).unwrap_or_default() {
        if !given_init.contains_key(name.to_text().as_bytes()) {
            merged.member(&name, &value);
        }
    }
    Some(merged.finish())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;
    use embermesh_types::json::Json;

    #[test]
    fn an_actions_parameters_are_added_to_the_callers_which_stay_as_they_came() {
        let own =
            [KeyValue::new("id", Json::parse("116823409876543210987").unwrap()), KeyValue::new("b", json!("own"))];
        for (given, merged) in [
            ("{}", r#"{"b":"own","id":116823409876543210987}"#),
            (" { }\n", "{\"b\":\"own\",\"id\":116823409876543210987 }\n"),
            (r#"{"b" : -0, "\ud83d":[1.0]}"#, r#"{"id":116823409876543210987,"b" : -0, "\ud83d":[1.0]}"#),
            (r#"{"\u0062":1,"id":2}"#, r#"{"\u0062":1,"id":2}"#),
        ] {
            assert_eq!(with_defaults(&own, given.as_bytes()).unwrap_or(given.into()), merged);
            assert_eq!(with_defaults(&[], given.as_bytes()), None);
        }
    }

    #[test]
    fn an_init_parameter_is_no_part_of_the_argument_and_an_array_gets_no_defaults() {
        let own = [KeyValue { init: true, ..KeyValue::new("A", json!(1)) }, KeyValue::new("b", json!(2))];
        for (given, merged) in [("{}", r#"{"b":2}"#), (r#"{"A":3,"c":1.0}"#, r#"{"b":2,"c":1.0}"#), ("[1]", "[1]")] {
            assert_eq!(with_defaults(&own, given.as_bytes()).unwrap_or(given.into()), merged);
        }
    }
}
