//! This node's volume folders, in memory. A folder is read again only after someone has said that it changed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use embermesh_store::volumes::{Kept, StoredVolume};
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct VolumeIndex {
    state: Mutex<State>,
    woken: Notify,
}

/// As of some moments ago. Work on it opens the volume anew.
pub(crate) struct Folder {
    pub(crate) volume: StoredVolume,
    pub(crate) has_files: bool,
    /// A deployment's changes are yet to be kept or undone.
    pub(crate) is_unsettled: bool,
    pub(crate) snapshots: Kept,
}

#[derive(Default)]
struct State {
    by_id: BTreeMap<String, Arc<Folder>>,
    stale: BTreeSet<String>,
    is_listed: bool,
}

impl VolumeIndex {
    pub(crate) fn all(&self) -> Vec<Arc<Folder>> {
        self.state.lock().by_id.values().cloned().collect()
    }

    pub(crate) fn get(&self, id: &str) -> Option<Arc<Folder>> {
        self.state.lock().by_id.get(id).cloned()
    }

    pub(crate) fn note_change(&self, id: &str) {
        self.state.lock().stale.insert(id.to_owned());
        self.wake();
    }

    /// Ends the wait of [`Self::woken`].
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    pub(crate) async fn woken(&self) {
        self.woken.notified().await;
    }

    pub(crate) fn is_stale(&self) -> bool {
        let state = self.state.lock();
        !state.is_listed || !state.stale.is_empty()
    }

    /// Blocks, and must not run twice at once. Returns the folders that it has read. One that can't be read stays stale.
    pub(crate) fn refresh(&self, root: &Path) -> io::Result<Vec<Arc<Folder>>> {
        if !self.state.lock().is_listed {
            let ids = StoredVolume::ids(root)?;
            let mut state = self.state.lock();
            state.stale.extend(ids);
            state.is_listed = true;
        }
        let stale = std::mem::take(&mut self.state.lock().stale);
        let mut read = Vec::new();
        for id in stale {
            let folder = Folder::read(root, &id).map(Arc::new);
            let mut state = self.state.lock();
            match folder {
                Ok(folder) => {
                    state.by_id.insert(id, folder.clone());
                    read.push(folder);
                }
                Err(error) => {
                    state.by_id.remove(&id);
                    state.stale.extend((error.kind() != io::ErrorKind::NotFound).then_some(id));
                }
            }
        }
        Ok(read)
    }
}

impl Folder {
    fn read(root: &Path, id: &str) -> io::Result<Self> {
        let volume = StoredVolume::open(root, id)?;
        Ok(Self {
            has_files: volume.has_folders(),
            is_unsettled: !matches!(volume.pending_undo(), Ok(None)),
            snapshots: volume.kept_snapshots().unwrap_or_default(),
            volume,
        })
    }
}
