//! In a secured mesh the author of a revision signs it, because other nodes relay it.

use std::collections::BTreeMap;

use embermesh_core::trust::Membership;
use embermesh_store::StoredEntry;
use serde_json::value::RawValue;

use super::entity::Entity;
use super::{Registry, RegistryError};
use crate::security::trust::verify;
use crate::telemetry::metrics::security::Refusal;

/// One of the entry's `further` fields, which nodes of an open mesh pass on unchanged.
const SIGNATURE: &str = "signature";

impl Registry {
    pub(super) fn signed(&self, mut entry: StoredEntry) -> Result<Entity, RegistryError> {
        if let Some(keyring) = &self.keyring {
            let signature = signed_text(&entry).and_then(|text| keyring.current().sign(&text).ok());
            entry.further.insert(SIGNATURE.to_owned(), signature.ok_or_else(|| unsigned(&entry))?.into());
        }
        entry.try_into()
    }

    /// Returns a peer's entry if the node that its revision names has made it, or if it dates from an open mesh.
    pub(super) fn verified(&self, entry: StoredEntry) -> Result<StoredEntry, RegistryError> {
        let Some(keyring) = &self.keyring else { return Ok(entry) };
        let (current, revision) = (keyring.current(), &entry.revision);
        let is_accepted =
            |hash: String| current.membership().accepts_unsigned(&revision.node_id, revision.counter, &hash);
        if is_signed(&entry, current.membership()) || hash(&entry).is_some_and(is_accepted) {
            return Ok(entry);
        }
        keyring.metrics.refused(Refusal::WrongSender);
        Err(unsigned(&entry))
    }

    /// The hashes of the entries without a valid signature, tombstones included. Blocks.
    pub(crate) fn unsigned_hashes(&self, membership: &Membership) -> Vec<String> {
        let all = Vec::from_iter(self.known.read().all().map(|entity| entity.stored.clone()));
        all.iter().filter(|entry| !is_signed(entry, membership)).filter_map(|entry| hash(entry)).collect()
    }
}

fn is_signed(entry: &StoredEntry, membership: &Membership) -> bool {
    let Some(signature) = entry.further.get(SIGNATURE).and_then(|signature| signature.as_str()) else { return false };
    signed_text(entry).is_some_and(|text| membership.is_signed_by(&entry.revision.node_id, &text, signature, verify))
}

fn hash(entry: &StoredEntry) -> Option<String> {
    Some(hex::encode(&blake3::hash(&signed_text(entry)?).as_bytes()[..16]))
}

fn unsigned(entry: &StoredEntry) -> RegistryError {
    RegistryError::Unsigned { name: entry.name.clone(), revision: entry.revision.to_string() }
}

/// The fields are sorted, so that a version which knows fewer of them gets the same text.
fn signed_text(entry: &StoredEntry) -> Option<Vec<u8>> {
    let json = serde_json::to_string(entry).ok()?;
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(&json).ok()?;
    fields.remove(SIGNATURE);
    serde_json::to_vec(&("registry entry", fields)).ok()
}
