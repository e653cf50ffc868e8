//! A store in memory that outlives its agent, on a disk that can be full.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::ActivationId;
use embermesh_core::copies::{FolderId, add_folders};
use embermesh_store::journal::{Entry, Started, Step};
use embermesh_store::replica_rows::{Among, Choose, CopyStore, RecordCopy, RowKey, Scanned};
use embermesh_store::{
    ActivationFilter, ActivationRecord, ActivationSummary, EncodedRecord, Pruned, Retention, Store, StoreError,
    StoredEntry,
};
use parking_lot::{Mutex, MutexGuard};

use crate::rng::Rng;

type Key = (String, String);

#[derive(Debug)]
pub(super) struct SimulatedStore(Mutex<Disk>);

#[derive(Debug)]
struct Disk {
    random: Rng,
    full: bool,
    actions: BTreeMap<Key, StoredEntry>,
    records: BTreeMap<Key, Arc<ActivationRecord>>,
    /// Records that a crash may lose.
    unsynced: Vec<Key>,
    journal: Vec<Entry>,
    replicated: BTreeMap<RowKey, Bytes>,
    /// Records by their numbers.
    arrived: Vec<Key>,
    folders: BTreeMap<Key, Vec<FolderId>>,
}

impl SimulatedStore {
    pub(super) fn new(random: Rng) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Disk {
            random,
            full: false,
            actions: BTreeMap::new(),
            records: BTreeMap::new(),
            unsynced: Vec::new(),
            journal: Vec::new(),
            replicated: BTreeMap::new(),
            arrived: Vec::new(),
            folders: BTreeMap::new(),
        })))
    }

    /// Sets whether the disk is full.
    pub(super) fn set_full(&self, full: bool) {
        self.disk().full = full;
    }

    /// A crash before the last writes were on disk.
    pub(super) fn lose_unsynced(&self) {
        let mut disk = self.disk();
        for key in std::mem::take(&mut disk.unsynced) {
            disk.records.remove(&key);
        }
    }

    /// Whether the activation is pending in the journal or has a record.
    pub(super) fn answers_for(&self, id: ActivationId) -> bool {
        let hex = id.to_string();
        let disk = self.disk();
        disk.journal.iter().any(|entry| entry.accepted.id == id)
            || disk.replicated.keys().any(|(_, known, _)| *known == id.0)
            || disk.records.keys().any(|(_, known)| *known == hex)
    }

    pub(super) fn records(&self) -> Vec<Arc<ActivationRecord>> {
        self.disk().records.values().cloned().collect()
    }

    /// Whether any activation is pending.
    pub(super) fn owed(&self) -> usize {
        let disk = self.disk();
        // Rows of kind 0 are calls.
        disk.journal.len() + disk.replicated.keys().filter(|(.., kind)| *kind == 0).count()
    }

    pub(super) fn has_cursor(&self) -> bool {
        // Rows of kind 4 are the cursors of schedules.
        self.disk().replicated.keys().any(|(.., kind)| *kind == 4)
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock()
    }
}

impl Disk {
    fn writable(&self, what: &'static str) -> Result<(), StoreError> {
        if self.full {
            Err(StoreError::Failed { what, reason: "no space left on the device".to_owned() })
        } else {
            Ok(())
        }
    }

    /// An outcome is final.
    fn add(&mut self, record: &Arc<ActivationRecord>) -> Key {
        let key = (record.namespace.clone(), record.activation_id.clone());
        self.records.entry(key.clone()).or_insert_with(|| {
            self.arrived.push(key.clone());
            record.clone()
        });
        key
    }

    fn carry_out(&mut self, step: &Step) {
        match step {
            Step::Accepted(kept, started) => {
                if !self.journal.iter().any(|entry| entry.accepted.id == kept.id) {
                    self.journal.push(Entry { accepted: kept.clone(), started: started.clone() });
                }
            }
            Step::Started(id, started) => {
                if let Some(entry) = self.journal.iter_mut().find(|entry| entry.accepted.id == *id) {
                    entry.started = Some(started.clone());
                }
            }
            Step::CameBack(id, attempt) => {
                if let Some(entry) = self.journal.iter_mut().find(|entry| entry.accepted.id == *id) {
                    entry.started = Started::nowhere(*attempt);
                }
            }
            Step::Ended(id, record) => {
                self.journal.retain(|entry| entry.accepted.id != *id);
                self.add(record);
            }
            Step::Copies(writes) => {
                for (key, value) in &writes.rows {
                    match value {
                        Some(value) => self.replicated.insert(*key, value.clone()),
                        None => self.replicated.remove(key),
                    };
                }
                for copy in &writes.records {
                    let key = self.add(&copy.record);
                    add_folders(self.folders.entry(key).or_default(), &copy.folders);
                }
            }
            Step::Forgotten(id) => self.journal.retain(|entry| entry.accepted.id != *id),
        }
    }

