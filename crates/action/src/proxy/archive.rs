//! Unpacks an action's zip or tar archive: within bounds, and never outside its folder. Listing an archive takes the same
//! steps without the disk, so it finds what would fail in a container.

use std::cell::Cell;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use tar::EntryType;
use zip::ZipArchive;

use super::contents::{Contents, Entry};
use super::names::{self, shown};
use crate::contract::{MAX_ARCHIVE_ENTRIES, MAX_UNPACKED_BYTES};

const MAX_PATH_BYTES: usize = 4096;
const MAX_NAME_BYTES: usize = 255;
/// Names are kept in memory, so an entry counts once more for each so many bytes of them.
const ENTRY_BYTES: usize = 512;
/// The most that a tar archive may have between two files. Long names and extended attributes are read into memory.
const MAX_HEADER_BYTES: u64 = 16 << 20;
const MAX_PACKAGE_JSON_BYTES: u64 = 1 << 20;
const MAX_LARGE_BYTES: u64 = 16 << 30;
const MAX_LARGE_ENTRIES: usize = 1_000_000;
/// An agent unpacks the layers of bundles in its own memory, so their bounds are lower.
const MAX_LAYER_ENTRIES: usize = 20_000;
const MAX_LAYER_HEADER_BYTES: u64 = 1 << 20;
/// How a `._NAME` begins, in which macOS packs a file's attributes.
const APPLE_DOUBLE: &[u8] = b"\0\x05\x16\x07";

/// The formats in which an action of several files may come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFormat {
    Zip,
    Tar,
    TarGz,
}

impl ArchiveFormat {
    /// The format of code that begins with these bytes, if it is an archive.
    pub fn of(code: &[u8]) -> Option<Self> {
        match (code, code.get(257..265)) {
            ([b'P', b'K', 3, 4, ..], _) => Some(Self::Zip),
            ([0x1f, 0x8b, ..], _) => Some(Self::TarGz),
            (_, Some(magic)) if magic.starts_with(b"ustar") && magic.contains(&0) => Some(Self::Tar),
            _ => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("its entry `{0}` leads out of its folder: pack it with relative paths")]
    Escapes(String),
    #[error("its entry `{0}` is both a folder and a file or link: pack it anew")]
    Conflict(String),
    #[error("its entry `{0}` is a hard link to no file before it: pack it anew")]
    Dangling(String),
    #[error("its entry `{0}` has a name that Linux refuses: use at most {MAX_NAME_BYTES} bytes")]
    BadName(String),
    #[error(
        "the name of its entry `{0}` is in an unknown code page: pack it with names in UTF-8, as `python -m zipfile -c` does"
    )]
    CodePage(String),
    #[error("it unpacks to more than {} MB: leave out what the action doesn't need", MAX_UNPACKED_BYTES >> 20)]
    TooLarge,
    #[error("it has more than {MAX_ARCHIVE_ENTRIES} entries: leave out what the action doesn't need")]
    TooManyEntries,
    #[error(
        "one of its layers has a sparse or cut file, or more than {MAX_LAYER_ENTRIES} entries: deploy it as a folder"
    )]
    BadLayer,
    #[error("it unpacks to more than {} GB or {MAX_LARGE_ENTRIES} entries: leave out what the action doesn't need", MAX_LARGE_BYTES >> 30)]
    BeyondBundle,
    #[error("{0}: pack it again, with the usual compression (deflate) and no password")]
    Zip(#[from] zip::result::ZipError),
    #[error("{}: give a whole tar archive, or a whole zip with the usual compression (deflate)", shown(.0.to_string()))]
    Read(#[from] io::Error),
    #[error("{0}: check that the archive is whole, and that the container has room for it")]
    Write(io::Error),
}

/// Unpacks the archive into `root`, which must not exist.
pub fn unpack(format: ArchiveFormat, archive: impl Read + Seek, root: &Path) -> Result<Contents, UnpackError> {
    unpack_within(MAX_UNPACKED_BYTES, MAX_ARCHIVE_ENTRIES, format, archive, root)
}

/// The same for an archive that is to become a bundle.
pub fn unpack_large(format: ArchiveFormat, archive: impl Read + Seek, root: &Path) -> Result<Contents, UnpackError> {
    unpack_within(MAX_LARGE_BYTES, MAX_LARGE_ENTRIES, format, archive, root).map_err(|error| match error {
        UnpackError::TooLarge | UnpackError::TooManyEntries => UnpackError::BeyondBundle,
        other => other,
    })
}

fn unpack_within(
    bytes_left: u64,
    entries_left: usize,
    format: ArchiveFormat,
    archive: impl Read + Seek,
    root: &Path,
) -> Result<Contents, UnpackError> {
    fs::create_dir(root).map_err(UnpackError::Write)?;
    let unpacker = Unpacker { bytes_left, entries_left, ..Unpacker::new(Some(root)) };
    let contents = unpacker.read(format, archive).map_err(|error| match error {
        UnpackError::Read(error) => UnpackError::Write(error),
        other => other,
    })?;
    make_links(&contents, root).map_err(UnpackError::Write)?;
    Ok(contents)
}

/// Unpacks one layer of a bundle into `root`, which must not exist. Its files may be no larger than its own `bytes`.
pub fn unpack_layer(layer: &mut dyn Read, bytes: u64, root: &Path) -> Result<(), UnpackError> {
    fs::create_dir(root).map_err(UnpackError::Write)?;
    let mut unpacker = Unpacker { bytes_left: bytes, entries_left: MAX_LAYER_ENTRIES, ..Unpacker::new(Some(root)) };
    match unpacker.tar(layer, MAX_LAYER_HEADER_BYTES).and_then(|()| Ok(make_links(&unpacker.contents, root)?)) {
        Err(UnpackError::TooLarge | UnpackError::TooManyEntries) => Err(UnpackError::BadLayer),
        Err(UnpackError::Read(error))
            if error.raw_os_error().is_some() && error.kind() != io::ErrorKind::InvalidFilename =>
        {
            Err(UnpackError::Write(error))
        }
        other => other,
    }
}

/// Reads a new archive to its end. Also refuses what `unpack` only tolerates for the sake of stored actions.
pub fn list(format: ArchiveFormat, archive: &[u8]) -> Result<Contents, UnpackError> {
    Unpacker::new(None).read(format, io::Cursor::new(archive))
}

struct Unpacker<'a> {
    /// `None` only lists.
    root: Option<&'a Path>,
    bytes_left: u64,
    entries_left: usize,
    contents: Contents,
}

