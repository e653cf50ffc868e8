//! Finds the room for a bundle within three bounds: its namespace's, the node's, and the free space of the disk.
//!
//! Only the first counts the pieces that have yet to come. Otherwise a mere manifest would take room from other namespaces.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::statvfs::statvfs;

use super::BundleId;
use super::folder::Folder;
use crate::CodeError;
use crate::code::io_error;

/// Left free for the journal and the records; a twentieth of a small disk.
const RESERVE_BYTES: u64 = 256 << 20;

#[derive(Debug, Default)]
pub struct Room {
    /// The most that the pieces of the bundle's namespace may take.
    pub namespace_bytes: Option<u64>,
    /// In the order in which they give way.
    pub expendable: Vec<Expendable>,
}

#[derive(Debug)]
pub struct Expendable {
    pub id: BundleId,
    /// It gives way to a setting, but not to a disk that something else has filled.
    pub is_history: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoRoom {
    #[error(
        "its namespace would store {bytes} bytes, and may store {most}, twice its limit `code_bytes`: wait for other deployments to end, or ask an operator to raise that limit"
    )]
    Namespace { bytes: u64, most: u64 },
    #[error(
        "{lacking} bytes of it don't fit within `store.bundles_max`, which is {most}: delete large actions, or raise that setting"
    )]
    Node { lacking: u64, most: u64 },
    #[error("the disk of the data folder is too full by {lacking} bytes: free some space, or delete large actions")]
    Disk { lacking: u64 },
}

#[derive(Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) total_bytes: u64,
    pub(crate) usable_bytes: u64,
}

/// The counts over all namespaces.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// `None` for half of the file system.
    pub(super) max_bytes: Option<u64>,
    /// Of the pieces that are here.
    pub(super) bytes: AtomicU64,
    pub(super) losses: AtomicU64,
}

impl Ledger {
    /// Why the node can't take that many more bytes.
    pub(super) fn shortage(&self, bytes: u64, disk: Disk) -> Option<NoRoom> {
        self.shortage_after(0, bytes, disk)
    }

    fn shortage_after(&self, freed: u64, bytes: u64, disk: Disk) -> Option<NoRoom> {
        let most = self.max_bytes.unwrap_or(disk.total_bytes / 2);
        let all = (self.bytes.load(Ordering::Relaxed) + bytes).saturating_sub(freed);
        match (all.saturating_sub(most), bytes.saturating_sub(freed).saturating_sub(disk.usable_bytes)) {
            (0, 0) => None,
            (0, lacking) => Some(NoRoom::Disk { lacking }),
            (lacking, _) => Some(NoRoom::Node { lacking, most }),
        }
    }
}

impl Disk {
    pub(crate) fn at(dir: &Path) -> Result<Self, CodeError> {
        let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
        let found = statvfs(existing).map_err(|error| io_error(dir)(error.into()))?;
        let [total_bytes, free_bytes] =
            [found.blocks(), found.blocks_available()].map(|blocks| blocks.saturating_mul(found.fragment_size()));
        Ok(Self { total_bytes, usable_bytes: free_bytes.saturating_sub(RESERVE_BYTES.min(total_bytes / 20)) })
    }
}

impl Room {
    /// The bundles that have to go. `folders` include the new one, so the pieces that it shares count as staying.
    pub(super) fn victims(
        &self,
        folders: &BTreeMap<String, Folder>,
        new: &BundleId,
        missing_bytes: u64,
        ledger: &Ledger,
        disk: Disk,
    ) -> Result<Vec<&BundleId>, NoRoom> {
        let mut victims = Vec::new();
        if missing_bytes == 0 {
            return Ok(victims);
        }
        let (mut own, most_own) =
            (folders.get(&new.namespace).map_or(0, Folder::bytes), self.namespace_bytes.unwrap_or(u64::MAX));
        let (mut freed, mut users) = (0, HashMap::new());
        for Expendable { id, is_history } in &self.expendable {
            let is_own = id.namespace == new.namespace;
            let helps = match ledger.shortage_after(freed, missing_bytes, disk) {
                _ if own > most_own && is_own => true,
                Some(NoRoom::Disk { .. }) => !is_history,
                shortage => shortage.is_some(),
            };
            let Some(folder) = folders.get(&id.namespace).filter(|_| helps) else { continue };
            let Some(bundle) = folder.unheld(&id.hash) else { continue };
            for file in &bundle.pieces {
                let (hash, bytes) = (&file.piece().hash, file.piece().bytes);
                let left = users.entry((&id.namespace, hash)).or_insert_with(|| folder.users_of(hash));
                *left -= 1;
                if *left == 0 {
                    own -= if is_own { bytes } else { 0 };
                    freed += if file.is_here() { bytes } else { 0 };
                }
            }
            victims.push(id);
        }
        if own > most_own {
            return Err(NoRoom::Namespace { bytes: own, most: most_own });
        }
        ledger.shortage_after(freed, missing_bytes, disk).map_or(Ok(victims), Err)
    }
}
