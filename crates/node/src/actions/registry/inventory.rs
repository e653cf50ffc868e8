//! The entries of all namespaces in an order in which they can be created, for a backup.

use std::collections::BTreeSet;
use std::sync::Arc;

use embermesh_types::action::{ActionEntry, Kind};

use super::{MAX_SEQUENCE_ACTIONS, Registry};

impl Registry {
    /// Packages, bindings, actions and triggers, rules, then schedules, and each sequence after its components.
    /// Limits come last, since actions may be older than them.
    pub fn in_creation_order(&self) -> Vec<Arc<ActionEntry>> {
        let mut all: Vec<_> = self.all_where(|entry| entry.kind != Kind::Limits || !entry.annotations.is_empty());
        all.retain(|entry| entry.kind != Kind::Secret);
        all.sort_by_key(|entry| match entry.kind {
            Kind::Package => u8::from(entry.binding.is_some()),
            Kind::Rule => 3,
            Kind::Schedule => 4,
            Kind::Limits => 5,
            _ => 2,
        });
        let (mut seen, mut ordered) = (BTreeSet::new(), Vec::new());
        for entry in all {
            self.add_after_components(entry, 0, &mut seen, &mut ordered);
        }
        ordered
    }

    fn add_after_components(
        &self,
        entry: Arc<ActionEntry>,
        depth: usize,
        seen: &mut BTreeSet<(String, String)>,
        ordered: &mut Vec<Arc<ActionEntry>>,
    ) {
        if entry.deleted || entry.kind == Kind::System || depth > MAX_SEQUENCE_ACTIONS || !seen.insert(key(&entry)) {
            return;
        }
        for component in entry.components.iter().filter_map(|name| self.get_called(&name.namespace, &name.name)) {
            self.add_after_components(component, depth + 1, seen, ordered);
        }
        ordered.push(entry);
    }
}

fn key(entry: &ActionEntry) -> (String, String) {
    (entry.namespace.clone(), entry.name.clone())
}
