//! The manifests and pieces of [bundles](embermesh_types::bundle). Each namespace has a folder of its own, in which its
//! bundles share their pieces.
//!
//! A manifest comes first, and makes room for its pieces. A piece goes with the last manifest that names it.

mod folder;
mod piece;
pub(crate) mod room;
mod shape;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use embermesh_types::bundle::{Layer, Manifest};
use parking_lot::Mutex;

use self::folder::Folder;
pub use self::piece::PieceFile;
use self::room::Ledger;
pub use self::room::{Expendable, NoRoom, Room};
pub use self::shape::{CheckedManifest, MAX_MANIFEST_BYTES, MOST_PIECES};
use crate::CodeError;
use crate::code::{io_error, read_chunk};

/// More new pieces than this are synced with their whole file system, which then costs less than a sync for each.
const MOST_SYNCED_SINGLY: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BundleId {
    pub namespace: String,
    pub hash: String,
}

/// Calls do not block unless they say so.
#[derive(Debug)]
pub struct BundleStore {
    dir: PathBuf,
    /// By namespace. Never locked during I/O.
    folders: Mutex<BTreeMap<String, Folder>>,
    /// Held while a bundle is added or removed.
    changing: Mutex<()>,
    ledger: Arc<Ledger>,
}

/// A bundle whose manifest is here. It is not removed while anybody holds it.
#[derive(Debug)]
pub struct StoredBundle {
    path: PathBuf,
    layers: Vec<Vec<Arc<PieceFile>>>,
    /// Each piece once.
    pieces: Vec<Arc<PieceFile>>,
}

impl BundleId {
    pub fn new(namespace: &str, hash: &str) -> Self {
        Self { namespace: namespace.to_owned(), hash: hash.to_owned() }
    }
}

impl BundleStore {
    /// What can't be read is left out, since peers may have it. Blocks.
    pub fn open(dir: PathBuf, max_bytes: Option<u64>) -> Self {
        let ledger = Arc::new(Ledger { max_bytes, ..Ledger::default() });
        let folders = fs::read_dir(&dir).into_iter().flatten().flatten().filter_map(|entry| {
            let loaded = Folder::load(entry.path(), &ledger);
            loaded.inspect_err(|error| tracing::warn!(%error, "a folder of bundles is left out")).ok()
        });
        Self { folders: Mutex::new(folders.collect()), dir, changing: Mutex::default(), ledger }
    }

    pub fn ids(&self) -> Vec<BundleId> {
        let folders = self.folders.lock();
        folders
            .iter()
            .flat_map(|(namespace, folder)| folder.hashes().map(|hash| BundleId::new(namespace, hash)))
            .collect()
    }

    pub fn bundle(&self, id: &BundleId) -> Option<Arc<StoredBundle>> {
        self.folders.lock().get(&id.namespace)?.bundle(&id.hash).cloned()
    }

    /// `None` unless a manifest of that namespace names it.
    pub fn piece(&self, namespace: &str, hash: &str) -> Option<Arc<PieceFile>> {
        self.folders.lock().get(namespace)?.piece(hash).cloned()
    }

    /// How many pieces have been found damaged or gone.
    pub fn losses(&self) -> u64 {
        self.ledger.losses.load(Ordering::Relaxed)
    }

