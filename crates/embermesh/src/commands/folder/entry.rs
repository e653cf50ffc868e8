//! A file, folder or link, and how it is written into an archive: without times and owners.

use std::fs::{File, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Cursor, Read as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::Compression;
use flate2::read::DeflateEncoder;
use tar::EntryType;
use zip::write::{SimpleFileOptions, ZipWriter};

use super::{NODE_MODULES, Root, unreadable};
use crate::commands::bundle::TAR_BLOCK_BYTES;

/// The two headers of an entry in a zip, each of which is followed by its name.
const ZIP_HEADERS_BYTES: u64 = 30 + 46;

#[derive(Clone)]
pub(in crate::commands) struct Entry {
    pub(super) root: Arc<Root>,
    /// Relative to the root.
    pub(in crate::commands) name: Box<str>,
    pub(in crate::commands) form: Form,
    pub(in crate::commands) bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(in crate::commands) enum Form {
    Folder,
    /// Writing to a file changes its `stamp`.
    File {
        executable: bool,
        stamp: u64,
        changed_s: i64,
    },
    Link {
        target: Box<Path>,
    },
}

impl Form {
    pub(in crate::commands) fn of_file(about: &Metadata) -> Self {
        let mut stamp = DefaultHasher::new();
        (about.ino(), about.len(), about.mtime(), about.mtime_nsec(), about.ctime_nsec()).hash(&mut stamp);
        Self::File { executable: about.mode() & 0o100 != 0, stamp: stamp.finish(), changed_s: about.ctime() }
    }
}

impl Entry {
    /// Changes if any of them does. Their contents are not read.
    pub(in crate::commands) fn fingerprint<'a>(entries: impl IntoIterator<Item = &'a Self>) -> u64 {
        let mut hasher = DefaultHasher::new();
        entries.into_iter().for_each(|entry| (&entry.name, &entry.form).hash(&mut hasher));
        hasher.finish()
    }

    pub(in crate::commands) fn path(&self) -> PathBuf {
        self.root.path.join(&*self.name)
    }

    pub(in crate::commands) fn file_name(&self) -> &str {
        self.name.rsplit_once('/').map_or(&self.name, |(_, name)| name)
    }

    /// The number of folders above it.
    pub(in crate::commands) fn depth(&self) -> usize {
        self.name.matches('/').count()
    }

    pub(in crate::commands) fn is_file(&self) -> bool {
        matches!(self.form, Form::File { .. })
    }

    /// Whether a package manager has put it there.
    pub(in crate::commands) fn is_module(&self) -> bool {
        self.root.has_modules() || self.name.split('/').any(|part| part == NODE_MODULES || part == "site-packages")
    }

    /// Whether it is a file that is no longer as it was listed.
    pub(in crate::commands) fn has_changed(&self) -> bool {
        self.is_file() && !self.path().metadata().is_ok_and(|about| Form::of_file(&about) == self.form)
    }

    pub(super) fn write_zip(&self, zip: &mut ZipWriter<Cursor<Vec<u8>>>) -> io::Result<()> {
        let (name, options) = (&*self.name, SimpleFileOptions::default().last_modified_time(zip::DateTime::default()));
        match &self.form {
            Form::Folder => zip.add_directory(name, options)?,
            Form::Link { target } => zip.add_symlink(name, target.to_string_lossy(), options)?,
            Form::File { .. } => {
                zip.start_file(name, options.unix_permissions(self.mode()))?;
                io::copy(&mut File::open(self.path())?, zip)?;
            }
        }
        Ok(())
    }

    /// What it adds to a zip at least. Counting ends beyond `most_bytes`.
    pub(super) fn zip_bytes(&self, most_bytes: u64) -> io::Result<u64> {
        let count =
            |file| io::copy(&mut DeflateEncoder::new(file, Compression::default()).take(most_bytes), &mut io::sink());
        let data = if self.bytes > 0 { File::open(self.path()).and_then(count) } else { Ok(0) };
        Ok(ZIP_HEADERS_BYTES + 2 * self.name.len() as u64 + data.map_err(unreadable(&self.path()))?)
    }

    pub(super) fn tar_header(&self) -> io::Result<Vec<u8>> {
        let (mut tar, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(self.bytes);
        header.set_mode(self.mode());
        header.set_uid(0);
        header.set_gid(0);
        if let Form::Link { target } = &self.form {
            header.set_entry_type(EntryType::Symlink);
            tar.append_link(&mut header, &*self.name, target)?;
        } else {
            header.set_entry_type(if self.is_file() { EntryType::Regular } else { EntryType::Directory });
            tar.append_data(&mut header, &*self.name, io::empty())?;
        }
        Ok(std::mem::take(tar.get_mut()))
    }

    /// A range of its bytes, padded to whole blocks.
    pub(super) fn tar_data(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let (path, bytes) = (self.path(), range.end - range.start);
        let mut data = vec![0; bytes.next_multiple_of(TAR_BLOCK_BYTES) as usize];
        if bytes > 0 {
            let read = File::open(&path).and_then(|file| file.read_exact_at(&mut data[..bytes as usize], range.start));
            read.map_err(unreadable(&path))?;
        }
        Ok(data)
    }

    fn mode(&self) -> u32 {
        if matches!(self.form, Form::File { executable: false, .. }) { 0o644 } else { 0o755 }
    }
}
