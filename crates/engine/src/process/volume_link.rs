//! Gives a command its volume at the same path on every node. Programs such as Gitea store that path, and would go back to it.
//!
//! A confined container has a mount there. Any other sees the host's files, and so gets a link.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use nix::unistd::geteuid;

use crate::service::VolumeSpec;

/// It leads to the parent, so that programs such as `find` and `rm` meet a real folder.
const LINK: &str = "volume";
/// Any user may write there on any host.
const PARENT: &str = "/var/tmp";
const PREFIX: &str = "embermesh-volume-";
/// In a volume's folder. Its container holds a lock on it.
const MARKER: &str = "volume.json";
/// Another agent of the host may remove the folder just then.
const TRIES: usize = 3;
const RETRY_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct VolumeLink {
    folder: PathBuf,
    /// While it is held, neither systemd-tmpfiles nor the end of an earlier container removes the folder.
    lock: File,
}

/// `$EMBERMESH_VOLUME`.
pub(crate) fn path_of(volume: &VolumeSpec) -> PathBuf {
    folder_of(volume).join(LINK).join(volume.folders.first().and_then(|folder| folder.file_name()).unwrap_or_default())
}

impl VolumeLink {
    pub(super) fn new(volume: &VolumeSpec) -> Result<Self, String> {
        let mut made = Self::make(volume);
        for _ in 1..TRIES {
            made = made.or_else(|_| {
                sleep(RETRY_AFTER);
                Self::make(volume)
            });
        }
        made.map_err(|error| format!("cannot make the link {}: {error}", path_of(volume).display()))
    }

    fn make(volume: &VolumeSpec) -> io::Result<Self> {
        let folder = folder_of(volume);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        if !is_own(&folder) {
            return Err(io::Error::other("its folder belongs to another user: remove that"));
        }
        let lock = File::open(&folder)?;
        lock.try_lock_shared()?;
        fs::remove_file(folder.join(LINK)).ok();
        symlink(
            volume.folders.first().and_then(|folder| folder.parent()).ok_or(io::ErrorKind::NotFound)?,
            folder.join(LINK),
        )?;
        Ok(Self { folder, lock })
    }
}

impl Drop for VolumeLink {
    fn drop(&mut self) {
        if self.lock.try_lock().is_ok() {
            remove(&self.folder);
        }
    }
}

/// Removes this user's links that neither an agent nor a container has. A container that ends without its agent leaves one.
pub(super) fn remove_unused() {
    let entries = fs::read_dir(PARENT).into_iter().flatten().map_while(Result::ok);
    for folder in entries.filter(|it| it.file_name().to_string_lossy().starts_with(PREFIX)).map(|it| it.path()) {
        let Some(lock) = is_own(&folder).then(|| File::open(&folder).ok()).flatten() else { continue };
        let is_unused = || match File::open(folder.join(LINK).join(MARKER)) {
            Ok(marker) => marker.try_lock().is_ok(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if lock.try_lock().is_ok() && is_unused() {
            remove(&folder);
        }
    }
}

fn remove(folder: &Path) {
    fs::remove_file(folder.join(LINK)).and_then(|()| fs::remove_dir(folder)).ok();
}

fn is_own(folder: &Path) -> bool {
    folder.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw())
}

fn folder_of(volume: &VolumeSpec) -> PathBuf {
    Path::new(PARENT).join(format!("{PREFIX}{}", volume.id))
}
