//! Exclusive lock files that say who holds them.
//!
//! An `flock` belongs to the open file, so the kernel releases it when its process exits for any reason.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::ops::DerefMut;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// Maximum attempts to lock. The previous holder may remove the file between our open and our lock.
const MAX_TRIES: u32 = 20;
/// How much of another process's lock file is shown.
const MAX_HOLDER_BYTES: u64 = 4096;

/// A held lock.
#[derive(Debug)]
pub struct LockFile {
    path: PathBuf,
    remove_on_drop: bool,
    _file: Flock<File>,
}

#[derive(Debug)]
pub(super) enum LockError {
    /// `holder` describes the holding process, such as `pid 12`.
    Held {
        holder: String,
    },
    Io {
        path: PathBuf,
        source: io::Error,
    },
}

impl LockFile {
    /// Takes the lock, or reports its holder without waiting. `text` describes this process to others.
    pub(super) fn take(path: &Path, text: &str) -> Result<Self, LockError> {
        let failed = |source: io::Error| LockError::Io { path: path.to_owned(), source };
        for _ in 0..MAX_TRIES {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(path)
                .map_err(failed)?;
            let mut file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(file) => file,
                Err((file, Errno::EWOULDBLOCK)) => return Err(LockError::Held { holder: read_holder(file) }),
                Err((_, errno)) => return Err(failed(errno.into())),
            };
            if !still_at(path, &file).map_err(failed)? {
                continue;
            }
            write_holder(file.deref_mut(), text).map_err(failed)?;
            return Ok(Self { path: path.to_owned(), remove_on_drop: false, _file: file });
        }
        Err(failed(io::Error::other("the lock file keeps being replaced")))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        if self.remove_on_drop {
            // Remove the file while it is still locked. A process that already opened it notices and retries.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// What a holder writes into its lock: its pid, and the data folder it runs on.
pub(super) fn holder_text(folder: Option<&Path>) -> String {
    let pid = std::process::id();
    match folder {
        Some(folder) => format!("pid {pid}, data folder {}\n", folder.display()),
        None => format!("pid {pid}\n"),
    }
}

/// Where host-wide locks may live, best first: agents of one user agree on the first they can write.
pub(crate) fn runtime_dirs() -> Vec<PathBuf> {
    let user = nix::unistd::geteuid();
    vec![PathBuf::from("/run/embermesh"), std::env::temp_dir().join(format!("embermesh-{user}"))]
}

/// The lock for (this host, cluster, node id).
pub(super) fn take_for_host(
    runtime_dirs: &[PathBuf],
    node_id: &str,
    cluster: &str,
    folder: &Path,
) -> Result<LockFile, LockError> {
    let mut key = blake3::Hasher::new();
    key.update(cluster.as_bytes()).update(&[0]).update(node_id.as_bytes());
    let name = format!("agent-{}", &key.finalize().to_hex()[..32]);
    take_on_host(runtime_dirs, &name, &holder_text(Some(folder)))
}

/// Takes a host-wide lock, whose file is removed when it is released.
pub(super) fn take_on_host(runtime_dirs: &[PathBuf], name: &str, text: &str) -> Result<LockFile, LockError> {
    let mut failure = None;
    for dir in runtime_dirs {
        let taken = own_folder(dir)
            .map_err(|source| LockError::Io { path: dir.clone(), source })
            .and_then(|()| LockFile::take(&dir.join(format!("{name}.lock")), text));
        match taken {
            Ok(mut lock) => {
                lock.remove_on_drop = true;
                return Ok(lock);
            }
            Err(held @ LockError::Held { .. }) => return Err(held),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| LockError::Io {
        path: PathBuf::new(),
        source: io::Error::new(io::ErrorKind::NotFound, "no folder for run-time files"),
    }))
}

/// Creates the folder if it is missing, and checks its owner.
pub(crate) fn own_folder(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    check_owner(dir)
}

/// A folder in a public place (`/tmp`) must be this user's alone. Otherwise others could plant files in it.
pub(crate) fn check_owner(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    if fs::metadata(parent)?.mode() & 0o002 == 0 {
        return Ok(());
    }
    let found = fs::symlink_metadata(dir)?;
    let is_own = found.is_dir() && found.uid() == nix::unistd::geteuid().as_raw() && found.mode() & 0o022 == 0;
    if is_own {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "the folder is not private to this user"))
    }
}

fn still_at(path: &Path, file: &File) -> io::Result<bool> {
    let ours = file.metadata()?;
    match fs::metadata(path) {
        Ok(there) => Ok((ours.dev(), ours.ino()) == (there.dev(), there.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn write_holder(file: &mut File, text: &str) -> io::Result<()> {
    // Emptying the file first would give its block away.
    file.rewind()?;
    match file.write_all(text.as_bytes()) {
        Ok(()) => file.set_len(text.len() as u64),
        // The lock holds without its text.
        Err(error) if super::is_full(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

fn read_holder(file: File) -> String {
    let mut text = String::new();
    // The file is empty until the holder has written its description.
    match file.take(MAX_HOLDER_BYTES).read_to_string(&mut text) {
        Ok(_) if !text.trim().is_empty() => text.trim().escape_debug().to_string(),
        _ => "another process".to_owned(),
    }
}
