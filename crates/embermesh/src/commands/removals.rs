//! Says what an update has removed, by comparing the entity before and after it. Every command that changes something
//! calls this module and names no fields itself.
//!
//! A field that this module does not know is compared like all others, so a new one can't be forgotten. It is named
//! without its value, which may be a secret. The values of parameters and annotations are never shown either.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::annotations::{
    DEPLOYED_FROM, FINAL, ON_FAILURE, PREFER_LABELS, PROVIDE_API_KEY, RAW_HTTP, REQUIRE_AUTH, REQUIRE_LABELS,
    SECRET_ENV, WEB_EXPORT, is_truthy,
};
use embermesh_types::json::Json;
use serde::{Deserialize, Serialize};

use super::metadata::INSTALLED_BY;
use super::rule::Path;
use crate::commands::client::{Answer, ClientError};
use crate::commands::output::{Output, visible};

/// The fields whose values are names: the path, what a value is called, and the option that sets all of a list.
/// A name that another replaces counts as removed.
const NAMES: [(&str, &str, Option<&str>); 19] = [
    (SECRET_ENV, "secret", Some("--secret")),
    (REQUIRE_LABELS, "required label", Some("--require")),
    (PREFER_LABELS, "preferred label", Some("--prefer")),
    (ON_FAILURE, "failure handler", None),
    ("exec.components", "component", Some("--sequence")),
    ("exec.service.hosts", "host", Some("--host")),
    ("limits.require", "required label", Some("--require")),
    ("limits.domains", "domain", Some("--domains")),
    ("limits.ports", "port", Some("--ports")),
    ("actions", "action", None),
    ("action", "action", None),
    ("trigger", "trigger", None),
    ("target", "target", None),
    ("secret.set_at", "the value that was set at", None),
    ("context.api", "node", Some("--api")),
    ("context.key", "key", None),
    ("context.ca", "CA", None),
    ("node.labels", "label", Some("--label")),
    ("join", "seed", None),
];

/// The paths that begin like this have values that may be shown.
const PUBLIC: [(&str, &str); 5] = [
    ("limits.", "limit"),
    ("timing.", "setting"),
    ("exec.service.", "setting"),
    ("exec.main", "setting"),
    ("exec.image", "setting"),
];

/// Annotations that are there only while they are true.
const SWITCHES: [&str; 5] = [WEB_EXPORT, RAW_HTTP, FINAL, REQUIRE_AUTH, PROVIDE_API_KEY];

/// What the node derives from other fields, and the forms of code, which new code replaces. A stack and further
/// ports are among a revision's changes.
const DERIVED: [&str; 9] = [
    "borrows",
    "exec.binary",
    "exec.code",
    "exec.bundle",
    "exec.bundle_bytes",
    "exec.image_bundle",
    "exec.image_arch",
    "exec.service.ports",
    "exec.service.stack",
];

