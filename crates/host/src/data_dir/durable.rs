//! Atomic, durable file writes. A power loss never leaves a partial file under the final name.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Writes a file that is on disk when this returns.
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = DurableFile::create(path)?;
    file.write_all(content)?;
    file.commit()
}

/// Like `write_durably`, but needs no room on the disk if the file has that content already.
pub fn write_if_changed(path: &Path, content: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|present| present == content) { Ok(()) } else { write_durably(path, content) }
}

/// Creates a folder and its missing parents. Their names are on disk when this returns: without that, a power cut
/// could take them away with all the durable files in them.
pub fn create_folder_durably(path: &Path, mode: u32) -> io::Result<()> {
    let missing = Vec::from_iter(path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()));
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
    missing.into_iter().try_for_each(|created| match sync_folder_of(created) {
        // A parent may be writable without being readable.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    })
}

/// Removes a file that no power cut brings back.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path).and_then(|()| sync_folder_of(path))
}

/// Makes the creation, renaming or removal of that path durable.
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    File::open(folder(path))?.sync_all()
}

/// Whether a write failed for want of room.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Writes over the start of a file, which takes no new block. Only a write within one sector is atomic.
pub fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// A file that has a temporary name until it is committed. Dropping it earlier deletes it.
#[derive(Debug)]
pub struct DurableFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
}

impl DurableFile {
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::with_mode(path, 0o666)
    }

    pub fn with_mode(path: &Path, mode: u32) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = path.file_name().ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        // Unique, as two threads may write the same file at once.
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let temporary = folder(path).join(format!("{}.{}-{number}.tmp", name.to_string_lossy(), std::process::id()));
        let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        Ok(Self { file, temporary, path: path.to_owned() })
    }

    /// Syncs the file and renames it to its final name.
    pub fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        sync_folder_of(&self.path)
    }
}

impl Write for DurableFile {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        self.file.write(content)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for DurableFile {
    fn drop(&mut self) {
        // After a commit the temporary file no longer exists.
        let _ = fs::remove_file(&self.temporary);
    }
}

fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
