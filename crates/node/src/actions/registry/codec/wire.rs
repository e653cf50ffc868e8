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

    use super::*;

    #[test]
    fn an_entry_of_a_newer_version_is_told_from_a_malformed_one() {
        assert_matches!(decode(br#"{"kind": "workflow"}"#), Err(DecodeError::Newer));
        assert_matches!(decode(br#"{"kind": "package"}"#), Err(DecodeError::Malformed(_)));
    }
}
