//! Unpacks code once for each node and namespace, and keeps what its first container compiles.
//!
//! An archive consists of `part`s. A zip is one. A bundle has one for each layer, which its revisions share, and a *head*
//! that lists them. No container sees these folders. Each gets a `tree` of its own before its code runs, which works for a
//! stem cell too, whose mounts are fixed. `upkeep` makes parts durable and removes them.

mod code_folder;
mod compiled;
mod part;
mod tree;
mod upkeep;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use embermesh_types::action::Kind;
use embermesh_types::bundle::Layer;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

pub use self::code_folder::{CodeFolder, Unpacked};
use self::part::{Head, Key, Note, Part};
use self::tree::Sharing;
use crate::bundle::{Bundle, Reader};
use crate::folder::has_room;

/// Beside the containers' folders.
pub(crate) const FOLDER: &str = ".archives";
pub(crate) const CODE: &str = "action";
/// Node.js's compile cache. Python writes beside its sources.
const COMPILED: &str = ".compiled";
/// On a disk with less room, each container unpacks its own zip.
const ROOM_FOR_ZIPS_BYTES: u64 = 1 << 30;
/// Of a bundle. A folder counts once in each layer that uses it.
const MOST_ENTRIES: u64 = 1_000_000;
/// How long the disk may make no progress.
const STALLED: Duration = Duration::from_secs(120);

/// The formats of archives, which the containers' proxy knows. All calls block.
pub trait Unpack: std::fmt::Debug + Send + Sync {
    /// Unpacks a zip or a tar into a new folder. Returns the action's top folder.
    fn archive(&self, action: &Packed, code: File, folder: &Path) -> Result<PathBuf, String>;

    /// Unpacks a layer of that size into a new folder.
    fn layer(&self, layer: &mut dyn Read, bytes: u64, folder: &Path) -> Result<(), ArchiveError>;

    /// Finds the action's top folder in an unpacked bundle.
    fn top(&self, action: &Packed, folder: &Path) -> Result<PathBuf, String>;
}

/// A node's unpacked code.
#[derive(Debug)]
pub struct Archives {
    root: PathBuf,
    unpack: &'static dyn Unpack,
    /// A part to which there is another reference is in use, and stays.
    parts: Mutex<HashMap<Key, Arc<Part>>>,
    /// Rises while the disk makes progress. A start may be waiting for the work of another.
    steps: AtomicU64,
    is_untidy: AtomicBool,
}

/// An action's zip or bundle, and what decides how it is unpacked.
#[derive(Debug, Clone)]
pub struct Packed {
    pub namespace: String,
    pub hash: String,
    pub kind: Kind,
    pub main: String,
}

/// Unpacked code, which stays on the disk while this value lives.
#[derive(Debug)]
pub struct Archive {
    archives: Arc<Archives>,
    action: Packed,
    /// The head, and then the layers.
    parts: Vec<Arc<Part>>,
    sharing: Sharing,
}

/// It continues the words "the code".
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// No node could unpack it.
    #[error("can't be unpacked: {0}")]
    Invalid(String),
    #[error("needs {} MB more to be unpacked in {}: make room on that disk", bytes.div_ceil(1 << 20), folder.display())]
    NoRoom { bytes: u64, folder: PathBuf },
    /// The next start unpacks it anew.
    #[error("was changed after it was unpacked")]
    Changed,
    /// A thread may still work in the container's folder.
    #[error("can't be unpacked: the disk has made no progress for {STALLED:?}")]
    Stalled,
    #[error("can't be unpacked: {0}; check the disk of the data folder")]
    Disk(#[from] io::Error),
}

impl Archives {
    /// Takes over what earlier incarnations have saved. `None` if native modules could not be loaded from that disk.
    pub(crate) fn beside(containers: &Path, unpack: Option<&'static dyn Unpack>) -> Option<Arc<Self>> {
        let unpack =
            unpack.filter(|_| statvfs(containers).is_ok_and(|disk| !disk.flags().contains(FsFlags::ST_NOEXEC)))?;
        let root = containers.join(FOLDER);
        let parts = Mutex::new(Part::all_in(&root));
        Some(Arc::new(Self { root, unpack, parts, steps: 0.into(), is_untidy: true.into() }))
    }

    /// `code` is awaited only if the node has not unpacked it yet.
    pub async fn zip(
        self: &Arc<Self>,
        action: &Packed,
        code: impl Future<Output = Option<File>>,
    ) -> Result<Arc<Archive>, ArchiveError> {
        let archive = self.archive(action, &[], Sharing::Modules);
        let code = match archive.parts[0].peek(|_| ()) {
            Some(()) => None,
            None => Some(code.await.ok_or(io::Error::from(io::ErrorKind::NotFound))?),
        };
        self.on_disk(move || archive.unpack_zip(code).map(|()| archive)).await
    }

