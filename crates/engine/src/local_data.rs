//! Finds the databases that a container has written outside its volume, and copies its files into a new one. All calls block.
//!
//! The program may still run, and put a link in the place of a folder. So the walk holds each folder open, and follows no link.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, FileTimes, Metadata};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use embermesh_host::data_dir::{create_folder_durably, sync_folder_of};
use embermesh_host::remove_tree::remove_tree;
use nix::unistd::syncfs;

pub use crate::folder::has_room;

/// How many files of one container are named.
pub(crate) const MOST_NAMED: usize = 16;
/// Bounds the open folders of a walk.
const MAX_DEPTH: usize = 64;
/// Of SQLite, DuckDB, H2, Bolt, LMDB, Redis, LevelDB, RocksDB, MySQL, MongoDB, Firebird and NeDB.
const EXTENSIONS: [&str; 16] = [
    "db", "db3", "sqlite", "sqlite3", "s3db", "duckdb", "bolt", "mdb", "rdb", "aof", "ldb", "sst", "ibd", "wt", "fdb",
    "nedb",
];
/// Of PostgreSQL, MySQL, Mnesia, ZODB, LevelDB before its first table, and stores of JSON such as lowdb and TinyDB.
const NAMES: [&str; 7] = ["pg_control", "ibdata1", "schema.DAT", "Data.fs", "CURRENT", "db.json", "database.json"];
/// What stands at which offset of a database that may have any name: SQLite and its log, DuckDB, Bolt, and GDBM.
const SIGNATURES: [(usize, &[u8]); 6] = [
    (0, b"SQLite format 3\0"),
    (0, b"\x37\x7f\x06\x82"),
    (0, b"\x37\x7f\x06\x83"),
    (8, b"DUCK"),
    (16, b"\xed\xda\x0c\xed"),
    (1, b"\x9a\x57\x13"),
];
const HEAD_BYTES: u64 = 20;
/// SQLite may have written only to the log that has this ending.
const LOG_ENDING: &str = "-wal";
/// A path with such a word holds no data: caches, Celery's note of its last ticks, and the profiles of headless browsers.
const NO_DATA_WORDS: [&str; 7] = ["cache", "caches", "nssdb", "celerybeat", "puppeteer", "playwright", "chromium"];
/// Prometheus' client for Python keeps its metrics in files such as `counter_123.db`.
const METRIC_KINDS: [&str; 4] = ["counter", "gauge", "histogram", "summary"];
/// Python makes these again.
const BYTECODE: &str = "__pycache__";
/// Nobody misses what is in such a folder, or has such an ending.
const BY_PRODUCTS: [&str; 7] = ["log", "logs", "tmp", "pid", "pyc", BYTECODE, ".npm"];
/// Programs expect these folders to be empty after a reboot, or the engine mounts them itself.
const SCRATCH: [&str; 6] = ["/tmp", "/run", "/var/run", "/dev", "/proc", "/sys"];

/// A folder on the host, and the path by which users know it.
pub(crate) struct Tree {
    pub(crate) top: PathBuf,
    pub(crate) shown: PathBuf,
    /// A folder at its top that belongs to another tree.
    pub(crate) except: Option<&'static str>,
}

/// What a walk finds. The path begins with [`Tree::shown`].
enum Entry<'a> {
    /// Comes before what is in it.
    Folder { path: &'a Path, about: &'a Metadata, is_empty: bool },
    /// Only files that the program has written, and those that may belong to a database.
    File { path: &'a Path, about: &'a Metadata, file: File },
}

impl Tree {
    pub(crate) fn new(top: impl Into<PathBuf>, shown: impl Into<PathBuf>) -> Self {
        Self { top: top.into(), shown: shown.into(), except: None }
    }

