//! All actions and other entities that this node knows, whether created here or at a peer.
//!
//! Every node knows every action. A change becomes durable at one node and then spreads by gossip and anti-entropy. The
//! higher revision wins on every node, so the order of arrival doesn't matter. Deleted actions stay as tombstones, up
//! to a fixed number. Reads never wait for the disk. Changes block and belong on a blocking thread.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use embermesh_core::quota::Limit;
use embermesh_core::{Epoch, revisions};
use embermesh_host::blocking::aside_if_large;
use embermesh_store::{Store, StoreError, StoredEntry};
use embermesh_types::name;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::config::{Ceilings, LimitsSection};
use crate::security::trust::Keyring;

mod annotation_checks;
mod authorship;
mod bundle_uses;
mod change;
mod codec;
mod conflicts;
mod drafts;
pub mod entity;
mod entity_checks;
mod error;
pub(crate) mod hash_tree;
mod hosts;
mod inventory;
mod known;
mod name_checks;
mod namespace_limits;
mod package_variables;
mod ports;
mod references;
mod referrers;
mod secrets;
mod system;

use embermesh_types::action::{Collection, EntryRevision, Kind};
use embermesh_types::service::{USUAL_CONNECTIONS, USUAL_SLOTS};
use embermesh_types::volume::Place;
use entity::{Action, Collected, Entity, Head, Package, Rule};
use known::Known;

pub use change::{
    ActionChange, Change, LimitsChange, MAX_METADATA_BYTES, Metadata, PackageChange, RuleChange, ScheduleChange,
};
pub use codec::{LIMITS_ENTRY, wire};
pub(crate) use drafts::Draft;
pub use entity_checks::{BUILTINS, MOST_WARM};
pub use error::RegistryError;
pub use name_checks::check_name;
pub(crate) use namespace_limits::check_limit;
pub use references::{MAX_SEQUENCE_ACTIONS, ReferenceError};
pub use referrers::{Referrer, Referrers, Role};

/// The namespace of the mesh's own secrets. No key has it and no request can name it, since it stands for the caller's there.
pub(crate) const MESH_NAMESPACE: &str = "_";
/// The secret of that namespace whose revision says when the last whole backup ended.
pub(crate) const LAST_BACKUP: &str = "last-backup";
/// A node that misses more deletions than this may bring the oldest of them back. It is no setting, because nodes that
/// keep different tombstones never agree on a digest.
const TOMBSTONES_MAX: usize = 50_000;
/// Sorting an entry into a list counts as work on this many bytes.
const BYTES_PER_ENTRY: usize = 128;

/// The registry. One for the node, shared.
#[derive(Debug)]
pub struct Registry {
    store: Arc<dyn Store>,
    node_id: String,
    epoch: u64,
    limits: RegistryLimits,
    /// They hold where `limits` has none.
    default_ceilings: Mutex<Ceilings>,
    /// Serialises changes. Held from reading the current entry until the new one is visible.
    change: Mutex<()>,
    known: RwLock<Known>,
    keyring: Option<Arc<Keyring>>,
}

/// This node's limits on the actions that users register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryLimits {
    pub memory_min_mb: u64,
    pub memory_max_mb: Option<u64>,
    pub timeout_max_ms: Option<u64>,
    pub concurrency_max: u32,
    pub code_max_bytes: u64,
    /// The most actions and packages that are not deleted.
    pub actions_max: usize,
    pub tombstones_max: usize,
}

impl From<&LimitsSection> for RegistryLimits {
    fn from(limits: &LimitsSection) -> Self {
        Self {
            memory_min_mb: limits.memory_min_mb,
            memory_max_mb: limits.memory_max_mb,
            timeout_max_ms: limits.timeout_max_ms(),
            concurrency_max: limits.concurrency_max,
            code_max_bytes: limits.code_max.bytes(),
            actions_max: limits.actions_max as usize,
            tombstones_max: TOMBSTONES_MAX,
        }
    }
}

/// The result of a deletion.
#[derive(Debug, Clone, PartialEq)]
pub struct Deleted {
    /// The entry before the deletion.
    pub last: Entity,
    /// The entry's tombstone, followed by those of its actions if it is a package.
    pub tombstones: Vec<Entity>,
}

