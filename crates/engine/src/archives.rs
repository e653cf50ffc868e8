//! Unpacks each archive once a node, and keeps what its first container compiles.
//!
//! No container sees these folders. Each gets a `tree` of its own before its code runs, which works for a stem cell too,
//! whose mounts are fixed. If anything fails here, the container gets the packed archive instead.

mod tree;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fs, io};

use embermesh_host::remove_tree::remove_tree;
use embermesh_types::action::Kind;
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::Serialize;

use tokio::task::spawn_blocking;

use crate::folder::has_room;

/// Of all archives together. Those used longest ago go first.
const MOST_BYTES: u64 = 2 << 30;
/// How long a shutdown waits for the disk. The next start removes the rest.
const REMOVAL: Duration = Duration::from_secs(10);
/// On a disk with less room, no archive is kept.
const LEAST_FREE_BYTES: u64 = 1 << 30;
const CODE: &str = "action";
/// Node.js's compile cache. Python writes beside its sources.
const COMPILED: &str = ".compiled";

/// Unpacks the code of an action with this kind and `main` into a new folder. Returns the action's top folder.
pub type Unpack = fn(Kind, &str, fs::File, &Path) -> Result<PathBuf, String>;

#[derive(Debug)]
pub(crate) struct Archives {
    root: PathBuf,
    unpack: Unpack,
    /// With the moment of each one's last use.
    kept: Mutex<HashMap<Key, (u64, Arc<Slot>)>>,
    /// Orders uses, and names folders.
    clock: AtomicU64,
}

#[derive(Debug, Default)]
struct Slot {
    archive: OnceLock<Archive>,
    /// Held by the thread that unpacks, which may outlive the start that it began for.
    unpacking: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    namespace: String,
    hash: String,
    /// These two decide which folder is the top.
    kind: &'static str,
    main_file: Option<String>,
}

#[derive(Debug)]
struct Archive {
    folder: PathBuf,
    /// Relative to `folder`.
    top: PathBuf,
    bytes: AtomicU64,
    is_compiled: AtomicBool,
}

/// An action's archive, and what decides how it is unpacked.
#[derive(Debug, Clone)]
pub struct Packed {
    pub namespace: String,
    pub hash: String,
    pub kind: Kind,
    pub main: String,
}

/// A container's folder for code.
#[derive(Debug, Clone)]
pub struct CodeFolder {
    archives: Arc<Archives>,
    on_host: PathBuf,
    inside: PathBuf,
}

/// Where a container finds its archive, as `/init` tells it.
#[derive(Debug, Serialize)]
pub struct Unpacked {
    home: PathBuf,
    source: PathBuf,
    compile_cache: PathBuf,
}

impl Archives {
    /// `None` if native modules could not be loaded from that disk.
    pub(crate) fn beside(containers: &Path, unpack: Option<Unpack>) -> Option<Arc<Self>> {
        let unpack =
            unpack.filter(|_| statvfs(containers).is_ok_and(|disk| !disk.flags().contains(FsFlags::ST_NOEXEC)))?;
        Some(Arc::new(Self { root: containers.join(".archives"), unpack, kept: Mutex::default(), clock: 0.into() }))
    }

    pub(crate) fn folder(self: &Arc<Self>, on_host: PathBuf, inside: PathBuf) -> Option<CodeFolder> {
        on_host.starts_with(self.root.parent()?).then(|| CodeFolder { archives: self.clone(), on_host, inside })
    }

    /// For the engine's shutdown.
    pub(crate) async fn remove(&self) {
        let root = self.root.clone();
        tokio::time::timeout(REMOVAL, spawn_blocking(move || remove_tree(&root))).await.ok();
    }

    fn slot(&self, key: Key) -> Arc<Slot> {
        let mut kept = self.kept();
        let (used, slot) = kept.entry(key).or_default();
        *used = self.clock.fetch_add(1, Ordering::Relaxed);
        slot.clone()
    }

