//! Files that only their owner can read, and that appear whole or not at all.

use std::io::{self, Write as _};
use std::path::{self, Path, PathBuf};

use tempfile::NamedTempFile;

pub(crate) struct SecretFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl SecretFile {
    /// Fails if the folder can't be written.
    pub(crate) fn prepare(path: &Path) -> io::Result<Self> {
        let path = path::absolute(path)?;
        if path.metadata().is_ok_and(|existing| !existing.is_file()) {
            return Err(io::Error::other("it is not a regular file"));
        }
        Ok(Self { temporary: NamedTempFile::new_in(path.parent().unwrap_or(&path))?, path })
    }

    pub(crate) fn write(mut self, content: &[u8]) -> io::Result<()> {
        self.temporary.write_all(content)?;
        self.temporary.as_file().sync_all()?;
        self.temporary.persist(self.path)?;
        Ok(())
    }
}
