//! The registry's entries in memory, with the figures and indexes that follow from them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use embermesh_types::name::EntityName;

use super::conflicts::Conflicts;
use super::entity::{Action, Collected, Entity, Rule, Schedule};
use super::hash_tree::HashTree;
use super::hosts::Hosts;
use super::package_variables;
use super::ports::Ports;

/// Code beyond this is left to the slow search for unused files.
const MOST_RELEASED: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct Known {
    /// By namespace, then by name, so that a look-up can borrow both keys.
    entries: HashMap<String, Namespace>,
    /// The time, namespace and name of each tombstone. All nodes order them alike, and so forget the same ones.
    tombstones: BTreeSet<(u64, String, String)>,
    /// The namespace, trigger and name of each rule.
    rules: BTreeSet<(String, String, String)>,
    /// The number of actions and packages that are not deleted.
    pub(super) size: usize,
    /// The number of actions that are not deleted.
    pub(super) live: usize,
    /// The same for schedules.
    pub(super) schedules: usize,
    pub(super) tree: HashTree,
    pub(super) hosts: Hosts,
    pub(super) ports: Ports,
    /// The highest revision counter of a forgotten tombstone, which a peer may still have.
    pub(super) forgotten_counter: u64,
    /// The revision counters of the latest drafts. Containers may bear them, even if they were never published.
    pub(super) drafted: VecDeque<(EntityName, u64)>,
    pub(super) drafts: Vec<Weak<Action>>,
    pub(super) conflicts: Conflicts,
    /// Namespace and name of the entries from peers that are not on disk yet, and of forgotten ones that still are.
    pub(super) unstored: BTreeSet<(String, String)>,
    /// The hashes of code that may have lost its last action, and whether a look for unused code has seen each.
    pub(super) released: HashMap<String, bool>,
    /// By namespace and package, the variables that have changed since its revision was last reported.
    pub(super) changed_variables: HashMap<(String, String), BTreeSet<String>>,
}

#[derive(Debug, Default)]
struct Namespace {
    entities: HashMap<String, Entity>,
    totals: Totals,
}

/// What entities take of their namespace's limits.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    pub(super) entities: u64,
    pub(super) code_bytes: u64,
}

impl Totals {
    pub(super) fn of(entity: &Entity) -> Self {
        match entity {
            Entity::Action(action) => {
                Self { entities: 1, code_bytes: action.code_bytes().saturating_add(action.bundle_bytes()) }
            }
            Entity::Limits(_) | Entity::Deleted(_) => Self::default(),
            _ => Self { entities: 1, code_bytes: 0 },
        }
    }
}

impl Known {
    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&Entity> {
        self.entries.get(namespace)?.entities.get(name)
    }

    /// Includes the tombstones.
    pub(super) fn all(&self) -> impl Iterator<Item = &Entity> {
        self.entries.values().flat_map(|namespace| namespace.entities.values())
    }

    pub(super) fn live<T: Collected>(&self, namespace: &str) -> impl Iterator<Item = &Arc<T>> {
        self.entries.get(namespace).into_iter().flat_map(|namespace| namespace.entities.values()).filter_map(T::of)
    }

    pub(super) fn totals(&self, namespace: &str) -> Totals {
        self.entries.get(namespace).map(|namespace| namespace.totals).unwrap_or_default()
    }

    pub(super) fn rules_of(&self, namespace: &str, trigger: &str) -> impl Iterator<Item = &Arc<Rule>> {
        let from = self.rules.range((namespace.to_owned(), trigger.to_owned(), String::new())..);
        from.take_while(move |key| key.0 == namespace && key.1 == trigger)
            .filter_map(|key| Rule::of(self.get(&key.0, &key.2)?))
    }

