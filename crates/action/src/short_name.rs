//! Names for files in deep folders: a socket's address has room for 107 bytes, and a path may have 4,096.

use std::fs::{self, File};
use std::io;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

const MAX_ADDRESS_BYTES: usize = 107;

/// Returns `path`, or a shorter alias if `path` plus `more` bytes does not fit into a socket address. The alias is
/// valid for this process and its children until this process exits.
pub(crate) fn short_name(path: &Path, more: usize) -> io::Result<PathBuf> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path.to_owned()) };
    if path.as_os_str().len() + more <= MAX_ADDRESS_BYTES {
        return Ok(path.to_owned());
    }
    let flags = (OFlag::O_PATH | OFlag::O_DIRECTORY).bits();
    // The descriptor is never closed, because the alias resolves through it.
    let folder = File::options().read(true).custom_flags(flags).open(folder)?.into_raw_fd();
    // The pid in `/proc` may differ from the pid in this namespace.
    let process = fs::read_link("/proc/self")?;
    Ok(Path::new("/proc").join(process).join("fd").join(folder.to_string()).join(name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_socket_may_be_in_a_folder_however_deep_and_only_then_has_another_name() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("d".repeat(200)).join("socket");
        fs::create_dir(path.parent().unwrap()).unwrap();
        assert!(UnixListener::bind(&path).is_err());
        let short = short_name(&path, 40).unwrap();
        let _listener = UnixListener::bind(&short).unwrap();
        assert!(path.exists() && UnixStream::connect(&short).is_ok());
        assert_eq!(short_name(Path::new("/run/socket"), 40).unwrap(), Path::new("/run/socket"));
    }
}
