//! An action's entry carries its earlier revisions. So they are stored, signed and spread with it.

use std::sync::Arc;

use embermesh_store::StoredEntry;
use serde_json::{Value, json};

use super::bundle_hashes;
use crate::actions::registry::entity::{Action, Entity};

const HISTORY: &str = "history";
const MOST_REVISIONS: usize = 10;
/// Keeps an entry with large parameters within one message.
const MOST_BYTES: usize = 2 << 20;

impl Action {
    /// This revision and the earlier ones, newest first.
    pub fn revisions(self: &Arc<Self>) -> impl Iterator<Item = Arc<Self>> {
        let earlier = history(&self.stored).iter().filter_map(|kept| {
            let entry: StoredEntry = serde_json::from_str(kept["entry"].as_str()?).ok()?;
            Entity::try_from(entry).ok()?.typed().ok()
        });
        [self.clone()].into_iter().chain(earlier)
    }

    /// The hashes of the code of all its revisions.
    pub fn code_hashes(&self) -> impl Iterator<Item = &str> {
        code_hashes(&self.stored)
    }

    /// The hashes of the bundles of all its revisions, each with the number of revisions that have followed it.
    pub(crate) fn bundles_by_age(&self) -> impl Iterator<Item = (usize, &str)> {
        let earlier = (1..).zip(history(&self.stored)).flat_map(|(age, kept)| {
            kept["bundles"].as_array().into_iter().flatten().filter_map(move |hash| Some((age, hash.as_str()?)))
        });
        self.bundles().map(|bundle| (0, bundle.hash.as_str())).chain(earlier)
    }
}

pub(super) fn code_hashes(entry: &StoredEntry) -> impl Iterator<Item = &str> {
    entry.code_hash.as_deref().into_iter().chain(history(entry).iter().filter_map(|kept| kept["code"].as_str()))
}

/// Makes `before` the newest of the earlier revisions, unless it is the `superseded` one.
pub(super) fn succeed(entry: &mut StoredEntry, before: &StoredEntry, superseded: Option<&str>) {
    // As text, parameters stay as they were written.
    let mut newest = json!({"code": before.code_hash, "entry": serde_json::to_string(&without_history(before)).ok()});
    if bundle_hashes(before).next().is_some() {
        newest["bundles"] = bundle_hashes(before).collect();
    }
    let mut bytes = 0;
    let newest = (superseded != Some(&before.revision.to_string())).then_some(&newest);
    let kept = newest.into_iter().chain(history(before)).take(MOST_REVISIONS).take_while(|kept| {
        bytes += kept["entry"].as_str().map_or(0, str::len);
        bytes <= MOST_BYTES
    });
    entry.further.insert(HISTORY.to_owned(), kept.cloned().collect());
}

pub(super) fn without_history(entry: &StoredEntry) -> StoredEntry {
    let mut entry = entry.clone();
    entry.further.remove(HISTORY);
    entry
}

/// A stored tombstone may still have the field.
fn history(entry: &StoredEntry) -> &[Value] {
    entry.further.get(HISTORY).filter(|_| !entry.deleted).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}
