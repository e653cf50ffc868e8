//! Opens paths beneath a volume. Its program may put a link in the place of any part at any time, so none is followed.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

/// A file of any type that is not opened yet, since opening a device or a pipe has effects.
pub(super) struct Handle(pub(super) File);

impl Handle {
    pub(super) fn find(root: &Path, path: &[u8]) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        names.try_fold(Self(File::open(root)?), |folder, name| {
            Ok(Self(openat(&folder.0, name, flags, Mode::empty())?.into()))
        })
    }

    pub(super) fn folder(root: &Path, path: &[u8]) -> io::Result<Self> {
        let found = Self::find(root, path)?;
        if found.0.metadata()?.is_dir() { Ok(found) } else { Err(io::ErrorKind::NotADirectory.into()) }
    }

    pub(super) fn open_file(root: &Path, path: &[u8]) -> io::Result<File> {
        let found = Self::find(root, path)?;
        if found.0.metadata()?.is_file() { File::open(found.path()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Valid while the handle lives.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Calls `work` with another path for the same file, in which only the last part can be a link.
pub(super) fn at<T>(root: &Path, path: &[u8], work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let (parent, name) = split(path);
    let done = Handle::folder(root, parent).and_then(|folder| work(&folder.path().join(OsStr::from_bytes(name))));
    done.map_err(named(path))
}

/// The parent, which is empty for one of the volume's own folders, and the name.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter().rposition(|byte| *byte == b'/').map_or((&[], path), |slash| (&path[..slash], &path[slash + 1..]))
}

/// `None` if the file has gone.
pub(super) fn if_present<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        outcome => outcome.map(Some),
    }
}

pub(super) fn named(path: &[u8]) -> impl Fn(io::Error) -> io::Error {
    |error| {
        io::Error::new(
            error.kind(),
            format!("{:.200}: {error}", String::from_utf8_lossy(path).escape_debug().to_string()),
        )
    }
}