    pub(crate) fn databases(&self) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        self.walk(&mut |entry| {
            if let Entry::File { path, about, file } = entry
                && is_written(about)
                && about.len() > 0
                && !path.iter().any(holds_no_data)
                && found.len() < MOST_NAMED
                && (has_database_name(path) || has_signature(file))
            {
                found.push(path.to_owned());
            }
            Ok(())
        })?;
        // A log is part of its database.
        found.iter_mut().for_each(|path| *path = path.to_string_lossy().trim_suffix(LOG_ENDING).into());
        found.sort();
        found.dedup();
        Ok(found)
    }

    pub(crate) fn has_written_files(&self) -> io::Result<bool> {
        let mut has_any = false;
        self.walk(&mut |entry| {
            has_any |= matches!(entry, Entry::File { about, .. } if is_written(about));
            Ok(())
        })?;
        Ok(has_any)
    }

    /// Some of the files that were made or changed after that time, and that [`may_be_missed`].
    pub(crate) fn written_since(&self, since: SystemTime) -> io::Result<Vec<PathBuf>> {
        // A copy may keep the time of its original.
        let is_new = |file: &Metadata| [file.created(), file.modified()].into_iter().flatten().any(|at| at > since);
        let mut found = Vec::new();
        self.walk_with(&is_new, &mut |entry| {
            if let Entry::File { path, about, .. } = entry
                && is_new(about)
                && may_be_missed(path)
                && found.len() < MOST_NAMED
            {
                found.push(path.to_owned());
            }
            Ok(())
        })?;
        found.sort();
        Ok(found)
    }

    /// Copies what the program has written, with the empty folders that a database may need.
    pub(crate) fn copy_written(&self, to: &Path) -> io::Result<()> {
        // The folders around the present entry, which are made only for something in them.
        let mut around = Vec::<(PathBuf, u32)>::new();
        let make = |around: &[(PathBuf, u32)]| {
            let mut folders = around.iter();
            folders.try_for_each(|(path, mode)| DirBuilder::new().recursive(true).mode(*mode).create(to.join(path)))
        };
        self.walk(&mut |entry| match entry {
            Entry::Folder { path, about, is_empty } => {
                around.retain(|(folder, _)| path.starts_with(folder));
                around.push((path.to_owned(), about.mode() & 0o777 | 0o700));
                if is_empty && path != self.shown && !path.ends_with("tmp") { make(&around) } else { Ok(()) }
            }
            Entry::File { path, about, mut file } => {
                around.retain(|(folder, _)| path.starts_with(folder));
                make(&around)?;
                let mut copy =
                    File::options().write(true).create_new(true).mode(about.mode() & 0o777).open(to.join(path))?;
                io::copy(&mut file, &mut copy)?;
                copy.set_times(FileTimes::new().set_modified(about.modified()?))
            }
        })
    }

    fn walk(&self, visit: &mut dyn FnMut(Entry<'_>) -> io::Result<()>) -> io::Result<()> {
        self.walk_with(&is_written, visit)
    }

    fn walk_with(
        &self,
        is_written: &dyn Fn(&Metadata) -> bool,
        visit: &mut dyn FnMut(Entry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        match open(&self.top, libc::O_DIRECTORY) {
            Ok(top) => walk(&top, &self.shown, self.except, 0, is_written, visit),
            Err(error) if has_vanished(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Judges a file by its name and its first bytes.
pub fn is_database(path: &Path) -> bool {
    has_database_name(path) || open(path, 0).is_ok_and(has_signature)
}

/// For a file that the program has written.
pub(crate) fn is_named_as_data(path: &Path) -> bool {
    has_database_name(path) && !path.iter().any(holds_no_data)
}

/// Whether a file is more than a log, a cache or scratch.
pub(crate) fn may_be_missed(path: &Path) -> bool {
    let is_by_product = |part: &OsStr| BY_PRODUCTS.iter().any(|it| *it == part);
    !is_scratch(path) && !path.iter().any(holds_no_data) && !path.iter().chain(path.extension()).any(is_by_product)
}

/// Removes all files of a volume's folder.
pub fn empty(folder: &Path) -> io::Result<()> {
    end_replacement(folder, &begin_replacement(folder)?)
}

/// Whether a `VOLUME` of an image at this path is not meant to outlive its container.
pub fn is_scratch(path: &Path) -> bool {
    SCRATCH.iter().any(|scratch| path.starts_with(scratch))
}

/// A new, empty folder in which the files for a volume's folder gather. A copy that breaks off must not pass for data.
pub(crate) fn begin_replacement(folder: &Path) -> io::Result<PathBuf> {
    let replacement = replacement_of(folder);
    remove_tree(&replacement)?;
    create_folder_durably(&replacement, 0o755)?;
    Ok(replacement)
}

pub(crate) fn replacement_of(folder: &Path) -> PathBuf {
    folder.with_extension("filling")
}

/// Gives the volume's folder the files of its replacement.
pub(crate) fn end_replacement(folder: &Path, replacement: &Path) -> io::Result<()> {
    let replaced = folder.with_extension(format!("replaced-{}", uuid::Uuid::new_v4().simple()));
    syncfs(File::open(folder.parent().unwrap_or(folder))?)?;
    fs::rename(folder, &replaced)?;
    fs::rename(replacement, folder)?;
    sync_folder_of(folder)?;
    // An agent that is not root can't remove the files of an image's users.
    remove_tree(&replaced).ok();
    Ok(())
}

fn walk(
    folder: &File,
    path: &Path,
    except: Option<&str>,
    depth: usize,
    is_written: &dyn Fn(&Metadata) -> bool,
    visit: &mut dyn FnMut(Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut entries = fs::read_dir(format!("/proc/self/fd/{}", folder.as_raw_fd()))?.peekable();
    visit(Entry::Folder { path, about: &folder.metadata()?, is_empty: entries.peek().is_none() })?;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let Ok(about) = entry.metadata() else { continue };
        let is_wanted = if about.is_dir() {
            depth < MAX_DEPTH && name != BYTECODE && except.is_none_or(|except| name != except)
        } else {
            // Shared modules have further names. They can't be written, which spares most files the other looks.
            let is_of_database = || has_database_name(name.as_ref()) || has_written_log(&entry.path());
            about.is_file() && (is_written(&about) || about.nlink() == 1 && is_of_database())
        };
        if !is_wanted {
            continue;
        }
        let file = match open(&entry.path(), 0) {
            Err(error) if has_vanished(&error) => continue,
            opened => opened?,
        };
        let about = file.metadata()?;
        let path = &path.join(name);
        if about.is_dir() {
            walk(&file, path, None, depth + 1, is_written, visit)?;
        } else if about.is_file() {
            visit(Entry::File { path, about: &about, file })?;
        }
    }
    Ok(())
}

fn has_database_name(path: &Path) -> bool {
    let is_among = |known: &[&str], part: Option<&OsStr>| part.is_some_and(|part| known.iter().any(|it| *it == part));
    is_among(&EXTENSIONS, path.extension()) || is_among(&NAMES, path.file_name())
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | flags).open(path)
}

fn has_vanished(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ELOOP | libc::ENOTDIR | libc::ENXIO))
}

/// Files that came with the code or the image keep a time from before they were put here.
fn is_written(file: &Metadata) -> bool {
    file.created().ok().zip(file.modified().ok()).is_none_or(|(created, modified)| modified >= created)
}

fn has_written_log(path: &Path) -> bool {
    let mut log = path.as_os_str().to_owned();
    log.push(LOG_ENDING);
    fs::symlink_metadata(log).is_ok_and(|log| log.len() > 0)
}

fn holds_no_data(name: &OsStr) -> bool {
    let name = name.to_string_lossy().to_ascii_lowercase();
    let words = Vec::from_iter(name.split(|c: char| !c.is_ascii_alphanumeric()));
    let is_metric =
        matches!(words[..], [kind, .., pid, "db"] if METRIC_KINDS.contains(&kind) && pid.parse::<u32>().is_ok());
    is_metric || words.iter().any(|word| NO_DATA_WORDS.contains(word))
}

fn has_signature(file: File) -> bool {
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head).ok();
    SIGNATURES.iter().any(|(at, signature)| head.get(*at..).is_some_and(|rest| rest.starts_with(signature)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::symlink;
    use std::time::UNIX_EPOCH;

    use super::*;

    const SQLITE: &[u8] = b"SQLite format 3\0and more";

    fn folder_with(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let top = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = top.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            if name.starts_with("shipped") && !name.ends_with(LOG_ENDING) {
                File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
            }
        }
        top
    }

    fn databases_in(top: &Path) -> Vec<PathBuf> {
        Tree::new(top, "").databases().unwrap()
    }

    #[test]
    fn a_database_is_known_by_its_name_or_its_first_bytes() {
        let top = folder_with(&[
            ("a/notes", SQLITE),
            ("cachet/dump.rdb", b"REDIS"),
            ("pg/global/pg_control", b"1"),
            ("log.txt", b"a line"),
        ]);
        assert_eq!(databases_in(top.path()), ["a/notes", "cachet/dump.rdb", "pg/global/pg_control"].map(PathBuf::from));
    }

    #[test]
    fn a_database_that_is_empty_or_only_read_or_a_cache_is_no_data() {
        let top = folder_with(&[
            ("db.sqlite3", b""),
            ("shipped.db", SQLITE),
            (".cache/a.db", SQLITE),
            ("http_cache.sqlite", SQLITE),
            ("tmp/puppeteer_dev_profile-x/Default/History", SQLITE),
            ("tmp/gauge_all_12.db", b"1"),
        ]);
        assert_eq!(databases_in(top.path()), [] as [PathBuf; 0]);
    }

    #[test]
    fn a_shipped_database_is_found_and_copied_once_its_log_is_written() {
        let top =
            folder_with(&[("shipped.db", SQLITE), ("shipped.db-wal", b"\x37\x7f\x06\x82"), ("shipped.py", b"code")]);
        assert_eq!(databases_in(top.path()), [Path::new("shipped.db")]);
        let copy = tempfile::tempdir().unwrap();
        Tree::new(top.path(), "").copy_written(copy.path()).unwrap();
        let has = |name| copy.path().join(name).exists();
        assert_eq!(["shipped.db", "shipped.db-wal", "shipped.py"].map(has), [true, true, false]);
    }

    #[test]
    fn a_copy_has_the_written_files_and_empty_folders_and_nothing_that_a_link_leads_to() {
        let outside = folder_with(&[("secret.db", SQLITE)]);
        let top = folder_with(&[("pg/base/1", b"rows"), ("pg/cache.ibd", b"rows"), ("shipped/app.py", b"code")]);
        fs::create_dir(top.path().join("pg/pg_notify")).unwrap();
        symlink(outside.path(), top.path().join("folder")).unwrap();
        symlink(outside.path().join("secret.db"), top.path().join("file.db")).unwrap();
        let copy = tempfile::tempdir().unwrap();
        Tree::new(top.path(), "home").copy_written(copy.path()).unwrap();
        assert_eq!(fs::read(copy.path().join("home/pg/base/1")).unwrap(), b"rows");
        assert!(copy.path().join("home/pg/pg_notify").is_dir());
        assert!(copy.path().join("home/pg/cache.ibd").is_file());
        assert_eq!(fs::read_dir(copy.path().join("home")).unwrap().count(), 1);
        assert_eq!(databases_in(top.path()), [] as [PathBuf; 0]);
    }
}
