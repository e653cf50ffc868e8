//! Unpacks an action's zip or tar.gz archive: within bounds, and never outside its folder.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use flate2::read::MultiGzDecoder;
use tar::EntryType;
use zip::ZipArchive;

use crate::contract::{MAX_ARCHIVE_ENTRIES, MAX_UNPACKED_BYTES};

const MAX_LINK_BYTES: u64 = 4096;

/// The formats in which an action of several files may come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFormat {
    Zip,
    TarGz,
}

impl ArchiveFormat {
    /// The format of code that begins with these bytes, if it is an archive.
    pub fn of(code: &[u8]) -> Option<Self> {
        match code {
            [b'P', b'K', 3, 4, ..] => Some(Self::Zip),
            [0x1f, 0x8b, ..] => Some(Self::TarGz),
            _ => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("its entry `{}` leads out of its folder: pack it with relative paths", .0.escape_debug())]
    Escapes(String),
    #[error("it unpacks to more than {} MB: leave out what the action doesn't need", MAX_UNPACKED_BYTES >> 20)]
    TooLarge,
    #[error("it has more than {MAX_ARCHIVE_ENTRIES} entries: leave out what the action doesn't need")]
    TooManyEntries,
    #[error("{0}: pack it again, with the usual compression (deflate) and no password")]
    Zip(#[from] zip::result::ZipError),
    #[error("{0}: check that the archive is whole, and that the container has room for it")]
    Io(#[from] io::Error),
}

/// Unpacks the archive into `root`, which must not exist.
pub fn unpack(format: ArchiveFormat, archive: impl Read + Seek, root: &Path) -> Result<(), UnpackError> {
    Unpacker::new(root).unpack(format, archive)
}

struct Unpacker<'a> {
    root: &'a Path,
    bytes_left: u64,
    entries_left: usize,
    /// Symbolic links as (target, path). They are made last, so that nothing is written through one.
    links: Vec<(PathBuf, PathBuf)>,
}

impl<'a> Unpacker<'a> {
    fn new(root: &'a Path) -> Self {
        Self { root, bytes_left: MAX_UNPACKED_BYTES, entries_left: MAX_ARCHIVE_ENTRIES, links: Vec::new() }
    }

    fn unpack(mut self, format: ArchiveFormat, archive: impl Read + Seek) -> Result<(), UnpackError> {
        fs::create_dir(self.root)?;
        match format {
            ArchiveFormat::Zip => self.zip(archive)?,
            ArchiveFormat::TarGz => self.tar(MultiGzDecoder::new(archive))?,
        }
        Ok(self.links.iter().try_for_each(|(target, path)| symlink(target, path))?)
    }

    fn zip(&mut self, archive: impl Read + Seek) -> Result<(), UnpackError> {
        let mut archive = ZipArchive::new(archive)?;
        if archive.decompressed_size().is_some_and(|bytes| bytes > self.bytes_left.into()) {
            return Err(UnpackError::TooLarge);
        }
        for index in 0..archive.len() {
            let entry = archive.by_index(index)?;
            // Tools on Unix write UTF-8 without saying so, and some on Windows write backslashes.
            let name = String::from_utf8_lossy(entry.name_raw()).replace('\\', "/");
            let path = self.prepare(name.as_ref())?;
            if name.ends_with('/') {
                fs::create_dir_all(path)?;
            } else if entry.is_symlink() {
                self.links.push((io::read_to_string(entry.take(MAX_LINK_BYTES))?.into(), path));
            } else {
                self.write(&path, entry.unix_mode().unwrap_or(0), entry)?;
            }
        }
        Ok(())
    }

    fn tar(&mut self, archive: impl Read) -> Result<(), UnpackError> {
        // Headers and skipped entries are bounded too.
        for entry in tar::Archive::new(archive.take(2 * MAX_UNPACKED_BYTES)).entries()? {
            let entry = entry?;
            let path = self.prepare(&entry.path()?)?;
            let target = entry.link_name()?.unwrap_or_default().into_owned();
            match entry.header().entry_type() {
                EntryType::Directory => fs::create_dir_all(path)?,
                EntryType::Symlink => self.links.push((target, path)),
                EntryType::Link => fs::hard_link(self.inside(&target)?, path)?,
                EntryType::Regular | EntryType::GNUSparse => self.write(&path, entry.header().mode()?, entry)?,
                // Devices, pipes and comments are no part of an action.
                _ => {}
            }
        }
        Ok(())
    }

    /// Counts an entry, makes the folders above it, and returns its path.
    fn prepare(&mut self, name: &Path) -> Result<PathBuf, UnpackError> {
        let path = self.inside(name)?;
        let new_folders = path.ancestors().skip(1).take_while(|folder| !folder.exists()).count();
        self.entries_left = self.entries_left.checked_sub(1 + new_folders).ok_or(UnpackError::TooManyEntries)?;
        if new_folders > 0 {
            fs::create_dir_all(path.parent().unwrap_or(self.root))?;
        }
        Ok(path)
    }

    fn inside(&self, name: &Path) -> Result<PathBuf, UnpackError> {
        if name.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Ok(self.root.join(name));
        }
        Err(UnpackError::Escapes(name.to_string_lossy().chars().take(200).collect()))
    }

    /// Counts the bytes actually written, since an archive may lie about sizes. Keeps only the mode's execute bits.
    fn write(&mut self, path: &Path, mode: u32, content: impl Read) -> Result<(), UnpackError> {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o644 | (mode & 0o111)).open(path)?;
        let written = io::copy(&mut content.take(self.bytes_left + 1), &mut file)?;
        self.bytes_left = self.bytes_left.checked_sub(written).ok_or(UnpackError::TooLarge)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Cursor, Write};
    use std::os::unix::fs::PermissionsExt;

