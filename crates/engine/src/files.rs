//! Measures what a container has written, and the disks that take it. All calls block.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use embermesh_core::files::Disk;
use nix::sys::statvfs::{Statvfs, statvfs};

use crate::resident::in_memory;

/// An empty file takes an inode, which can run out too.
const LEAST_FILE_BYTES: u64 = 4096;

/// By the numbers of their devices.
pub type Disks = BTreeMap<u64, Disk>;

#[derive(Debug, Clone, Copy)]
pub struct Footprint {
    pub device: u64,
    pub bytes: u64,
}

pub(crate) fn disks_of<'a>(folders: impl IntoIterator<Item = &'a Path>) -> Disks {
    let disk = |folder| {
        let stat = statvfs(folder).ok()?;
        let total_bytes = stat.blocks() * stat.fragment_size();
        let by_inodes = bytes_per_inode(&stat).map_or(u64::MAX, |each| each.saturating_mul(stat.files_available()));
        let free_bytes = by_inodes.min(stat.blocks_available() * stat.fragment_size());
        (total_bytes > 0).then_some((device_of(folder)?, Disk { total_bytes, free_bytes }))
    };
    folders.into_iter().filter_map(disk).collect()
}

pub(crate) fn device_of(folder: &Path) -> Option<u64> {
    Some(folder.metadata().ok()?.dev())
}

/// The bytes below these folders, and those of the deleted files that the processes keep open.
pub(crate) fn bytes_of(folders: &[PathBuf], pids: &[i32]) -> u64 {
    let mut deleted = HashMap::new();
    let open = pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok()).flatten().flatten();
    for path in open.map(|entry| entry.path()) {
        if let Ok(file) = path.metadata()
            && file.is_file()
            && file.nlink() == 0
            && in_memory(&path).is_none()
        {
            deleted.insert((file.dev(), file.ino()), size(&file));
        }
    }
    folders.iter().map(|top| bytes_below(top)).chain(deleted.into_values()).sum()
}

/// Shared code does not count. It has a link outside the folder, or is older than that if the node has dropped its own link.
fn bytes_below(top: &Path) -> u64 {
    // The clock may have been set back.
    let made = top.metadata().and_then(|top| top.created()).ok().filter(|made| *made <= SystemTime::now());
    let is_older = |file: &Metadata| file.created().ok().zip(made).is_some_and(|(file, folder)| file < folder);
    let mut links_found = HashMap::new();
    let mut bytes = 0;
    let mut inodes = 0;
    let mut folders = vec![top.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().map_while(Result::ok) {
            let Ok(file) = entry.metadata() else { continue };
            folders.extend(file.is_dir().then(|| entry.path()));
            let mut is_last_link =
                || *links_found.entry(file.ino()).and_modify(|found| *found += 1).or_insert(1) == file.nlink();
            if !is_older(&file) && (file.is_dir() || file.nlink() == 1 || is_last_link()) {
                bytes += size(&file);
                inodes += 1;
            }
        }
    }
    // Many small files count as their part of the disk's inodes.
    bytes.max(inodes * statvfs(top).ok().and_then(|disk| bytes_per_inode(&disk)).unwrap_or(0))
}

/// `None` for a file system without a fixed number of inodes.
fn bytes_per_inode(disk: &Statvfs) -> Option<u64> {
    Some((disk.blocks() * disk.fragment_size()).checked_div(disk.files())?.max(LEAST_FILE_BYTES))
}

fn size(file: &Metadata) -> u64 {
    (file.blocks() * 512).max(LEAST_FILE_BYTES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_file_counts_once_and_holes_links_and_shared_code_do_not() {
        let root = tempfile::tempdir().unwrap();
        let at = |name| root.path().join(name);
        fs::create_dir_all(at("own/below")).unwrap();
        for name in ["code", "own/below/file"] {
            fs::write(at(name), vec![1; 1 << 20]).unwrap();
        }
        fs::hard_link(at("code"), at("own/code")).unwrap();
        fs::hard_link(at("own/below/file"), at("own/again")).unwrap();
        symlink(root.path(), at("own/up")).unwrap();
        fs::File::create(at("own/holes")).unwrap().set_len(1 << 30).unwrap();
        assert_eq!(bytes_of(&[at("own")], &[]) >> 20, 1);
    }
}
