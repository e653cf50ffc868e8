//! Entries as peers exchange them: in their stored form. A node skips an entry whose `kind` it does not know.

use embermesh_store::{StoredEntry, StoredKind};
use embermesh_types::json::Json;
use serde::Deserialize;

use crate::actions::registry::entity::Entity;
use crate::peers::predecessor;

/// Why an entry of a peer can't be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the action's kind needs a newer version")]
    Newer,
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

pub fn encode(entity: &Entity) -> Vec<u8> {
    serde_json::to_vec(&*entity.stored).unwrap_or_default()
}

pub(crate) fn decode(json: &[u8]) -> Result<StoredEntry, DecodeError> {
    #[derive(Deserialize)]
    struct Head {
        kind: Json,
    }
    let Head { kind } = serde_json::from_slice(json)?;
    if kind.as_str().is_none() || kind.read::<StoredKind>().is_some() {
        return Ok(serde_json::from_slice(json)?);
    }
    let entry = predecessor::open_envelope(json).ok_or(DecodeError::Newer)?;
    Ok(serde_json::from_str(entry.get())?)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_entry_of_a_newer_version_is_told_from_a_malformed_one() {
        assert_matches!(decode(br#"{"kind": "workflow"}"#), Err(DecodeError::Newer));
        assert_matches!(decode(br#"{"kind": "package"}"#), Err(DecodeError::Malformed(_)));
    }

    #[test]
    fn an_entry_is_read_from_each_envelope_of_the_predecessor() {
        let entry = json!({
            "namespace": "guest", "name": "a", "revision": {"counter": 1, "node_id": "n1"}, "version": "0.0.1",
            "kind": "python:3", "limits": {"memory": 256, "timeout": 1, "concurrency": 1, "logs": 1}, "updated_ms": 1,
        });
        let decode = |sent: &Value| super::decode(sent.to_string().as_bytes()).ok();
        let wrapped = |number: u32| decode(&json!({"kind": format!("entry:{number}"), "entry": entry}));
        assert!(decode(&entry).is_some());
        assert!((2..=6).all(|number| wrapped(number) == decode(&entry)));
        assert_eq!(wrapped(7), None);
    }
}