    /// Stores a manifest durably. Removes expendable bundles only if that makes enough room. Blocks.
    pub fn add(
        &self,
        namespace: &str,
        manifest: &CheckedManifest,
        room: &Room,
    ) -> Result<Arc<StoredBundle>, CodeError> {
        let _changing = self.changing.lock();
        let (id, disk) = (BundleId::new(namespace, &manifest.hash), room::Disk::at(&self.dir)?);
        let mut folders = self.folders.lock();
        let folder = folders.entry(namespace.to_owned());
        let folder = folder.or_insert_with(|| Folder::new(&self.dir, namespace, &self.ledger));
        let is_new = folder.bundle(&id.hash).is_none();
        let bundle = folder.insert(manifest)?;
        let victims = room.victims(&folders, &id, bundle.missing_bytes(), &self.ledger, disk);
        let removals = Vec::from_iter(victims.iter().flatten().filter_map(|id| take(&mut folders, id)));
        drop(folders);
        removals.into_iter().for_each(folder::Removal::carry_out);
        let added = victims.map_err(CodeError::from).and_then(|victims| {
            for BundleId { namespace, hash } in victims {
                tracing::info!(namespace, hash, "removed a bundle to make room");
            }
            folder::write_manifest(&bundle.path, namespace, &manifest.json).map_err(io_error(&bundle.path))
        });
        if added.is_err() && is_new {
            let removal = take(&mut self.folders.lock(), &id);
            removal.into_iter().for_each(folder::Removal::carry_out);
        }
        added.map(|()| bundle)
    }

    /// Removes a bundle unless it is held. Blocks.
    pub fn remove(&self, id: &BundleId) {
        let _changing = self.changing.lock();
        let mut folders = self.folders.lock();
        let is_free = folders.get(&id.namespace).is_some_and(|folder| folder.unheld(&id.hash).is_some());
        let removal = is_free.then(|| take(&mut folders, id)).flatten();
        drop(folders);
        removal.into_iter().for_each(folder::Removal::carry_out);
    }

    /// Reads from a manifest or a piece without verifying it. Blocks.
    pub fn chunk(&self, namespace: &str, hash: &str, from: u64, most_bytes: u64) -> Result<Option<Bytes>, CodeError> {
        if let Some(bundle) = self.bundle(&BundleId::new(namespace, hash)) {
            let chunk = File::open(&bundle.path).and_then(|file| read_chunk(file, from, most_bytes));
            return chunk.map(|chunk| Some(chunk.into())).map_err(io_error(&bundle.path));
        }
        self.piece(namespace, hash).map_or(Ok(None), |piece| piece.chunk(from, most_bytes))
    }
}

impl StoredBundle {
    pub fn manifest(&self) -> Manifest {
        let layers = self.layers.iter().map(|layer| Layer(layer.iter().map(|file| file.piece().clone()).collect()));
        Manifest { layers: layers.collect() }
    }

    /// Its size as an archive, in which pieces may repeat.
    pub fn bytes(&self) -> u64 {
        self.layers.iter().flatten().map(|file| file.piece().bytes).sum()
    }

    pub fn missing_bytes(&self) -> u64 {
        self.pieces.iter().filter(|file| !file.is_here()).map(|file| file.piece().bytes).sum()
    }

    pub fn missing_count(&self) -> u64 {
        self.pieces.iter().filter(|file| !file.is_here()).count() as u64
    }

    /// Looks at each file. Blocks.
    pub fn missing(&self) -> Vec<Arc<PieceFile>> {
        self.pieces.iter().filter(|file| !file.is_found()).cloned().collect()
    }

    /// Blocks.
    pub fn has_unsynced(&self) -> bool {
        self.pieces.iter().any(|file| file.is_unsynced())
    }

    /// Makes the pieces that are here durable. Blocks.
    pub fn sync(&self) -> Result<(), CodeError> {
        let new = Vec::from_iter(self.pieces.iter().filter(|file| file.is_unsynced()));
        let sync = || {
            let folder = File::open(self.path.with_file_name("."))?;
            match new.len() {
                ..=MOST_SYNCED_SINGLY => new.iter().try_for_each(|file| file.sync())?,
                _ => nix::unistd::syncfs(&folder)?,
            }
            new.iter().try_for_each(|file| file.mark_synced())?;
            folder.sync_all()
        };
        sync().map_err(io_error(&self.path))
    }
}

fn take(folders: &mut BTreeMap<String, Folder>, id: &BundleId) -> Option<folder::Removal> {
    let removal = folders.get_mut(&id.namespace)?.take(&id.hash)?;
    if removal.is_last {
        folders.remove(&id.namespace);
    }
    Some(removal)
}