    /// Replaces the entry of that name, and forgets the oldest tombstone beyond `tombstones_max`.
    pub(super) fn put(&mut self, entry: Entity, tombstones_max: usize) {
        match (self.remove(&entry.namespace, &entry.name), &entry) {
            (Some(Entity::Action(old)), _) => old.code_hashes().for_each(|hash| self.release(hash.to_owned())),
            (Some(old), Entity::Package(new)) => {
                let key = (new.namespace.clone(), new.name.clone());
                self.changed_variables.entry(key).or_default().extend(package_variables::changed(&old, new));
            }
            _ => {}
        }
        self.tree.insert(&entry);
        self.hosts.insert(&entry);
        self.ports.insert(&entry);
        self.live += usize::from(Action::of(&entry).is_some());
        self.schedules += usize::from(Schedule::of(&entry).is_some());
        self.size += usize::from(!entry.is_deleted());
        self.tombstones.extend(tombstone_key(&entry));
        self.rules.extend(rule_key(&entry));
        let (namespace, added) = (self.entries.entry(entry.namespace.clone()).or_default(), Totals::of(&entry));
        namespace.totals.entities += added.entities;
        namespace.totals.code_bytes = namespace.totals.code_bytes.wrapping_add(added.code_bytes);
        namespace.entities.insert(entry.name.clone(), entry);
        if self.tombstones.len() > tombstones_max
            && let Some((_, namespace, name)) = self.tombstones.pop_first()
            && let Some(oldest) = self.remove(&namespace, &name)
        {
            // A counter at its end must not use up the revisions of all other names.
            self.forgotten_counter = self.forgotten_counter.max(oldest.revision.counter.min(u64::MAX / 2));
            self.unstored.insert((namespace, name));
        }
    }

    /// Whether the entry wins against the known one of its name. Reports the loser if the two are in conflict.
    pub(super) fn contest(&mut self, entry: &Entity) -> bool {
        let Some(known) = self.get(&entry.namespace, &entry.name).cloned() else { return true };
        self.conflicts.check(&known, entry);
        known.revision < entry.revision
    }

    /// Whether `put` would forget this very entry.
    pub(super) fn is_too_old(&self, entry: &Entity, tombstones_max: usize) -> bool {
        self.tombstones.len() >= tombstones_max
            && tombstone_key(entry).is_some_and(|key| Some(&key) < self.tombstones.first())
    }

    pub(super) fn release(&mut self, hash: String) {
        if self.released.len() < MOST_RELEASED || self.released.contains_key(&hash) {
            self.released.insert(hash, false);
        }
    }

    /// Marks the entry as persisted, unless a newer revision has replaced it.
    pub(super) fn is_stored(&mut self, entry: &Entity) {
        if self.get(&entry.namespace, &entry.name).is_some_and(|now| Arc::ptr_eq(&now.stored, &entry.stored)) {
            self.unstored.remove(&(entry.namespace.clone(), entry.name.clone()));
        }
    }

    pub(super) fn remove(&mut self, namespace: &str, name: &str) -> Option<Entity> {
        let names = self.entries.get_mut(namespace)?;
        let old = names.entities.remove(name)?;
        let removed = Totals::of(&old);
        names.totals.entities -= removed.entities;
        names.totals.code_bytes = names.totals.code_bytes.wrapping_sub(removed.code_bytes);
        if names.entities.is_empty() {
            self.entries.remove(namespace);
        }
        self.tree.remove(&old);
        self.hosts.remove(&old);
        self.ports.remove(&old);
        self.live -= usize::from(Action::of(&old).is_some());
        self.schedules -= usize::from(Schedule::of(&old).is_some());
        self.size -= usize::from(!old.is_deleted());
        if let Some(key) = tombstone_key(&old) {
            self.tombstones.remove(&key);
        }
        if let Some(key) = rule_key(&old) {
            self.rules.remove(&key);
        }
        Some(old)
    }
}

fn rule_key(entry: &Entity) -> Option<(String, String, String)> {
    Rule::of(entry).map(|rule| (rule.namespace.clone(), rule.trigger.name.clone(), rule.name.clone()))
}

fn tombstone_key(entry: &Entity) -> Option<(u64, String, String)> {
    entry.is_deleted().then(|| (entry.updated_ms, entry.namespace.clone(), entry.name.clone()))
}