    /// Unpacks the layers that the namespace lacks. Dropping the future does not stop that.
    pub async fn bundle(
        self: &Arc<Self>,
        action: &Packed,
        bundle: Arc<dyn Bundle>,
    ) -> Result<Arc<Archive>, ArchiveError> {
        let (own, action) = (self.clone(), action.clone());
        let unpack = move || {
            let archive = own.archive(&action, &bundle.manifest().layers, Sharing::All);
            archive.unpack_bundle(&bundle).map(|()| archive)
        };
        self.on_disk(unpack).await
    }

    fn archive(self: &Arc<Self>, action: &Packed, layers: &[Layer], sharing: Sharing) -> Arc<Archive> {
        // Kind and file decide which folder is the top.
        let main_file = action.main.rsplit_once('.').unwrap_or_default().0;
        let form = if sharing == Sharing::All { "bundle" } else { "zip" };
        let head = Key::of(&action.namespace, [form, &action.hash, action.kind.as_str(), main_file]);
        let layers = layers.iter().map(|layer| Key::of(&action.namespace, layer.0.iter().map(|piece| &*piece.hash)));
        let part = |key| self.parts.lock().entry(key).or_insert_with(|| Part::new(&self.root, key, None)).clone();
        let parts = Vec::from_iter([head].into_iter().chain(layers).map(part));
        parts.iter().for_each(|part| part.note_use());
        Arc::new(Archive { archives: self.clone(), action: action.clone(), parts, sharing })
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let mut work = spawn_blocking(work);
        loop {
            let steps = self.steps.load(Ordering::Relaxed);
            match timeout(STALLED, &mut work).await {
                Ok(done) => return done.map_err(io::Error::from)?,
                Err(_) if self.steps.load(Ordering::Relaxed) == steps => return Err(ArchiveError::Stalled),
                Err(_) => {}
            }
        }
    }

    fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// A folder on their disk that always exists.
    fn disk(&self) -> &Path {
        self.root.parent().unwrap_or(&self.root)
    }
}

impl Archive {
    fn unpack_zip(&self, code: Option<File>) -> Result<(), ArchiveError> {
        let Self { archives, action, parts, .. } = self;
        if !has_room(archives.disk(), ROOM_FOR_ZIPS_BYTES + parts[0].peek(|note| note.size.bytes).unwrap_or(0)) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        self.make_head(|folder| {
            archives.unpack.archive(action, code.ok_or(ArchiveError::Changed)?, folder).map_err(ArchiveError::Invalid)
        })
    }

    fn unpack_bundle(&self, bundle: &Arc<dyn Bundle>) -> Result<(), ArchiveError> {
        let layers = || self.parts[1..].iter().zip(&bundle.manifest().layers);
        let lacking = layers().filter(|(part, _)| part.is_absent());
        self.archives.make_room(lacking.map(|(_, layer)| bytes_of(layer)).sum())?;
        self.make_head(|folder| Ok(fs::create_dir(folder).map(|()| folder.to_owned())?))?;
        let mut entries = 0;
        for (part, layer) in layers() {
            entries += part.make(|folder| self.unpack_layer(bundle, layer, folder))?.entries;
            if entries > MOST_ENTRIES {
                return Err(ArchiveError::Invalid(format!(
                    "it has more than {MOST_ENTRIES} entries: leave out what the action doesn't need"
                )));
            }
        }
        Ok(())
    }

    /// `unpack` makes the folder of the code, and returns its top.
    fn make_head(&self, unpack: impl FnOnce(&Path) -> Result<PathBuf, ArchiveError>) -> Result<(), ArchiveError> {
        let made = self.parts[0].make(|folder| {
            fs::create_dir(folder.join(COMPILED))?;
            let top = unpack(&folder.join(CODE))?;
            let head = Head {
                hash: self.action.hash.clone(),
                top: top.strip_prefix(folder).map_err(io::Error::other)?.to_owned(),
                layers: self.parts[1..].iter().map(|part| part.key).collect(),
            };
            Ok(Note { size: tree::seal(folder, &top, self.sharing)?, head: Some(head) })
        });
        made.map(drop)
    }

    fn unpack_layer(&self, bundle: &Arc<dyn Bundle>, layer: &Layer, folder: &Path) -> Result<Note, ArchiveError> {
        // Small files take more room than their bytes, and others write to this disk too.
        self.archives.make_room(bytes_of(layer))?;
        let mut pieces = Watched { pieces: Reader::new(bundle.clone(), layer.0.clone()), archives: &self.archives };
        self.archives.unpack.layer(&mut pieces, bytes_of(layer), &folder.join(CODE))?;
        Ok(Note { size: tree::seal(folder, folder, self.sharing)?, head: None })
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        self.parts.clear();
        self.archives.is_untidy.store(true, Ordering::Release);
    }
}

/// Reports progress within a large file.
struct Watched<'a> {
    pieces: Reader,
    archives: &'a Archives,
}

impl Read for Watched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archives.step();
        self.pieces.read(buffer)
    }
}

fn bytes_of(layer: &Layer) -> u64 {
    layer.0.iter().map(|piece| piece.bytes).sum()
}