    fn copy_of(&self, record: &Arc<ActivationRecord>) -> RecordCopy {
        let folders = self.folders.get(&(record.namespace.clone(), record.activation_id.clone()));
        RecordCopy { record: record.clone(), folders: folders.cloned().unwrap_or_default() }
    }

    fn listed(&self, namespace: &str, filter: &ActivationFilter) -> Vec<Arc<ActivationRecord>> {
        let fits = |record: &&Arc<ActivationRecord>| {
            record.namespace == namespace
                && filter.name.as_ref().is_none_or(|name| *name == record.name)
                && !(filter.failed && record.response.success)
                && filter.since_ms.is_none_or(|since| record.start_ms >= since)
                && filter.upto_ms.is_none_or(|upto| record.start_ms <= upto)
        };
        let mut listed: Vec<_> = self.records.values().filter(fits).cloned().collect();
        listed.sort_by_key(|record| record.start_ms);
        if filter.descending {
            listed.reverse();
        }
        listed.into_iter().skip(filter.skip).collect()
    }
}

impl Store for SimulatedStore {
    fn copies(&self) -> &dyn CopyStore {
        self
    }

    fn load_actions(&self) -> Result<Vec<StoredEntry>, StoreError> {
        Ok(self.disk().actions.values().cloned().collect())
    }

    fn put_actions(&self, entries: &[Arc<StoredEntry>]) -> Result<(), StoreError> {
        let mut disk = self.disk();
        disk.writable("write actions")?;
        for entry in entries {
            disk.actions.insert((entry.namespace.clone(), entry.name.clone()), StoredEntry::clone(entry));
        }
        disk.unsynced.clear();
        Ok(())
    }

    fn append_activations(&self, records: &[EncodedRecord]) -> Result<(), StoreError> {
        let mut disk = self.disk();
        disk.writable("write activation records")?;
        for record in records {
            let key = disk.add(&Arc::new(record.decode()?));
            disk.unsynced.push(key);
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        let mut disk = self.disk();
        disk.writable("sync")?;
        disk.unsynced.clear();
        Ok(())
    }

    fn activation(&self, namespace: &str, id: &str) -> Result<Option<ActivationRecord>, StoreError> {
        let key = (namespace.to_owned(), id.to_owned());
        Ok(self.disk().records.get(&key).map(|record| ActivationRecord::clone(record)))
    }

    fn list_summaries(&self, ns: &str, filter: &ActivationFilter) -> Result<Vec<ActivationSummary>, StoreError> {
        let listed = self.disk().listed(ns, filter);
        Ok(listed.iter().take(filter.limit).map(|record| record.summary()).collect())
    }

    fn count_activations(&self, namespace: &str, filter: &ActivationFilter) -> Result<u64, StoreError> {
        Ok(self.disk().listed(namespace, filter).len() as u64)
    }

    fn prune(&self, _: u64, _: Retention) -> Result<Pruned, StoreError> {
        Ok(Pruned::default())
    }

    fn load_journal(&self) -> Result<Vec<Entry>, StoreError> {
        Ok(self.disk().journal.clone())
    }

    /// On a full disk some transactions commit although they report an error.
    fn commit_journal(&self, steps: &[Step]) -> Result<(), StoreError> {
        let mut disk = self.disk();
        let refused = disk.writable("write the journal");
        if refused.is_ok() || disk.random.chance(30) {
            steps.iter().for_each(|step| disk.carry_out(step));
            disk.unsynced.clear();
        }
        refused
    }
}

impl CopyStore for SimulatedStore {
    fn rows(&self) -> Result<Vec<(RowKey, Bytes)>, StoreError> {
        Ok(self.disk().replicated.clone().into_iter().collect())
    }

    fn scan(&self, from: u64, among: Among, choose: Choose<'_>) -> Result<Scanned, StoreError> {
        let disk = self.disk();
        let all = disk.arrived.iter().skip(from as usize).filter_map(|key| Some(disk.copy_of(disk.records.get(key)?)));
        let chosen =
            all.filter(|copy| (among != Among::CopiedRecords || !copy.folders.is_empty()) && choose(&copy.folders));
        Ok(Scanned { records: chosen.collect(), next: disk.arrived.len() as u64, has_more: false })
    }

    fn count(&self, namespace: &str, filter: &ActivationFilter, choose: Choose<'_>) -> Result<u64, StoreError> {
        let disk = self.disk();
        Ok(disk.listed(namespace, filter).iter().filter(|record| choose(&disk.copy_of(record).folders)).count() as u64)
    }
}
