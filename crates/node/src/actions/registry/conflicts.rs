//! Notices when a change loses to one that was made without knowing it, as in a partition.

use std::collections::VecDeque;

use embermesh_core::Revision;
use embermesh_core::revisions::Ancestry;
use embermesh_store::StoredEntry;
use embermesh_types::action::{Collection, EntryRevision};
use embermesh_types::name::EntityName;
use jiff::Timestamp;

use super::codec::{field, set_field};
use super::entity::Entity;
use super::{MESH_NAMESPACE, Registry};

/// One of the entry's `further` fields.
const ANCESTRY: &str = "ancestry";
/// The log has all.
const MOST_KEPT: usize = 20;
const REPORTED_FOR_MS: u64 = 86_400_000;

/// The latest conflicts that this node has seen, oldest first.
#[derive(Debug, Default)]
pub(super) struct Conflicts(VecDeque<Conflict>);

#[derive(Debug)]
struct Conflict {
    entity: EntityName,
    loser: EntryRevision,
    winner: EntryRevision,
    /// Without values, which may be secret.
    report: String,
    first_reported_ms: Option<u64>,
}

impl Conflicts {
    /// Compares two revisions of one entity.
    pub(super) fn check(&mut self, one: &Entity, other: &Entity) {
        // No user has made these, or could repeat them.
        if one.namespace == MESH_NAMESPACE {
            return;
        }
        let (loser, winner) = if one.revision < other.revision { (one, other) } else { (other, one) };
        if loser.is_deleted() && winner.is_deleted() || !ancestry(winner).has_missed(&Revision::from(&loser.revision)) {
            return;
        }
        let entity = loser.full_name();
        if self.0.iter().any(|known| known.entity == entity && known.loser == loser.revision) {
            return;
        }
        let report =
            format!("{}: {} has lost to {}, which did not know of it", subject(loser), change(loser), change(winner));
        tracing::warn!(lost = %loser.revision, won = %winner.revision, "conflict on {report}");
        if self.0.len() == MOST_KEPT {
            self.0.pop_front();
        }
        let (loser, winner) = (loser.revision.clone(), winner.revision.clone());
        self.0.push_back(Conflict { entity, loser, winner, report, first_reported_ms: None });
    }
}

impl Registry {
    /// Describes each lost change until its entity is changed again, or for a day from the first time.
    pub(crate) fn lost_changes(&self, now_ms: u64) -> Vec<String> {
        let mut known = self.known.write();
        let Conflicts(mut open) = std::mem::take(&mut known.conflicts);
        open.retain_mut(|Conflict { entity, winner, first_reported_ms, .. }| {
            known.get(&entity.namespace, &entity.name).is_some_and(|now| now.revision == *winner)
                && now_ms.abs_diff(*first_reported_ms.get_or_insert(now_ms)) < REPORTED_FOR_MS
        });
        let reports = open.iter().map(|conflict| conflict.report.clone()).collect();
        known.conflicts = Conflicts(open);
        reports
    }

    /// Notes in a new revision what its author has seen.
    pub(super) fn descended(&self, mut entry: StoredEntry, before: Option<&Entity>) -> StoredEntry {
        let seen = before.map_or_else(|| Ancestry::unknown_to(self.known.read().forgotten_counter), ancestry);
        let ancestry = seen.then(&Revision::from(&entry.revision));
        set_field(&mut entry, ANCESTRY, ancestry);
        entry
    }
}

/// A stored entry may have kept the field of an earlier revision.
fn ancestry(entry: &Entity) -> Ancestry {
    let own = field::<Ancestry>(&entry.stored, ANCESTRY)
        .filter(|ancestry| ancestry.includes(&Revision::from(&entry.revision)));
    own.unwrap_or_else(|| Ancestry::unknown_to(entry.revision.counter))
}

fn subject(entry: &Entity) -> String {
    let (noun, namespace) = (entry.collection.noun(), &entry.namespace);
    match entry.collection {
        Collection::Limits => format!("{noun} of {namespace}"),

        _ => format!("{noun} /{namespace}/{}", entry.shown_name()),
    }
}

fn change(entry: &Entity) -> String {
    let time = Timestamp::from_millisecond(entry.updated_ms.try_into().unwrap_or(0)).unwrap_or_default();
    format!("the {} at {} ({time})", if entry.is_deleted() { "deletion" } else { "change" }, entry.revision.node_id)
}
