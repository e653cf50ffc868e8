//! Keeps a freeze short, however many files a volume has.
//!
//! While the program is frozen, only the *suspects* are looked at: all folders, and the files that have changed last. Any
//! other file that has the same stamp before and after the freeze was the same during it.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::{fs, io};

use bytes::Bytes;

use super::StoredVolume;
use super::beneath::{Handle, at, if_present, named, split};
use super::listing::{Budget, Kind, Listing};
use super::scan::{Scan, Stamp, Writers};

/// Looking at so many takes about a millisecond.
const RECENT_FILES: usize = 256;

/// What a frozen volume had in place of the last scan.
#[derive(Debug, Default)]
pub struct Patch {
    changed: Scan,
    /// The paths that were looked at, and whether each was there.
    seen: HashMap<Bytes, bool>,
    /// The paths in each folder that has changed.
    children: HashMap<Bytes, HashSet<Bytes>>,
}

impl Patch {
    pub fn changed(&self) -> &Listing {
        &self.changed.listing
    }
}

impl Scan {
    pub fn suspects(&self) -> Vec<Bytes> {
        let mut suspects = Vec::new();
        let mut others = Vec::new();
        for (file, stamp) in self.listing.files.values().zip(self.stamps.values()) {
            if Kind::of(file) == Some(Kind::Folder) || !stamp.is_reliable {
                suspects.push(file.path.clone());
            } else {
                others.push((Reverse(stamp.changed_ns), &file.path));
            }
        }
        others.sort_unstable();
        suspects.extend(others.into_iter().take(RECENT_FILES).map(|(_, path)| path.clone()));
        suspects
    }
}

impl StoredVolume {
    /// The program is frozen. Fails with `WouldBlock` if a whole scan is needed, or more would have to be hashed.
    pub fn patch(&self, last: &Scan, mut suspects: Vec<Bytes>, most_bytes: u64) -> io::Result<Patch> {
        self.check_scannable()?;
        let mut patch = Patch::default();
        let mut budget = Budget::default();
        while let Some(path) = suspects.pop() {
            if patch.seen.contains_key(&path) {
                continue;
            }
            let found = if_present(at(&self.path, &path, |place| {
                let found = place.symlink_metadata()?;
                let is_same = last.is_unchanged(&path, &Stamp::of(&found));
                Ok(((!is_same).then(|| self.describe(path.clone(), &found, place)).transpose()?, found))
            }))?;
            let found = found.filter(|(file, _)| file.as_ref().is_none_or(|file| Kind::of(file).is_some()));
            patch.seen.insert(path.clone(), found.is_some());
            let Some((Some(file), found)) = found else { continue };
            if found.is_file() && found.nlink() > 1 {
                // Its other names may be anywhere.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            if found.is_dir() {
                let children = self.children(&path).map_err(named(&path))?;
                let is_new =
                    |(child, inode): &&(Bytes, u64)| last.stamps.get(child).is_none_or(|it| it.inode != *inode);
                suspects.extend(children.iter().filter(is_new).map(|(child, _)| child.clone()));
                patch.children.insert(path.clone(), children.into_iter().map(|(child, _)| child).collect());
            }
            budget.take(&file)?;
            patch.changed.insert(file, Stamp::of(&found));
        }
        self.hash(&mut patch.changed, last, Writers::Frozen { most_bytes }, 0)?;
        Ok(patch)
    }

    /// The files as they were during the freeze. `None` if one that was not looked at has changed since the last scan.
    pub fn patched(&self, last: &Scan, patch: Patch) -> io::Result<Option<Scan>> {
        let Patch { changed: mut scan, seen, children } = patch;
        let now = self.walk(last)?;
        for (file, stamp) in last.listing.files.values().zip(last.stamps.values()) {
            let path = &file.path;
            let parent = split(path).0;
            let has_parent =
                parent.is_empty() || scan.listing.files.get(parent).and_then(Kind::of) == Some(Kind::Folder);
            let is_listed = has_parent && children.get(parent).is_none_or(|children| children.contains(path));
            if !is_listed || seen.get(path) == Some(&false) || scan.stamps.contains_key(path) {
                continue;
            }
            if !seen.contains_key(path) && !now.stamps.get(path).is_some_and(|now| now.is_same(stamp)) {
                return Ok(None);
            }
            scan.insert(file.clone(), *stamp);
        }
        Ok(Some(scan))
    }

    /// With their inodes.
    fn children(&self, path: &[u8]) -> io::Result<Vec<(Bytes, u64)>> {
        let folder = Handle::folder(&self.path, path)?;
        let child = |entry: fs::DirEntry| ([path, b"/", entry.file_name().as_bytes()].concat().into(), entry.ino());
        fs::read_dir(folder.path())?.map(|entry| entry.map(child)).collect()
    }
}