impl<'a> Unpacker<'a> {
    fn new(root: Option<&'a Path>) -> Self {
        let contents = Contents { entries: [(PathBuf::new(), Entry::Folder)].into() };
        Self { root, bytes_left: MAX_UNPACKED_BYTES, entries_left: MAX_ARCHIVE_ENTRIES, contents }
    }

    fn read(mut self, format: ArchiveFormat, mut archive: impl Read + Seek) -> Result<Contents, UnpackError> {
        match format {
            ArchiveFormat::Zip => self.zip(archive)?,
            ArchiveFormat::Tar => self.tar(&mut archive, MAX_HEADER_BYTES)?,
            ArchiveFormat::TarGz => self.tar_gz(archive)?,
        }
        Ok(self.contents)
    }

    fn zip(&mut self, archive: impl Read + Seek) -> Result<(), UnpackError> {
        let mut archive = ZipArchive::new(archive)?;
        if archive.decompressed_size().is_some_and(|bytes| bytes > self.bytes_left.into()) {
            return Err(UnpackError::TooLarge);
        }
        for index in 0..archive.len() {
            let mut entry = archive.by_index(index)?;
            // A name is UTF-8 if it can be, and else in code page 437. Some tools on Windows write backslashes.
            let name = entry.name()?.replace('\\', "/");
            if self.root.is_none() && str::from_utf8(entry.name_raw()).is_err() && !names::is_western(&name) {
                return Err(UnpackError::CodePage(shown(name)));
            }
            let mode = entry.unix_mode().unwrap_or(0);
            if name.ends_with('/') || (mode & 0o170_000 == 0o040_000 && entry.size() == 0) {
                // Dropbox calls the top folder `/`.
                self.add(name.trim_end_matches('/').as_ref(), Entry::Folder)?;
            } else if entry.is_symlink() {
                let target = io::read_to_string(entry.take(MAX_PATH_BYTES as u64))?;
                self.add(name.as_ref(), Entry::Link(target.into()))?;
            } else {
                self.add_file(name.as_ref(), mode, &mut entry)?;
            }
        }
        Ok(())
    }