    use flate2::write::GzEncoder;
    use zip::write::{SimpleFileOptions, ZipWriter};

    use super::*;

    /// The entries in both formats. Content that begins with `->` makes a link.
    fn archives(entries: &[(&str, &str)]) -> [(ArchiveFormat, Cursor<Vec<u8>>); 2] {
        let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::fast()));
        let options = SimpleFileOptions::default().unix_permissions(0o755);
        for (name, content) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_mode(0o4755);
            header.set_size(content.len() as u64);
            if let Some(target) = content.strip_prefix("->") {
                zip.add_symlink(name, target, options).unwrap();
                header.set_entry_type(EntryType::Symlink);
                header.set_link_name(target).unwrap();
            } else {
                zip.start_file(name, options).unwrap();
                zip.write_all(content.as_bytes()).unwrap();
            }
            header.set_cksum();
            tar.append(&header, content.as_bytes()).unwrap();
        }
        let packed = [zip.finish().unwrap().into_inner(), tar.into_inner().unwrap().finish().unwrap()];
        packed.map(|bytes| (ArchiveFormat::of(&bytes).unwrap(), Cursor::new(bytes)))
    }

    #[test]
    fn files_links_and_the_right_to_execute_are_unpacked() {
        for (format, archive) in archives(&[("bin/tool", "->../lib/ü"), ("./lib/ü", "text")]) {
            let folder = tempfile::tempdir().unwrap();
            unpack(format, archive, &folder.path().join("action")).unwrap();
            let tool = folder.path().join("action/bin/tool");
            assert_eq!(fs::read_to_string(&tool).unwrap(), "text");
            assert_eq!(fs::metadata(&tool).unwrap().permissions().mode() & 0o7700, 0o700);
        }
    }

    #[test]
    fn nothing_is_written_outside_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let (root, outside) = (folder.path().join("action"), folder.path().join("outside"));
        for entries in [
            &[("../outside", "x")][..],
            &[(outside.to_str().unwrap(), "x")],
            &[("up", "->.."), ("up/outside", "x")],
            &[("up", "->.."), ("up/outside", "->action")],
        ] {
            for (format, archive) in archives(entries) {
                assert!(unpack(format, archive, &root).is_err() && !outside.exists(), "{format:?}: {entries:?}");
                fs::remove_dir_all(&root).unwrap();
            }
        }
    }

    #[test]
    fn bytes_and_entries_are_bounded_with_implied_folders_counted() {
        for (bytes_left, entries_left, words) in [(7, 3, "unpacks to more than"), (8, 2, "entries")] {
            for (format, archive) in archives(&[("a", "1234"), ("b/c", "5678")]) {
                let folder = tempfile::tempdir().unwrap();
                let root = folder.path().join("action");
                let error =
                    Unpacker { bytes_left, entries_left, ..Unpacker::new(&root) }.unpack(format, archive).unwrap_err();
                assert!(error.to_string().contains(words), "{format:?}: {error}");
            }
        }
    }
}
