//! The user's cache, with installed modules and the hashes of large folders and images. Deleting it loses nothing.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{env, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

const MOST_SLOTS: usize = 64;
const MOST_BYTES: u64 = 5 << 30;
/// Its time is that of the slot's last use.
const LOCK: &str = "lock";
const RECORD: &str = "record.json";

/// A record and a folder, which one command has to itself.
pub(super) enum Slot {
    Kept {
        path: PathBuf,
        _lock: File,
    },
    /// The cache can't be written, or another command has the slot.
    Temporary(TempDir),
}

impl Slot {
    pub(super) fn take(key: &str) -> io::Result<Self> {
        let configured = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|folder| folder.is_absolute());
        let cache = configured.or_else(|| Some(embermesh_host::names::home_dir()?.join(".cache")));
        let path = cache.map(|cache| cache.join("embermesh/deploy").join(&blake3::hash(key.as_bytes()).to_hex()[..32]));
        path.and_then(|path| Self::lock(path).ok()).map_or_else(|| TempDir::new().map(Self::Temporary), Ok)
    }

    /// The caller makes it.
    pub(super) fn folder(&self) -> PathBuf {
        self.path().join("files")
    }

    pub(super) fn record<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path().join(RECORD)).ok()?).ok()
    }

    /// A failure only slows the next command.
    pub(super) fn keep(&self, record: &impl Serialize) {
        let file = self.path().join(RECORD);
        if !file.exists() {
            let _ = self.sweep_others(MOST_BYTES);
        }
        let _ = serde_json::to_vec(record).map(|json| fs::write(file, json));
    }

    /// For a change of the folder, which may be interrupted.
    pub(super) fn drop_record(&self) -> io::Result<()> {
        fs::remove_file(self.path().join(RECORD))
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        let removed = [self.drop_record(), fs::remove_dir_all(self.folder())];
        removed
            .into_iter()
            .filter_map(Result::err)
            .find(|error| error.kind() != io::ErrorKind::NotFound)
            .map_or(Ok(()), Err)
    }

    fn path(&self) -> &Path {
        match self {
            Self::Kept { path, .. } => path,
            Self::Temporary(folder) => folder.path(),
        }
    }

    fn lock(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let lock = File::create(path.join(LOCK))?;
        lock.try_lock()?;
        // A sweep may have removed the slot before the lock was taken.
        if lock.metadata()?.nlink() == 0 {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self::Kept { path, _lock: lock })
    }

    /// Removes the slots that were used longest ago, and those that an interrupted command has left without a record.
    fn sweep_others(&self, most_bytes: u64) -> io::Result<()> {
        let Self::Kept { path: own, .. } = self else { return Ok(()) };
        let all = fs::read_dir(own.with_file_name(""))?.flatten().map(|entry| entry.path());
        let mut others: Vec<_> = all.filter(|path| path != own).collect();
        others.sort_by_cached_key(|path| Reverse(path.join(LOCK).metadata().and_then(|lock| lock.modified()).ok()));
        let (mut slots, mut bytes) = (1, bytes_in(own));
        for path in others {
            let more = bytes_in(&path);
            if slots < MOST_SLOTS && bytes + more <= most_bytes && path.join(RECORD).exists() {
                (slots, bytes) = (slots + 1, bytes + more);
            } else if let Ok(slot) = Self::lock(path) {
                slot.clear()?;
                fs::remove_dir_all(slot.path())?;
            }
        }
        Ok(())
    }
}

fn bytes_in(folder: &Path) -> u64 {
    let sizes = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| match entry.metadata() {
        Ok(about) if about.is_dir() => bytes_in(&entry.path()),
        about => about.map_or(0, |about| about.len()),
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_sweep_keeps_the_slots_that_are_in_use_or_were_used_last() {
        let (cache, names) = (TempDir::new().unwrap(), ["used", "old", "new", "own"]);
        for (second, name) in (0..).zip(names) {
            let path = cache.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::write(path.join(RECORD), "1").unwrap();
            File::create(path.join(LOCK)).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }
        let used = File::open(cache.path().join("used").join(LOCK)).unwrap();
        used.lock().unwrap();
        Slot::lock(cache.path().join("own")).unwrap().sweep_others(2).unwrap();
        assert_eq!(names.map(|name| cache.path().join(name).exists()), [true, false, true, true]);
    }
}