    fn tar(&mut self, archive: &mut dyn Read, header_bytes: u64) -> Result<(), UnpackError> {
        let ration = Cell::new(header_bytes);
        // The sum of headers and skipped entries is bounded too.
        let mut archive =
            tar::Archive::new(Rationed(archive.take(2 * self.bytes_left.max(MAX_UNPACKED_BYTES)), &ration));
        for entry in archive.entries()? {
            let mut entry = entry?;
            let (name, target) = (entry.path()?.into_owned(), entry.link_name()?.unwrap_or_default().into_owned());
            ration.set(u64::MAX);
            match entry.header().entry_type() {
                _ if entry.size() > self.bytes_left => return Err(UnpackError::TooLarge),
                EntryType::Directory => drop(self.add(&name, Entry::Folder)?),
                EntryType::Symlink => drop(self.add(&name, Entry::Link(target))?),
                EntryType::Link => self.add_hard_link(&name, &target)?,
                EntryType::Regular | EntryType::GNUSparse => {
                    self.add_file(&name, entry.header().mode()?, &mut entry)?
                }
                // Devices, pipes and comments are no part of an action.
                _ => self.count(0)?,
            }
            ration.set(header_bytes);
        }
        Ok(())
    }

    fn tar_gz(&mut self, archive: impl Read) -> Result<(), UnpackError> {
        let mut gzip = MultiGzDecoder::new(archive);
        self.tar(&mut gzip, MAX_HEADER_BYTES)?;
        // The checksum follows the last entry. Padding may follow that, which fails as a further header and is no damage.
        match io::copy(&mut gzip.by_ref().take(MAX_HEADER_BYTES), &mut io::sink()) {
            Err(error)
                if self.root.is_none() && error.kind() == io::ErrorKind::InvalidInput && gzip.header().is_some() =>
            {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }

    /// Counts the bytes actually read, since an archive may lie about sizes. Keeps only the mode's execute bits.
    fn add_file(&mut self, name: &Path, mode: u32, content: &mut dyn Read) -> Result<(), UnpackError> {
        let is_package = self.root.is_none() && name.ends_with("package.json");
        let mut head = Vec::new();
        content.take(if is_package { MAX_PACKAGE_JSON_BYTES } else { 4 }).read_to_end(&mut head)?;
        let is_apples = name.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"._"));
        let path = match is_apples && head == APPLE_DOUBLE {
            true => self.count(0).map(|()| None)?,
            false => self.add(name, if is_package { Entry::package(&head) } else { Entry::File })?,
        };
        // Archives from Windows have no modes.
        let is_program = head.starts_with(b"#!") || head.starts_with(b"\x7fELF");
        let mode = if is_program { 0o755 } else { 0o644 | (mode & 0o111) };
        let mut file: Box<dyn Write> = match path {
            Some(path) => Box::new(OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?),
            None => Box::new(io::sink()),
        };
        let written = io::copy(&mut head.as_slice().chain(content).take(self.bytes_left + 1), &mut file)?;
        self.bytes_left = self.bytes_left.checked_sub(written).ok_or(UnpackError::TooLarge)?;
        Ok(())
    }

    fn add_hard_link(&mut self, name: &Path, target: &Path) -> Result<(), UnpackError> {
        let target = relative(target)?;
        // That is how tar packs a file that its command line names twice.
        if relative(name)? == target {
            return self.count(0);
        }
        let entry = self.contents.entries.get(&target).filter(|entry| **entry != Entry::Folder).cloned();
        let entry = entry.ok_or_else(|| UnpackError::Dangling(shown(name)))?;
        match (entry.is_file(), self.add(name, entry)?, self.root) {
            (true, Some(path), Some(root)) => Ok(fs::hard_link(root.join(target), path)?),
            _ => Ok(()),
        }
    }

