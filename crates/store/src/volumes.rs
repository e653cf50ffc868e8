//! The volumes on this node's disk. All calls block.
//!
//! ```text
//! ROOT/ID/volume.json   whose it is; written last, so a folder without it is no volume
//! ROOT/ID/title.json    whether this node is its primary, or has a copy
//! ROOT/ID/data          a command's folder, or that of an image's first path; then data2, data3, …
//! ROOT/ID/index         the hashes of the files, valid for one epoch
//! ROOT/ID/copied        the digest of the files that a peer has last confirmed
//! ROOT/ID/journal       committed changes that the folders may still lack
//! ROOT/ID/spool-*       pieces on their way
//! ROOT/ID/snapshots     a file TIME.json for each, and their pieces in `packs`
//! ROOT/ID/version       that of the service which has had the files last
//! ROOT/ID/undo*.json    the snapshot to go back to, unless the revision on trial serves
//! ```

mod attributes;
mod beneath;
mod blobs;
mod journal;
mod listing;
mod packs;
mod parts;
mod patch;
mod scan;
mod snapshots;
mod spool;
mod tar_file;
mod tar_top;
mod tar_writer;
#[cfg(test)]
mod tests;
mod undo;
mod watcher;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use embermesh_core::volume::{Role, Title};
use embermesh_host::data_dir::{
    create_folder_durably, is_full, overwrite, remove_durably, sync_folder_of, write_durably,
};
use embermesh_host::remove_tree::remove_tree;
use embermesh_types::volume::is_id;
use serde::{Deserialize, Serialize};

pub use self::blobs::{Blob, Live};
pub use self::listing::{Hash, Listing, MAX_LISTING_BYTES, PIECE_BYTES, PIECES_PER_BATCH, PieceAt, hash_of};
pub use self::packs::{Packs, names_in};
pub use self::parts::{PartReader, part_of_pieces, parts_of_listing};
pub use self::patch::Patch;
pub use self::scan::{Scan, Writers};
pub use self::snapshots::{Kept, Room, Snapshot, Snapshots, Spare, is_disk_full, usable_bytes};
pub use self::spool::Spool;
pub use self::tar_writer::TarWriter;
pub use self::undo::UndoOutcome;
pub use self::watcher::Watcher;

const MARKER: &str = "volume.json";
const TITLE: &str = "title.json";
const COPIED: &str = "copied";
const SECTOR_BYTES: usize = 512;
/// An empty file takes an inode, so it counts as one block.
const LEAST_FILE_BYTES: u64 = 4096;

/// Whose a volume is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    pub namespace: String,
    pub service: String,
    pub paths: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct StoredVolume {
    pub id: String,
    pub marker: Marker,
    /// As of the moment when it was opened.
    pub title: Title,
    path: PathBuf,
}

impl StoredVolume {
    pub fn create(root: &Path, id: String, marker: Marker, title: Title) -> io::Result<Self> {
        if !is_id(&id) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut volume = Self { path: root.join(&id), id, marker, title: title.clone() };
        if volume.marker_file().try_exists()? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if volume.folders().any(|folder| fs::read_dir(folder).is_ok_and(|mut files| files.next().is_some())) {
            return Err(io::Error::other(format!(
                "{} has files, but no {MARKER}: move it away",
                volume.path.display()
            )));
        }
        create_folder_durably(root, 0o700)?;
        create_folder_durably(&volume.path, 0o700)?;
        volume.make_folders()?;
        volume.set_title(title)?;
        write_durably(&volume.marker_file(), &serde_json::to_vec(&volume.marker)?)?;
        Ok(volume)
    }

    /// Another namespace's volume looks like none.
    pub fn open_in(root: &Path, namespace: &str, id: &str) -> io::Result<Self> {
        let volume = Self::open(root, id)?;
        if volume.marker.namespace == namespace { Ok(volume) } else { Err(nix::errno::Errno::ENOENT.into()) }
    }

    pub fn open(root: &Path, id: &str) -> io::Result<Self> {
        if !is_id(id) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let path = root.canonicalize()?.join(id);
        let marker = serde_json::from_reader(io::BufReader::new(File::open(path.join(MARKER))?))?;
        let title = fs::read(path.join(TITLE)).map_err(|error| io::Error::other(format!("{TITLE}: {error}")))?;
        Ok(Self { id: id.to_owned(), marker, title: serde_json::from_slice(&title)?, path })
    }

    /// Those that the folders in `root` are named by.
    pub fn ids(root: &Path) -> io::Result<Vec<String>> {
        Ok(names_in(root)?.into_iter().filter(|name| is_id(name)).collect())
    }

    /// With an error for each that can not be read.
    pub fn all(root: &Path) -> io::Result<Vec<io::Result<Self>>> {
        Ok(Self::among(root, &Self::ids(root)?))
    }

