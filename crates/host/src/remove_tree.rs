//! Removes a folder that an action has filled. The action chooses its depth, links and permissions, and
//! `fs::remove_dir_all` needs a stack frame and a file descriptor for each level.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

/// A missing folder counts as removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    match open(path).and_then(empty).and_then(|()| fs::remove_dir(path)) {
        Err(_) if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) => Ok(()),
        outcome => outcome,
    }
}

fn empty(mut folder: File) -> io::Result<()> {
    let mut subfolders = remove_files(&folder)?;
    let mut parents = Vec::new();
    loop {
        if let Some(name) = subfolders.pop() {
            let child = open(&path_of(&folder).join(&name))?;
            parents.push((folder.metadata()?.ino(), name, subfolders));
            subfolders = remove_files(&child)?;
            folder = child;
        } else if let Some((inode, name, remaining)) = parents.pop() {
            folder = open(&path_of(&folder).join(".."))?;
            if folder.metadata()?.ino() != inode {
                return Err(io::Error::other("a subfolder was moved during the removal"));
            }
            fs::remove_dir(path_of(&folder).join(name))?;
            subfolders = remaining;
        } else {
            return Ok(());
        }
    }
}

/// Returns the names of the subfolders, which stay.
fn remove_files(folder: &File) -> io::Result<Vec<OsString>> {
    // The action may have made the folder read-only. If this fails and matters, the next step fails too.
    fs::set_permissions(path_of(folder), Permissions::from_mode(0o700)).ok();
    let mut subfolders = Vec::new();
    for entry in fs::read_dir(path_of(folder))? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => subfolders.push(entry.file_name()),
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(subfolders)
}

fn open(folder: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    File::options().read(true).custom_flags(flags.bits()).open(folder)
}

fn path_of(folder: &File) -> PathBuf {
    format!("/proc/self/fd/{}", folder.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_deep_tree_is_removed_on_a_small_stack_and_no_link_is_followed() {
        let [tree, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(other.path().join("kept"), "").unwrap();
        let mut folder = open(tree.path()).unwrap();
        for _ in 0..2500 {
            let below = path_of(&folder).join("d");
            fs::create_dir(&below).unwrap();
            folder = open(&below).unwrap();
        }
        std::os::unix::fs::symlink(other.path(), path_of(&folder).join("link")).unwrap();
        drop(folder);
        let path = tree.path().to_owned();
        let removal = std::thread::Builder::new().stack_size(64 << 10).spawn(move || remove_tree(&path));
        removal.unwrap().join().unwrap().unwrap();
        assert!(!tree.path().exists() && other.path().join("kept").exists());
    }
}
