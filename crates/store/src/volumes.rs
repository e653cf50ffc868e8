//! The volumes on this node's disk. All calls block.
//!
//! ```text
//! ROOT/ID/volume.json   whose it is; written last, so a folder without it is no volume
//! ROOT/ID/data          a command's folder, or that of an image's first path; then data2, data3, …
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use embermesh_host::data_dir::{create_folder_durably, remove_durably, write_durably};
use embermesh_host::remove_tree::remove_tree;
use embermesh_types::volume::is_id;
use serde::{Deserialize, Serialize};

const MARKER: &str = "volume.json";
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
    path: PathBuf,
}

impl StoredVolume {
    pub fn create(root: &Path, id: String, marker: Marker) -> io::Result<Self> {
        let volume = Self { path: root.join(&id), id, marker };
        create_folder_durably(root, 0o700)?;
        create_folder_durably(&volume.path, 0o700)?;
        volume.folders().try_for_each(|folder| create_folder_durably(&folder, 0o755))?;
        write_durably(&volume.marker_file(), &serde_json::to_vec(&volume.marker)?)?;
        Ok(volume)
    }

    pub fn open(root: &Path, id: &str) -> io::Result<Self> {
        if !is_id(id) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let path = root.canonicalize()?.join(id);
        let marker = serde_json::from_reader(io::BufReader::new(File::open(path.join(MARKER))?))?;
        Ok(Self { id: id.to_owned(), marker, path })
    }

    /// Fails at a marker that can not be read, since an empty volume might otherwise take its place.
    pub fn all(root: &Path) -> io::Result<Vec<Self>> {
        let entries = match fs::read_dir(root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let open = |entry: &fs::DirEntry| match Self::open(root, entry.file_name().to_str()?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => Some(Err(io::Error::other(format!("{}: {error}", entry.path().join(MARKER).display())))),
            Ok(volume) => Some(Ok(volume)),
        };
        entries.iter().filter_map(open).collect()
    }

    /// It is never replaced, so it also serves as a lock.
    pub fn marker_file(&self) -> PathBuf {
        self.path.join(MARKER)
    }

    /// In the order of the marker's paths.
    pub fn folders(&self) -> impl Iterator<Item = PathBuf> {
        let further = (2..=self.marker.paths.len()).map(|nth| format!("data{nth}"));
        ["data".to_owned()].into_iter().chain(further).map(|name| self.path.join(name))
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_link_out_of_a_volume_is_neither_counted_nor_deleted_with_it() {
        let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(outside.path().join("large"), vec![1; 3 << 20]).unwrap();
        let marker = Marker { namespace: "guest".to_owned(), service: "web".to_owned(), paths: Vec::new() };
        let volume = StoredVolume::create(root.path(), "0".repeat(32), marker).unwrap();
        std::os::unix::fs::symlink(outside.path(), volume.folders().next().unwrap().join("link")).unwrap();
        assert_eq!(volume.used_mb(), 1);
        volume.delete().unwrap();
        assert!(outside.path().join("large").exists() && StoredVolume::all(root.path()).unwrap().is_empty());
    }
}