/// All that can be removed from an entity, with the names by which it is shown. Any JSON object parses into this.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<String, Json>")]
pub(crate) struct Parts(BTreeMap<(Sort, String), String>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sort {
    noun: &'static str,
    option: Option<&'static str>,
}

impl Parts {
    pub(crate) fn of(entity: &impl Serialize) -> Self {
        Json::of(entity).read().unwrap_or_default()
    }

    /// A note for each sort of parts that `after` lacks. `owner` reads like `action hello`.
    pub(crate) fn removed(&self, after: &Self, owner: &str) -> Vec<String> {
        let mut gone = BTreeMap::<Sort, BTreeSet<&str>>::new();
        for ((sort, _), shown) in self.0.iter().filter(|(part, _)| !after.0.contains_key(*part)) {
            gone.entry(*sort).or_default().insert(shown);
        }
        let note = |(sort @ Sort { noun, option }, names): (Sort, BTreeSet<&str>)| {
            let (plural, names) = (if names.len() > 1 { "s" } else { "" }, Vec::from_iter(names).join(", "));
            // A list that is left empty was not replaced by mistake, and often not by its option.
            let option = option.filter(|_| after.0.keys().any(|(other, _)| *other == sort));
            let why = option.map(|option| format!("; {option} sets the whole list")).unwrap_or_default();
            visible(&format!("note: removed {noun}{plural} {names} from {owner}{why}"))
        };
        gone.into_iter().map(note).collect()
    }

    pub(super) fn tell_removed(&self, after: &Self, owner: &str, output: &mut Output<'_>) {
        self.removed(after, owner).iter().for_each(|note| output.remark(note));
    }

    /// For an update whose answer is not the entity. It has succeeded, so a failure to read the entity is no error.
    pub(super) fn tell_missing_in(&self, after: Result<Answer, ClientError>, owner: &str, output: &mut Output<'_>) {
        match after.and_then(|after| after.parse()) {
            Ok(after) => self.tell_removed(&after, owner, output),
            Err(error) => output.remark(&format!("warning: can't tell what was removed from {owner}: {error}")),
        }
    }

    fn add_field(&mut self, path: &str, value: &Json) {
        if DERIVED.contains(&path) || matches!(value.get(), "null" | "false" | "\"\"") {
            return;
        }
        let pairs = || value.read::<Vec<KeyValue>>().unwrap_or_default();
        if path == "parameters" {
            pairs().iter().for_each(|parameter| self.add_parameter(parameter));
        } else if path == "annotations" {
            pairs().iter().for_each(|annotation| self.add_annotation(annotation));
        } else if path == "exec.kind" {
            if !matches!(value.to_text().parse(), Ok(Kind::Sequence | Kind::Builtin)) {
                self.add(("the code of kind", None), "", value.to_text());
            }
        } else if let Some((_, noun, option)) = NAMES.iter().find(|(known, ..)| *known == path) {
            names_in(path, value).into_iter().for_each(|name| self.add((*noun, *option), &name, name.clone()));
        } else if let Some(fields) = value.read::<BTreeMap<String, Json>>() {
            fields.iter().for_each(|(name, value)| self.add_field(&format!("{path}.{name}"), value));
        } else if let Some(entries) = value.read::<Vec<Json>>() {
            for entry in entries {
                self.add(("entries of the setting", None), &format!("{path} {entry}"), path.to_owned());
            }
        } else if let Some((_, noun)) = PUBLIC.iter().find(|(start, _)| path.starts_with(start)) {
            let name = path.rsplit('.').next().unwrap_or(path);
            self.add((*noun, None), path, format!("{name}={}", value.to_text()));
        } else {
            self.add(("setting", None), path, path.to_owned());
        }
    }

    fn add_parameter(&mut self, KeyValue { key, init, .. }: &KeyValue) {
        // The API shows the components of a sequence as a parameter too.
        if key != "_actions" {
            let sort = if *init { ("variable", Some("--env")) } else { ("parameter", Some("--param")) };
            self.add(sort, key, key.clone());
        }
    }

    fn add_annotation(&mut self, KeyValue { key, value, .. }: &KeyValue) {
        match key.as_str() {
            SECRET_ENV | REQUIRE_LABELS | PREFER_LABELS | ON_FAILURE => self.add_field(key, value),
            // The loss of modules is told before the trial, which may fail for it.
            INSTALLED_BY => {}
            DEPLOYED_FROM => {}
            switch if SWITCHES.contains(&switch) && !is_truthy(value) => {}
            _ => self.add(("annotation", None), key, key.clone()),
        }
    }

    fn add(&mut self, (noun, option): (&'static str, Option<&'static str>), id: &str, shown: String) {
        self.0.insert((Sort { noun, option }, id.to_owned()), shown);
    }
}

impl From<BTreeMap<String, Json>> for Parts {
    fn from(fields: BTreeMap<String, Json>) -> Self {
        let mut parts = Self::default();
        fields.iter().for_each(|(name, value)| parts.add_field(name, value));
        parts
    }
}

/// Reads one name, a list of names, or variables with the names of their secrets.
fn names_in(path: &str, value: &Json) -> Vec<String> {
    if let Some(list) = value.read::<Vec<Json>>() {
        list.iter().map(Json::to_text).collect()
    } else if let Some(name) = value.read::<Path>().filter(|_| path != SECRET_ENV) {
        vec![name.to_string()]
    } else if let Some(secrets) = value.read::<BTreeMap<String, String>>() {
        let name = |(variable, secret)| if variable == secret { secret } else { format!("{variable}={secret}") };
        secrets.into_iter().map(name).collect()
    } else {
        vec![value.to_text()]
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::{Value, json};

    use super::*;

    fn removed(before: &Value, after: &Value) -> Vec<String> {
        Parts::of(before).removed(&Parts::of(after), "x")
    }

    #[test]
    fn a_field_of_a_later_version_is_named_without_its_value() {
        let before = json!({"new": {"token": "hush", "list": ["hush", "b"], "map": {"a": "hush", "b": 1}, "on": true}});
        let after = json!({"new": {"token": null, "list": ["b", "c"], "map": {"b": 2}, "on": false}});
        assert_eq!(
            removed(&before, &after),
            [
                "note: removed entries of the setting new.list from x",
                "note: removed settings new.map.a, new.on, new.token from x"
            ]
        );
    }

    #[test]
    fn what_is_added_changed_or_reordered_is_not_removed() {
        let before = json!({
            "version": "0.0.1", "limits": {"memory": 256, "domains": ["a", "b"]},
            "exec": {"kind": "python:3", "bundle": "1f", "binary": true},
            "parameters": [{"key": "a", "value": 1}], "annotations": [{"key": "idempotent", "value": true}],
        });
        let after = json!({
            "version": "0.0.2", "limits": {"memory": 512, "instances": 2, "domains": ["c", "b", "a"]},
            "exec": {"kind": "nodejs:20", "binary": false},
            "parameters": [{"key": "a", "value": null}], "annotations": [{"key": "idempotent", "value": false}],
        });
        assert_eq!(removed(&before, &after), [""; 0]);
    }

    #[test]
    fn a_parameter_is_named_whatever_its_value_and_its_name_commands_no_terminal() {
        let deep = format!("{}{}", "[".repeat(500), "]".repeat(500));
        let before = format!(r#"{{"parameters":[{{"key":"a\u001b","value":1e400}},{{"key":"b","value":{deep}}}]}}"#);
        let notes = serde_json::from_str::<Parts>(&before).unwrap().removed(&Parts::default(), "x");
        assert_eq!(notes, ["note: removed parameters a\\u{1b}, b from x"]);
    }
}