/// (namespace, name, revision) of an action, tombstones included.
pub type SummaryItem = (String, String, EntryRevision);

impl Registry {
    /// Loads the entries from the store. Revisions made here carry `node_id`.
    pub fn load(
        store: Arc<dyn Store>,
        node_id: impl Into<String>,
        epoch: u64,
        limits: RegistryLimits,
    ) -> Result<Self, StoreError> {
        let mut known = Known::default();
        for entry in store.load_actions()? {
            match Entity::try_from(entry) {
                Ok(entity) => known.put(entity, limits.tombstones_max),
                Err(error) => tracing::warn!(%error, "a stored entry is incomplete, and is left out"),
            }
        }
        Ok(Self {
            store,
            node_id: node_id.into(),
            epoch,
            limits,
            default_ceilings: Mutex::new(Ceilings::defaults(0)),
            change: Mutex::new(()),
            known: RwLock::new(known),
            keyring: None,
        })
    }

    /// With a keyring, own revisions are signed, those of peers are verified, and secrets are encrypted on disk.
    pub(crate) fn with_keyring(self, keyring: Option<Arc<Keyring>>) -> Self {
        let registry = Self { keyring, ..self };
        registry.unseal_secrets();
        registry
    }

    /// The entry of any collection, unless it is deleted.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Entity> {
        let stored = self.known.read().get(namespace, name).filter(|entry| !entry.is_deleted()).cloned();
        stored.or_else(|| self.built_in(namespace).find(|entry| entry.name == name))
    }

    /// The entity or its tombstone.
    pub fn get_any(&self, namespace: &str, name: &str) -> Option<Entity> {
        self.known.read().get(namespace, name).cloned()
    }

    /// The live entity, which has to be of that type.
    pub fn get_as<T: Collected>(&self, namespace: &str, name: &str) -> Result<Arc<T>, RegistryError> {
        self.get(namespace, name).ok_or_else(|| RegistryError::not_found(T::COLLECTION, namespace, name))?.typed()
    }

    /// A namespace's entities of one type, most recently changed first.
    pub fn collection<T: Collected>(&self, namespace: &str) -> Vec<Arc<T>> {
        self.select(namespace, &|_| true)
    }

    /// The actions in a package, most recently changed first.
    pub fn contents(&self, namespace: &str, package: &str) -> Vec<Arc<Action>> {
        self.select(namespace, &|action| name::split(&action.name).0 == Some(package))
    }

    /// The rules that name a trigger, active or not.
    pub(crate) fn rules_of(&self, namespace: &str, trigger: &str) -> Vec<Arc<Rule>> {
        self.known.read().rules_of(namespace, trigger).cloned().collect()
    }

    /// The chosen entities of one type in all namespaces, by name.
    pub fn all<T: Collected>(&self, wanted: impl Fn(&T) -> bool) -> Vec<Arc<T>> {
        let mut all =
            Vec::from_iter(self.known.read().all().filter_map(T::of).filter(|entity| wanted(entity)).cloned());
        all.sort_unstable_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        all
    }

    /// One page of a namespace's actions.
    pub fn list(&self, namespace: &str, skip: usize, limit: usize) -> Vec<Arc<Action>> {
        self.collection(namespace).into_iter().skip(skip).take(limit).collect()
    }

    pub fn count(&self, namespace: &str) -> usize {
        self.known.read().live::<Action>(namespace).count()
    }

    /// Actions in all namespaces, deleted ones not counted.
    pub fn total(&self) -> usize {
        self.known.read().live
    }

    pub(crate) fn total_schedules(&self) -> usize {
        self.known.read().schedules
    }

    /// Makes a new entity. Blocks.
    pub fn create(
        &self,
        namespace: &str,
        name: &str,
        change: impl Into<Change>,
        now_ms: u64,
    ) -> Result<Entity, RegistryError> {
        let (serial, change) = (self.serialise(), change.into());
        let before = self.get_any(namespace, name);
        if let Some(live) = before.as_ref().filter(|before| !before.is_deleted()) {
            check_collection(live, change.collection())?;
            return Err(RegistryError::Conflict { namespace: namespace.to_owned(), name: name.to_owned() });
        }
        self.write_change(&serial, (namespace, name), before, change, now_ms)
    }

    /// Changes an entity; with `upsert`, makes it if there is none. Blocks.
    pub fn update(
        &self,
        namespace: &str,
        name: &str,
        change: impl Into<Change>,
        upsert: bool,
        now_ms: u64,
    ) -> Result<Entity, RegistryError> {
        let (serial, change) = (self.serialise(), change.into());
        let before = self.get_any(namespace, name);
        if !upsert && before.as_ref().is_none_or(|before| before.is_deleted()) {
            return Err(RegistryError::not_found(change.collection(), namespace, name));
        }
        self.write_change(&serial, (namespace, name), before, change, now_ms)
    }

    /// Names a later place of a service's volume. `None` if there is nothing to change. Blocks.
    pub(crate) fn relocate(
        &self,
        namespace: &str,
        name: &str,
        place: Place,
        now_ms: u64,
    ) -> Result<Option<Entity>, RegistryError> {
        let serial = self.serialise();
        let is_earlier = |named: Place| named.id == place.id && named.term() < place.term();
        let live =
            self.get(namespace, name).filter(|live| live.volume().and_then(|it| it.place).is_some_and(is_earlier));
        let Some(live) = live else { return Ok(None) };
        let revision = self.revision_after((namespace, name), Some(&live), now_ms)?;
        let entity = self.signed(self.descended(codec::relocated(&live, place, revision), Some(&live)))?;
        self.write(&serial, std::slice::from_ref(&entity))?;
        Ok(Some(entity))
    }

    /// Deletes an entry that has no contents, which leaves a tombstone. Blocks.
    pub fn delete(
        &self,
        collection: Collection,
        namespace: &str,
        name: &str,
        now_ms: u64,
    ) -> Result<Deleted, RegistryError> {
        let serial = self.serialise();
        // An action whose package was deleted at another node can still be deleted.
        if self.get(namespace, name).is_none() {
            self.check_package_of(namespace, name)?;
        }
        let last = self.get(namespace, name).ok_or_else(|| RegistryError::not_found(collection, namespace, name))?;
        check_collection(&last, collection)?;
        let tombstones = vec![self.tombstone(&last, now_ms)?];
        self.write(&serial, &tombstones)?;
        Ok(Deleted { last, tombstones })
    }

    /// Deletes a package or a binding; with `force` also the package's actions, in the same transaction. Blocks.
    pub fn delete_package(
        &self,
        namespace: &str,
        name: &str,
        force: bool,
        now_ms: u64,
    ) -> Result<Deleted, RegistryError> {
        let serial = self.serialise();
        let last = Entity::Package(self.get_as::<Package>(namespace, name)?);
        let contents = Vec::from_iter(self.contents(namespace, name).into_iter().map(Entity::Action));
        if !contents.is_empty() && !force {
            return Err(ReferenceError::PackageNotEmpty(contents.len()).into());
        }
        let tombstones = [&last].into_iter().chain(&contents).map(|entry| self.tombstone(entry, now_ms));
        let tombstones = tombstones.collect::<Result<Vec<_>, _>>()?;
        self.write(&serial, &tombstones)?;
        Ok(Deleted { last, tombstones })
    }

    /// Merges a peer's entries. Returns the newer ones, which are visible at once, and an error for each refused entry.
    /// Does no disk I/O: [`Registry::store_merged`] persists the entries.
    pub fn merge(&self, entries: Vec<StoredEntry>) -> Merged {
        let mut merged = Merged::default();

        // Validate before taking the lock, which every invocation needs briefly.
        let checked: Vec<_> = entries.into_iter().map(|entry| self.accepted(entry)).collect();
        let mut known = self.known.write();
        for entry in checked {
            let entry = match entry {
                Ok(entry) => entry,
                Err(error) => {
                    merged.refused.push(error);
                    continue;
                }
            };
            if !known.contest(&entry) {
                continue;
            }
            let before = known.get(&entry.namespace, &entry.name);
            if before.is_none() && known.is_too_old(&entry, self.limits.tombstones_max) {
                continue;
            }
            let is_new = !entry.is_deleted()
                && entry.collection != Collection::Limits
                && before.is_none_or(|before| before.is_deleted());
            if is_new && known.size >= self.limits.actions_max {
                merged.refused.push(RegistryError::Full { entries: known.size });
                continue;
            }
            known.put(entry.clone(), self.limits.tombstones_max);
            known.unstored.insert((entry.namespace.clone(), entry.name.clone()));
            merged.newer.push(entry);
        }
        merged
    }

    /// Checks a peer's entry.
    pub(crate) fn accepted(&self, entry: StoredEntry) -> Result<Entity, RegistryError> {
        codec::check_shape(&entry)?;
        self.verified(entry)?.try_into()
    }

    /// Whether any entries from peers are not on disk yet.
    pub fn has_unstored(&self) -> bool {
        !self.known.read().unstored.is_empty()
    }

    /// Persists the entries merged from peers, and removes forgotten tombstones from the store. After an error both stay
    /// pending for the next call. Blocks.
    pub fn store_merged(&self) -> Result<(), StoreError> {
        let _serial = self.serialise();
        let (mut taken, mut forgotten) = (Vec::new(), Vec::new());
        let known = self.known.read();
        for name in &known.unstored {
            match known.get(&name.0, &name.1) {
                Some(entry) => taken.push(entry.clone()),
                None => forgotten.push(name.clone()),
            }
        }
        drop(known);
        if !taken.is_empty() {
            self.store.put_actions(&self.sealed(&taken))?;
        }
        if !forgotten.is_empty() {
            self.store.forget_actions(&forgotten)?;
        }
        let mut known = self.known.write();
        taken.iter().for_each(|entry| known.is_stored(entry));
        for name in &forgotten {
            if known.get(&name.0, &name.1).is_none() {
                known.unstored.remove(name);
            }
        }
        Ok(())
    }

    /// A hash that is equal on nodes with the same revisions of the same actions, in any order of arrival.
    pub fn digest(&self) -> u64 {
        self.known.read().tree.root()
    }

    /// The digests of the buckets in these groups or, without groups, those of all groups.
    pub fn digests(&self, groups: &[u32]) -> Vec<u64> {
        self.known.read().tree.digests(groups)
    }

    /// The name and revision of every entry in these buckets, tombstones included. No buckets stand for all.
    pub fn summary(&self, buckets: &[u32]) -> Vec<SummaryItem> {
        let entries = self.known.read().tree.entities(buckets);
        entries.iter().map(|entry| (entry.namespace.clone(), entry.name.clone(), entry.revision.clone())).collect()
    }

    /// The entries that a peer with this summary of those buckets lacks. Updates come before entries that are new to the
    /// peer, so that entries it can't accept never block an update.
    pub fn newer_than(&self, buckets: &[u32], theirs: &[SummaryItem]) -> Vec<Entity> {
        let mut highest: HashMap<(&str, &str), &EntryRevision> = HashMap::with_capacity(theirs.len());
        for (namespace, name, revision) in theirs {
            let known = highest.entry((namespace, name)).or_insert(revision);
            *known = revision.max(known);
        }
        let lacks = |entry: &Entity| {
            highest.get(&(entry.namespace.as_str(), entry.name.as_str())).is_none_or(|theirs| **theirs < entry.revision)
        };
        let mut newer = self.known.read().tree.entities(buckets);
        newer.retain(lacks);
        let may_be_unknown = |entry: &Entity| {
            !matches!(entry.collection, Collection::Actions | Collection::Packages)
                || is_service(entry)
                || Action::of(entry).is_some_and(|action| action.has_bundle())
        };
        newer.sort_by_key(|entry| {
            (!highest.contains_key(&(entry.namespace.as_str(), entry.name.as_str())), may_be_unknown(entry))
        });
        newer
    }

    /// The hashes of the code of all actions, their earlier revisions and their drafts.
    pub fn code_in_use(&self) -> HashSet<String> {
        let known = self.known.read();
        let drafts: Vec<_> = known.drafts.iter().filter_map(Weak::upgrade).collect();
        known
            .all()
            .filter_map(Action::of)
            .chain(&drafts)
            .flat_map(|entry| entry.code_hashes())
            .map(str::to_owned)
            .collect()
    }

    /// Notes code that is stored for a change, which may yet be refused.
    pub(crate) fn release_code(&self, hash: String) {
        self.known.write().release(hash);
    }

    /// Notes code that a peer's change needs. Its entry may arrive later.
    pub(crate) fn keep_code(&self, hash: &str) {
        self.known.write().released.remove(hash);
    }

    pub(crate) fn has_released_code(&self) -> bool {
        !self.known.read().released.is_empty()
    }

    /// The code that was released before the previous call, and that no action uses.
    pub(crate) fn take_unused_code(&self) -> Vec<String> {
        let mut known = self.known.write();
        // The code of a draft is looked at again, since the draft may fail.
        let drafted: HashSet<_> =
            known.drafts.iter().filter_map(|draft| Some(draft.upgrade()?.code()?.hash.clone())).collect();
        let mut due: Vec<_> = known
            .released
            .extract_if(|hash, seen| std::mem::replace(seen, true) && !drafted.contains(hash))
            .map(|(hash, _)| hash)
            .collect();
        drop(known);
        let used = self.code_in_use();
        due.retain(|hash| !used.contains(hash));
        due
    }

    /// `before` is the entry on which the change was based. A peer's newer revision may arrive at any time, and this
    /// change must not be numbered as its successor.
    fn write_change(
        &self,
        serial: &Serial<'_>,
        names: (&str, &str),
        before: Option<Entity>,
        change: Change,
        now_ms: u64,
    ) -> Result<Entity, RegistryError> {
        let entry = self.changed(names, before.as_ref(), change, now_ms)?;
        entity_checks::check_keeps_volume(&entry, before.as_ref())?;
        self.write(serial, std::slice::from_ref(&entry))?;
        Ok(entry)
    }

    /// The next revision, checked and signed.
    fn changed(
        &self,
        (namespace, name): (&str, &str),
        before: Option<&Entity>,
        mut change: Change,
        now_ms: u64,
    ) -> Result<Entity, RegistryError> {
        let revision = self.revision_after((namespace, name), before, now_ms)?;
        let live = before.filter(|before| !before.is_deleted());
        match (live, &mut change) {
            (Some(live), change) => check_collection(live, change.collection())?,
            (None, Change::Action(action)) => namespace_limits::fit_defaults(action, &self.limits_of(namespace)),
            (None, _) => {}
        }
        if let Change::Action(action) = &mut change
            && !live.is_some_and(is_service)
        {
            self.fit_new_service(namespace, action)?;
        }
        let is_import = matches!(&change, Change::Action(action) if action.is_import);
        let entry = codec::changed(change, (namespace, name), live.map(|live| &**live), revision, now_ms)?;
        codec::check_shape(&entry)?;
        let entity = self.signed(self.descended(entry, before))?;
        entity_checks::check(&entity, &self.limits, self.ceilings_for(live))?;
        self.check_among_others(&entity, live)?;
        // A backup has no secrets, so they are set after its import.
        if let Some(action) = Action::of(&entity).filter(|_| !is_import) {
            self.check_secrets_of(action)?;
            hosts::newly_declared(action, live).try_for_each(|host| self.check_granted(action, host))?;
            ports::newly_published(action, live).try_for_each(|port| self.check_port_granted(action, port))?;
        }
        Ok(entity)
    }

    /// Gives an action that becomes a service its default concurrency, as far as the limits allow.
    fn fit_new_service(&self, namespace: &str, change: &mut ActionChange) -> Result<(), RegistryError> {
        if change.kind == Some(Kind::Service) && change.restores.is_none() && change.limits.concurrency.is_none() {
            let allowed = self.limits_of(namespace).get(Limit::ActionConcurrency).and_then(|most| most.try_into().ok());
            let takes_connections = change
                .service
                .as_ref()
                .is_some_and(|service| service.tcp || service.stack.is_some() || service.published().next().is_some());
            let usual = if takes_connections { USUAL_CONNECTIONS } else { USUAL_SLOTS };
            let usual = usual.min(self.limits.concurrency_max).min(allowed.unwrap_or(u32::MAX));
            let annotations = change.metadata.annotations.as_deref().unwrap_or_default();
            change.limits.concurrency = annotation_checks::concurrency_of(annotations)?.or(Some(usual));
        }
        Ok(())
    }

    fn check_among_others(&self, entry: &Entity, live: Option<&Entity>) -> Result<(), RegistryError> {
        self.check_references(entry, live)?;
        if let Some(action) = Action::of(entry) {
            hosts::newly_declared(action, live).try_for_each(|host| self.check_free(action, host))?;
            ports::newly_published(action, live).try_for_each(|port| self.check_port_free(action, port))?;
        }
        self.check_within(&self.limits_of(&entry.namespace), entry, live)?;
        let entries = self.known.read().size;
        // An operator can still limit the namespace that has filled the registry.
        if live.is_none() && entry.collection != Collection::Limits && entries >= self.limits.actions_max {
            return Err(RegistryError::Full { entries });
        }
        Ok(())
    }

    fn tombstone(&self, last: &Entity, now_ms: u64) -> Result<Entity, RegistryError> {
        system::check_changeable(last)?;
        let revision = self.revision_after((&last.namespace, &last.name), Some(last), now_ms)?;
        let tombstone = codec::tombstone(last, revision, now_ms);
        self.signed(self.descended(tombstone, Some(last)))
    }

    fn select<T: Collected>(&self, namespace: &str, wanted: &dyn Fn(&Head) -> bool) -> Vec<Arc<T>> {
        let size = self.known.read().size;
        aside_if_large(size * BYTES_PER_ENTRY, || {
            let mut entries: Vec<_> =
                self.known.read().live::<T>(namespace).filter(|entry| wanted(entry)).cloned().collect();
            entries.extend(
                self.built_in(namespace).filter(|entry| wanted(entry)).filter_map(|entry| T::of(&entry).cloned()),
            );
            entries.sort_unstable_by(|a, b| b.updated_ms.cmp(&a.updated_ms).then_with(|| a.name.cmp(&b.name)));
            entries
        })
    }

    fn revision_after(
        &self,
        (namespace, name): (&str, &str),
        before: Option<&Entity>,
        now_ms: u64,
    ) -> Result<EntryRevision, RegistryError> {
        let known = self.known.read();
        let replaced = before.map_or(known.forgotten_counter, |before| before.revision.counter);
        let draft = known.drafted.iter().find(|(of, _)| of.namespace == namespace && of.name == name);
        let floor = draft.map_or(replaced, |(_, drafted)| replaced.max(*drafted));
        let exhausted = || RegistryError::RevisionsExhausted { namespace: namespace.to_owned(), name: name.to_owned() };
        let counter = revisions::next_counter(floor, now_ms, Epoch(self.epoch)).ok_or_else(exhausted)?;
        Ok(EntryRevision { counter, node_id: self.node_id.clone() })
    }

    /// Makes a local change durable, then visible.
    fn write(&self, _serial: &Serial<'_>, entries: &[Entity]) -> Result<(), StoreError> {
        self.store.put_actions(&self.sealed(entries))?;
        let mut known = self.known.write();
        for entry in entries {
            // A newer revision may have arrived from a peer meanwhile.
            if known.contest(entry) {
                known.put(entry.clone(), self.limits.tombstones_max);
                known.is_stored(entry);
            }
        }
        Ok(())
    }

    fn serialise(&self) -> Serial<'_> {
        Serial(self.change.lock())
    }
}

/// What `merge` did.
#[derive(Debug, Default)]
pub struct Merged {
    pub newer: Vec<Entity>,
    pub refused: Vec<RegistryError>,
}

/// Proof that the `change` lock is held.
struct Serial<'a>(#[expect(dead_code, reason = "held, not read")] MutexGuard<'a, ()>);

fn is_service(entry: &Entity) -> bool {
    Action::of(entry).is_some_and(|action| action.kind == Kind::Service)
}

fn check_collection(entry: &Entity, collection: Collection) -> Result<(), ReferenceError> {
    match entry.collection == collection {
        true => Ok(()),
        false => Err(ReferenceError::OtherCollection(entry.full_name())),
    }
}

#[cfg(test)]
pub(crate) mod tests;
