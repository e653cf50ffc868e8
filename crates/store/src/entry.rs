//! The one form in which entities of all kinds are stored, signed and sent to peers. Only the registry's codec knows what
//! its fields mean for each kind.

use std::ops::Not;
use std::sync::Arc;

use embermesh_types::action::{EntryRevision, Further, KeyValue, Kind, Limits};
use embermesh_types::name::EntityName;
use serde::{Deserialize, Serialize};

/// One revision of an entity. A deleted one keeps its entry, so that an older revision can't come back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredEntry {
    pub namespace: String,
    /// `package/action` for an action in a package.
    pub name: String,
    pub revision: EntryRevision,
    #[serde(default)]
    pub deleted: bool,
    /// The version users see, `0.0.1` at first; an update raises its last part.
    pub version: String,
    pub kind: StoredKind,
    /// The function or built-in action to call; the kind's default when empty.
    #[serde(default)]
    pub main: String,
    /// The container image of a `blackbox` action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// blake3 of the code, hex; none for built-in actions.
    pub code_hash: Option<String>,
    #[serde(default)]
    pub code_bytes: u64,
    /// Whether the code is a zip or tar.gz archive.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub archive: bool,
    /// The actions and triggers that it refers to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub components: Vec<EntityName>,
    /// The package that a binding refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<EntityName>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub publish: bool,
    pub limits: Limits,
    #[serde(default)]
    pub parameters: Arc<[KeyValue]>,
    #[serde(default)]
    pub annotations: Arc<[KeyValue]>,
    /// Unix time, milliseconds.
    pub updated_ms: u64,
    /// All other fields. Those of a newer version are passed on unchanged, because a revision must be identical on all
    /// nodes.
    #[serde(flatten)]
    pub further: Further,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoredKind {
    Package,
    Limits,
    Secret,
    Trigger,
    Rule,
    Schedule,
    #[serde(untagged)]
    Action(Kind),
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;

    #[test]
    fn what_a_newer_version_has_written_into_an_entry_is_passed_on_by_one_that_does_not_know_it() {
        let newer = json!({
            "namespace": "guest", "name": "hello", "revision": {"counter": 3, "node_id": "n1"}, "deleted": false,
            "version": "0.0.3", "kind": "builtin:1", "main": "echo", "code_hash": null, "code_bytes": 0,
            "limits": {"memory": 256, "timeout": 60_000, "concurrency": 1, "logs": 10, "cpu": {"millis": 500}},
            "parameters": [], "annotations": [], "updated_ms": 5, "retries": 2
        });
        let read: StoredEntry = serde_json::from_value(newer.clone()).unwrap();
        assert_eq!(read.limits.memory, 256);
        assert_eq!(serde_json::to_value(&read).unwrap(), newer);
        let bytes = serde_json::to_vec(&read).unwrap();
        assert_eq!(serde_json::from_slice::<StoredEntry>(&bytes).unwrap(), read);
    }
}
