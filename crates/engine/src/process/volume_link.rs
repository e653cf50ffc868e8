//! Gives a command its volume at the same path on every node. Programs such as Gitea store that path, and would go back to it.
//!
//! A confined container has a mount there. Any other sees the host's files, and so gets a link.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;

use nix::unistd::geteuid;

use crate::service::VolumeSpec;

/// It leads to the parent, so that programs such as `find` and `rm` meet a real folder.
const LINK: &str = "volume";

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
        Self::make(volume).map_err(|error| format!("cannot make the link {}: {error}", path_of(volume).display()))
    }

    fn make(volume: &VolumeSpec) -> io::Result<Self> {
        let folder = folder_of(volume);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        if !folder.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw()) {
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
            fs::remove_file(self.folder.join(LINK)).and_then(|()| fs::remove_dir(&self.folder)).ok();
        }
    }
}

/// Any user may write there on any host.
fn folder_of(volume: &VolumeSpec) -> PathBuf {
    format!("/var/tmp/embermesh-volume-{}", volume.id).into()
}