    /// Records an entry and makes its folders. Returns where to write it, if anywhere. It replaces an earlier entry of
    /// its name, as after `tar -r`.
    fn add(&mut self, name: &Path, entry: Entry) -> Result<Option<PathBuf>, UnpackError> {
        self.count(name.as_os_str().len() + entry.target().map_or(0, |target| target.as_os_str().len()))?;
        let name = relative(name)?;
        if name.starts_with("__MACOSX") {
            return Ok(None);
        }
        for folder in name.ancestors().skip(1) {
            match self.contents.entries.insert(folder.to_owned(), Entry::Folder) {
                None => self.count(folder.as_os_str().len())?,
                Some(Entry::Folder) => break,
                Some(_) => return Err(UnpackError::Conflict(shown(folder))),
            }
        }
        let is_folder = entry == Entry::Folder;
        let before = self.contents.entries.insert(name.clone(), entry);
        if before.as_ref().is_some_and(|before| (*before == Entry::Folder) != is_folder) {
            return Err(UnpackError::Conflict(shown(name)));
        }
        let Some(path) = self.root.map(|root| root.join(name)) else { return Ok(None) };
        fs::create_dir_all(path.parent().filter(|_| !is_folder).unwrap_or(&path))?;
        if before.is_some_and(|before| before.is_file()) {
            fs::remove_file(&path)?;
        }
        Ok(Some(path))
    }

    fn count(&mut self, name_bytes: usize) -> Result<(), UnpackError> {
        let left = self.entries_left.checked_sub(1 + name_bytes / ENTRY_BYTES);
        self.entries_left = left.ok_or(UnpackError::TooManyEntries)?;
        Ok(())
    }
}

/// Links are made last, so that nothing is written through one.
fn make_links(contents: &Contents, root: &Path) -> io::Result<()> {
    for (name, entry) in &contents.entries {
        if let Entry::Link(target) = entry {
            symlink(target, root.join(name))?;
        }
    }
    Ok(())
}

fn relative(name: &Path) -> Result<PathBuf, UnpackError> {
    let bytes = name.as_os_str().as_encoded_bytes();
    if bytes.len() > MAX_PATH_BYTES || bytes.contains(&0) || name.iter().any(|part| part.len() > MAX_NAME_BYTES) {
        return Err(UnpackError::BadName(shown(name)));
    }
    names::inside(name).ok_or_else(|| UnpackError::Escapes(shown(name)))
}

/// A reader that fails once it has given as many bytes as the cell allows.
struct Rationed<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Rationed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.0.read(buffer)?;
        let left = self.1.get().checked_sub(bytes as u64);
        self.1.set(left.ok_or_else(|| io::Error::other("the header of an entry is too large"))?);
        Ok(bytes)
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
    fn a_new_archive_that_is_damaged_or_has_an_endless_header_is_refused() {
        let [(zip, whole), (tar_gz, damaged)] = archives(&[("a", "text")]);
        let (whole, mut damaged) = (whole.into_inner(), damaged.into_inner());
        assert!(list(tar_gz, &[&damaged[..], &[0; 512]].concat()).is_ok(), "padding is no damage");
        let checksum = damaged.len() - 8;
        damaged[checksum] ^= 1;
        let mut endless = tar::Builder::new(Vec::new());
        let name = "x".repeat(MAX_HEADER_BYTES as usize);
        endless.append_data(&mut tar::Header::new_gnu(), name, io::empty()).unwrap();
        for (format, archive, words) in [
            (zip, &whole[..whole.len() / 2], "pack it again"),
            (tar_gz, &damaged, "checksum"),
            (ArchiveFormat::Tar, &endless.into_inner().unwrap(), "header of an entry is too large"),
        ] {
            let error = list(format, archive).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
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
                let error =
                    Unpacker { bytes_left, entries_left, ..Unpacker::new(None) }.read(format, archive).unwrap_err();
                assert!(error.to_string().contains(words), "{format:?}: {error}");
            }
        }
    }
}
