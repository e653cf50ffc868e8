//! Holds the manual's tables of settings to the code.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::tests::from_file;
use super::{NodeConfig, key_check};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");

#[test]
fn the_tables_have_every_setting_and_no_other() {
    let in_sections = key_check::all().filter(|(section, _)| !section.is_empty());
    let real: BTreeSet<String> = in_sections.map(|(section, key)| format!("{section}.{key}")).collect();
    // The keys below `docker.images` have a row each.
    let listed = listed_defaults().into_keys().map(|key| Vec::from_iter(key.split('.').take(2)).join(".")).collect();
    let differing = Vec::from_iter(real.symmetric_difference(&listed));
    assert!(differing.is_empty(), "only the code or only the manual has {differing:?}");
}

#[test]
fn the_tables_show_each_fixed_default() {
    let defaults = serde_json::to_value(NodeConfig::default()).unwrap();
    let unset = [Value::Null, json!(""), json!([])];
    let mut listed = listed_defaults();
    listed.retain(|key, _| !unset.contains(key.split('.').fold(&defaults, |table, name| &table[name])));
    // Its default follows `DOCKER_HOST`.
    listed.remove("docker.socket");
    assert!(listed.contains_key("protocol.ttl"), "{listed:?}");
    for (key, shown) in listed {
        let line = format!("{key} = {shown:?}");
        assert!(from_file(&line).unwrap() == NodeConfig::default(), "the default is not {line}");
    }
}

/// The second cell of each row under a heading such as `[engine]`, by its key such as `engine.swap`.
fn listed_defaults() -> BTreeMap<String, String> {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut defaults = BTreeMap::new();
    for (section, text) in page.split("\n## ").filter_map(|part| part.strip_prefix("`[")?.split_once("]`")) {
        for row in text.lines().filter(|line| line.starts_with("| `")) {
            let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`'])));
            defaults.insert(format!("{section}.{}", cells[1]), cells[2].to_owned());
        }
    }
    defaults
}
