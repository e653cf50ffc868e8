//! One unpacked folder, `KEY`, and its note, `KEY.json`.
//!
//! The note is written only after the folder has reached the disk, and leaves the disk before the folder changes. So a
//! folder with a note is whole, also after a power cut.
//!
//! ```text
//! absent ──make──► unsaved ──save──► saved
//!    ▲              │   ▲──────add─────┤
//!    └────remove────┴──────────────────┘
//! ```

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use embermesh_host::remove_tree::remove_tree;
use nix::unistd::geteuid;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::ArchiveError;
use super::tree::Size;

/// Raise it if the same code would be unpacked differently.
const FORMAT: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Key(u128);

#[derive(Debug)]
pub(super) struct Part {
    pub(super) key: Key,
    pub(super) folder: PathBuf,
    /// Of a head: a container's compiled files were collected since the agent started.
    pub(super) is_compiled: AtomicBool,
    used_ms: AtomicU64,
    /// Locked while the folder is read or changed.
    state: RwLock<State>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) size: Size,
    pub(super) head: Option<Head>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Head {
    /// Of the zip or the bundle.
    pub(super) hash: String,
    /// Relative to the part's folder. That of a bundle may lie deeper.
    pub(super) top: PathBuf,
    pub(super) layers: Vec<Key>,
}

#[derive(Debug)]
struct State {
    note: Option<Note>,
    is_saved: bool,
    changes: u64,
}

impl Key {
    /// The modes of files depend on the agent's user.
    pub(super) fn of<'a>(namespace: &str, words: impl IntoIterator<Item = &'a str>) -> Self {
        let (mut hasher, mut key) = (blake3::Hasher::new(), [0; 16]);
        hasher.update(format!("{FORMAT} {} {namespace}", geteuid()).as_bytes());
        for word in words {
            hasher.update(&[0]).update(word.as_bytes());
        }
        hasher.finalize_xof().fill(&mut key);
        Self(u128::from_be_bytes(key))
    }
}

impl Part {
    pub(super) fn new(root: &Path, key: Key, saved: Option<Note>) -> Arc<Self> {
        let state = RwLock::new(State { is_saved: saved.is_some(), note: saved, changes: 0 });
        let folder = root.join(format!("{:x}", key.0));
        Arc::new(Self { key, folder, is_compiled: false.into(), used_ms: 0.into(), state })
    }

    /// Also those without a note, which are then removed or made anew.
    pub(super) fn all_in(root: &Path) -> HashMap<Key, Arc<Self>> {
        let mut parts = HashMap::new();
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            let path = entry.path().with_extension("json");
            let Some(key) = path.file_stem().and_then(|key| u128::from_str_radix(key.to_str()?, 16).ok()) else {
                continue;
            };
            parts.entry(Key(key)).or_insert_with(|| {
                let part = Self::new(root, Key(key), serde_json::from_slice(&fs::read(&path).unwrap_or_default()).ok());
                part.used_at(path.metadata().and_then(|note| note.modified()).unwrap_or(UNIX_EPOCH));
                part
            });
        }
        parts
    }

    pub(super) fn note_use(&self) {
        self.used_at(SystemTime::now());
    }

    pub(super) fn used_ms(&self) -> u64 {
        self.used_ms.load(Ordering::Relaxed)
    }

    /// Does not wait: `None` also while the part is being changed.
    pub(super) fn peek<T>(&self, look: impl FnOnce(&Note) -> T) -> Option<T> {
        self.state.try_read()?.note.as_ref().map(look)
    }

    /// False while it is being made.
    pub(super) fn is_absent(&self) -> bool {
        self.state.try_read().is_some_and(|state| state.note.is_none())
    }

    /// Has `unpack` fill the folder, unless that has been done.
    pub(super) fn make(&self, unpack: impl FnOnce(&Path) -> Result<Note, ArchiveError>) -> Result<Size, ArchiveError> {
        if let Some(size) = self.peek(|note| note.size) {
            return Ok(size);
        }
        let mut state = self.state.write();
        if let Some(note) = &state.note {
            return Ok(note.size);
        }
        self.clear(&mut state)?;
        fs::create_dir_all(&self.folder)?;
        let note = unpack(&self.folder).inspect_err(|_| drop(remove_tree(&self.folder)))?;
        Ok(state.note.insert(note).size)
    }

    /// Keeps the folder as it is during `read`. Removes it if that finds it changed.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Note) -> Result<T, ArchiveError>) -> Result<T, ArchiveError> {
        let state = self.state.read();
        let (outcome, changes) = (read(state.note.as_ref().ok_or(ArchiveError::Changed)?), state.changes);
        drop(state);
        if matches!(outcome, Err(ArchiveError::Changed)) {
            let mut state = self.state.write();
            if state.changes == changes {
                self.clear(&mut state)?;
            }
        }
        outcome
    }

    /// Has `add` put so many bytes more into the folder.
    pub(super) fn add(&self, bytes: u64, add: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.write();
        state.note.as_mut().ok_or(io::ErrorKind::NotFound)?.size.bytes += bytes;
        self.unsave(&mut state)?;
        add()
    }

    /// The count of its changes, if some are not saved.
    pub(super) fn unsaved(&self) -> Option<u64> {
        self.state.try_read().filter(|state| state.note.is_some() && !state.is_saved).map(|state| state.changes)
    }

    /// The caller has flushed the disk since it saw that count of changes.
    pub(super) fn save(&self, changes: u64) -> io::Result<()> {
        let mut state = self.state.write();
        if let Some(note) = state.note.as_ref().filter(|_| state.changes == changes) {
            fs::write(self.folder.with_extension("json"), serde_json::to_vec(note)?)?;
            state.is_saved = true;
        }
        Ok(())
    }

    /// Whether anybody refers to it beside the table and the caller.
    pub(super) fn is_in_use(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 2
    }

    /// Returns false if it is in use. Containers keep their links.
    pub(super) fn remove(self: &Arc<Self>) -> io::Result<bool> {
        match self.state.try_write() {
            Some(mut state) if !self.is_in_use() => self.clear(&mut state).map(|()| true),
            _ => Ok(false),
        }
    }

    fn clear(&self, state: &mut State) -> io::Result<()> {
        state.note = None;
        self.is_compiled.store(false, Ordering::Relaxed);
        self.unsave(state)?;
        remove_tree(&self.folder)
    }

    fn unsave(&self, state: &mut State) -> io::Result<()> {
        (state.is_saved, state.changes) = (false, state.changes + 1);
        match fs::remove_file(self.folder.with_extension("json")) {
            Ok(()) => File::open(self.folder.parent().unwrap_or(&self.folder))?.sync_all(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn used_at(&self, time: SystemTime) {
        self.used_ms.store(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64, Ordering::Relaxed);
    }
}