    fn unpack(&self, action: &Packed, code: fs::File) -> io::Result<Archive> {
        self.check_room(0)?;
        let folder = self.root.join(self.clock.fetch_add(1, Ordering::Relaxed).to_string());
        let mut archive = Archive { folder, top: PathBuf::new(), bytes: 0.into(), is_compiled: false.into() };
        fs::create_dir_all(archive.folder.join(COMPILED))?;
        let top =
            (self.unpack)(action.kind, &action.main, code, &archive.folder.join(CODE)).map_err(io::Error::other)?;
        archive.top = top.strip_prefix(&archive.folder).map_err(io::Error::other)?.to_owned();
        let bytes = tree::seal(&archive.folder, &top)?;
        archive.bytes = bytes.into();
        self.shrink_to(MOST_BYTES.saturating_sub(bytes));
        Ok(archive)
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if !self.root.parent().is_some_and(|disk| has_room(disk, LEAST_FREE_BYTES + bytes)) {
            self.shrink_to(0);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn shrink_to(&self, most_bytes: u64) {
        let (mut kept, mut bytes) = (self.kept(), 0);
        let mut sizes = Vec::from_iter(
            kept.values().filter_map(|(used, slot)| Some((*used, slot.archive.get()?.bytes.load(Ordering::Relaxed)))),
        );
        sizes.sort_unstable();
        let last_to_go = sizes.into_iter().rev().find(|(_, more)| {
            bytes += more;
            bytes > most_bytes
        });
        let gone = Vec::from_iter(kept.extract_if(|_, (used, _)| last_to_go.is_some_and(|(last, _)| *used <= last)));
        // Their folders are removed outside the lock.
        drop(kept);
        drop(gone);
    }

    fn kept(&self) -> MutexGuard<'_, HashMap<Key, (u64, Arc<Slot>)>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CodeFolder {
    /// Puts the action's archive here. `code` is awaited only if the node has not unpacked it yet.
    pub async fn fill(&self, action: &Packed, code: impl Future<Output = Option<fs::File>>) -> io::Result<Unpacked> {
        let (own, action, slot) = (self.clone(), action.clone(), self.archives.slot(Key::of(action)));
        let unpacking = slot.unpacking.clone().lock_owned().await;
        let code = if slot.archive.get().is_none() { code.await } else { None };
        let fill = move || {
            let archive = match code {
                Some(code) => own.archives.unpack(&action, code).map(|archive| slot.archive.get_or_init(|| archive)),
                None => slot.archive.get().ok_or(io::ErrorKind::NotFound.into()),
            };
            drop(unpacking);
            archive.and_then(|archive| own.copy(archive)).inspect_err(|_| {
                let _dropped_outside_the_lock = own.archives.kept().remove(&Key::of(&action));
                remove_tree(&own.on_host.join(CODE)).ok();
            })
        };
        spawn_blocking(fill).await?
    }

    fn copy(&self, Archive { folder, top, bytes, .. }: &Archive) -> io::Result<Unpacked> {
        self.archives.check_room(bytes.load(Ordering::Relaxed))?;
        tree::copy(folder, &self.on_host, &folder.join(top))?;
        Ok(Unpacked {
            home: self.inside.clone(),
            source: self.inside.join(top),
            compile_cache: self.inside.join(COMPILED),
        })
    }

    /// Keeps what the archive's first container has compiled while it loaded. It must not have had a call yet, so that
    /// nothing of a caller's reaches another container.
    pub async fn keep_compiled(self, action: &Packed) -> io::Result<()> {
        let slot = self.archives.kept().get(&Key::of(action)).map(|(_, slot)| slot.clone());
        let keep = move || {
            let archive = slot.as_deref().and_then(|slot| slot.archive.get());
            let Some(archive) = archive.filter(|archive| !archive.is_compiled.swap(true, Ordering::Relaxed)) else {
                return Ok(());
            };
            tree::collect(&self.on_host, &archive.folder, &archive.bytes)
        };
        spawn_blocking(keep).await?
    }
}

impl Key {
    fn of(action: &Packed) -> Self {
        let main_file = action.main.rsplit_once('.').map(|(file, _)| file.to_owned());
        Self { namespace: action.namespace.clone(), hash: action.hash.clone(), kind: action.kind.as_str(), main_file }
    }
}

impl Drop for Archive {
    /// Containers keep their links. The agent's next start removes what can't be removed now.
    fn drop(&mut self) {
        remove_tree(&self.folder).ok();
    }
}