    /// The same for those of the `ids` that exist.
    pub fn among(root: &Path, ids: &[String]) -> Vec<io::Result<Self>> {
        let open = |id: &String| match Self::open(root, id) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => Some(Err(io::Error::other(format!("{}: {error}", root.join(id).display())))),
            Ok(volume) => Some(Ok(volume)),
        };
        ids.iter().filter_map(open).collect()
    }

    pub fn set_title(&mut self, title: Title) -> io::Result<()> {
        if self.title.role == Role::Primary && title.role != Role::Primary {
            self.note_left_behind();
        }
        let path = self.path.join(TITLE);
        let json = format!("{:SECTOR_BYTES$}", serde_json::to_string(&title)?);
        match write_durably(&path, json.as_bytes()) {
            // A volume has to be able to leave a full disk.
            Err(error) if is_full(&error) && json.len() == SECTOR_BYTES && path.exists() => {
                overwrite(&path, json.as_bytes())?
            }
            written => written?,
        }
        self.title = title;
        Ok(())
    }

    /// After a crash or a failed write, a title may be visible and yet not durable.
    pub fn sync_title(&self) -> io::Result<()> {
        File::open(self.path.join(TITLE))?.sync_all()?;
        sync_folder_of(&self.path.join(TITLE))
    }

    /// If this fails or is lost, a later [`Self::has_only_copied_files`] only says no.
    pub fn note_copied(&self, digest: &[u8]) {
        fs::write(self.path.join(COPIED), digest).ok();
    }

    /// Whether a peer has confirmed a copy of exactly these files. It hashes them all, and no program may have them.
    pub fn has_only_copied_files(&self) -> bool {
        let Ok(copied) = fs::read(self.path.join(COPIED)) else { return false };
        self.scan(&Scan::default(), Writers::Gone).is_ok_and(|scan| scan.listing.digest() == copied)
    }

    pub fn sync_files(&self) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(&self.path)?)?)
    }

    pub fn rename(self, id: &str) -> io::Result<()> {
        fs::rename(&self.path, self.path.with_file_name(id))?;
        sync_folder_of(&self.path)
    }

    /// Whether a command's container has it, which may be one of an earlier epoch.
    pub fn is_locked(&self) -> io::Result<bool> {
        match File::open(self.marker_file())?.try_lock() {
            Ok(()) => Ok(false),
            Err(fs::TryLockError::WouldBlock) => Ok(true),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// It is never replaced, so it also serves as a lock.
    pub fn marker_file(&self) -> PathBuf {
        self.path.join(MARKER)
    }

    /// In the order of the marker's paths.
    pub fn folders(&self) -> impl Iterator<Item = PathBuf> {
        self.folder_names().map(|name| self.path.join(name))
    }

    /// Whether none of its folders is lost. It reads none of them.
    pub fn has_folders(&self) -> bool {
        self.folders().all(|folder| folder.symlink_metadata().is_ok_and(|found| found.is_dir()))
    }

    /// Whether it is known to have no files. A lost folder has none.
    pub fn is_empty(&self) -> bool {
        self.folders().all(|folder| match fs::read_dir(folder) {
            Ok(mut files) => files.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        })
    }

    /// Only for a volume whose title lets no service start on it.
    pub fn make_folders(&self) -> io::Result<()> {
        self.folders().try_for_each(|folder| create_folder_durably(&folder, 0o755))
    }

    /// A command's files belong to whichever user runs it on this host.
    fn keeps_owners(&self) -> bool {
        !self.marker.paths.is_empty()
    }

    fn folder_names(&self) -> impl Iterator<Item = String> + use<> {
        folder_names(self.marker.paths.len())
    }

    /// Follows no link, and leaves out what this user can't read.
    pub fn used_mb(&self) -> u64 {
        let mut bytes = 0;
        let mut folders = Vec::from_iter(self.folders());
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().map_while(Result::ok) {
                let Ok(file) = entry.metadata() else { continue };
                let names = if file.is_dir() { 1 } else { file.nlink().max(1) };
                bytes += (file.blocks() * 512).max(LEAST_FILE_BYTES) / names;
                folders.extend(file.is_dir().then(|| entry.path()));
            }
        }
        bytes.div_ceil(1 << 20)
    }

    /// A deletion that fails half way leaves a volume that is still listed, and on which no service starts.
    pub fn delete(self) -> io::Result<()> {
        for folder in self.folders() {
            let doomed = folder.with_extension("deleted");
            if folder.symlink_metadata().is_ok() {
                fs::rename(&folder, &doomed)?;
            }
            remove_tree(&doomed)?;
        }
        remove_durably(&self.marker_file())?;
        remove_tree(&self.path)
    }
}

fn folder_names(paths: usize) -> impl Iterator<Item = String> {
    ["data".to_owned()].into_iter().chain((2..=paths).map(|nth| format!("data{nth}")))
}
