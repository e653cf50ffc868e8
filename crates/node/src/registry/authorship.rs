//! In a secured mesh the author of a revision signs it, because other nodes relay it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;

use super::action::ActionEntry;
use super::{Registry, RegistryError};
use crate::trust::metrics::Refusal;
use crate::trust::verify;

/// One of the entry's `further` fields, which nodes of an open mesh pass on unchanged.
const SIGNATURE: &str = "signature";

impl Registry {
    pub(super) fn signed(&self, mut entry: ActionEntry) -> Result<Arc<ActionEntry>, RegistryError> {
        if let Some(keyring) = &self.keyring {
            let signature = signed_text(&entry).and_then(|text| keyring.current().sign(&text).ok());
            entry.further.insert(SIGNATURE.to_owned(), signature.ok_or_else(|| unsigned(&entry))?.into());
        }
        Ok(Arc::new(entry))
    }

    /// Returns a peer's entry if the node that its revision names has made it.
    pub(super) fn verified(&self, entry: ActionEntry) -> Result<ActionEntry, RegistryError> {
        let Some(keyring) = &self.keyring else { return Ok(entry) };
        let (current, author) = (keyring.current(), &entry.revision.node_id);
        let signature = entry.further.get(SIGNATURE).and_then(|signature| signature.as_str()).unwrap_or_default();
        if !current.membership().demands_signature(author, entry.revision.counter)
            || signed_text(&entry)
                .is_some_and(|text| current.membership().is_signed_by(author, &text, signature, verify))
        {
            return Ok(entry);
        }
        keyring.metrics.refused(Refusal::WrongSender);
        Err(unsigned(&entry))
    }
}

fn unsigned(entry: &ActionEntry) -> RegistryError {
    RegistryError::Unsigned { name: entry.name.clone(), revision: entry.revision.to_string() }
}

/// The fields are sorted, so that a version which knows fewer of them gets the same text.
fn signed_text(entry: &ActionEntry) -> Option<Vec<u8>> {
    let json = serde_json::to_string(entry).ok()?;
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(&json).ok()?;
    fields.remove(SIGNATURE);
    serde_json::to_vec(&("registry entry", fields)).ok()
}
