//! A container's tree of an unpacked archive. Modules are read-only hard links. Folders, data and the files at the top are
//! copies, which the action may change. All calls block.

use std::fs::{self, DirEntry, File, Metadata, Permissions};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use nix::unistd::geteuid;

use super::COMPILED;

const MODULE_ENDINGS: [&str; 11] = ["py", "pyc", "pyi", "js", "cjs", "mjs", "ts", "cts", "mts", "map", "h"];
const BYTECODE: &str = "__pycache__";
/// What a file or folder takes on disk at least.
const BLOCK_BYTES: u64 = 4096;
const MOST_COMPILED_BYTES: u64 = 256 << 20;
const MOST_COMPILED_DEPTH: usize = 64;

/// Prepares an unpacked archive for [`copy`], and returns its size.
pub(super) fn seal(archive: &Path, top: &Path) -> io::Result<u64> {
    // An earlier second than that of any later write.
    File::open(archive)?.set_modified(time_of(archive)? - Duration::from_secs(2))?;
    let (time, mut bytes) = (time_of(archive)?, 0);
    walk(archive, |folder, entry| {
        let metadata = entry.metadata()?;
        bytes += metadata.len().max(BLOCK_BYTES);
        if !metadata.is_file() {
            return Ok(());
        }
        let executable = if metadata.mode() & 0o111 == 0 { 0 } else { 0o111 };
        // The actions of root can't write to root's files, or else mind no mode.
        let readable = if is_shared(folder, entry, &metadata, top) && !geteuid().is_root() { 0o444 } else { 0o644 };
        stamp(&File::open(entry.path())?, readable | executable, time)
    })?;
    Ok(bytes)
}

/// Fills a folder in which no action has run yet. Fails if an action has changed a shared file, as one can that runs as the agent's user.
pub(super) fn copy(archive: &Path, to: &Path, top: &Path) -> io::Result<()> {
    let (owner, time) = (fs::metadata(to)?, time_of(archive)?);
    let is_foreign = owner.uid() != geteuid().as_raw();
    walk(archive, |folder, entry| {
        let (from, metadata) = (entry.path(), entry.metadata()?);
        let to = to.join(from.strip_prefix(archive).map_err(io::Error::other)?);
        if metadata.is_dir() {
            fs::create_dir(&to)?;
        } else if metadata.is_symlink() {
            symlink(from.read_link()?, &to)?;
        } else if metadata.modified()? != time || metadata.mode() & 0o400 == 0 {
            return Err(io::Error::other(format!("an action has changed {}", from.display())));
        } else if is_shared(folder, entry, &metadata, top) {
            return fs::hard_link(from, to);
        } else {
            fs::copy(from, &to)?;
            File::open(&to)?.set_modified(time)?;
        }
        if is_foreign { lchown(to, Some(owner.uid()), Some(owner.gid())) } else { Ok(()) }
    })
}

/// Copies the compiled files of a container into its archive, and adds their size to `bytes`.
pub(super) fn collect(from: &Path, archive: &Path, bytes: &AtomicU64) -> io::Result<()> {
    let mut collector =
        Collector { draft: &archive.with_extension("draft"), time: time_of(archive)?, bytes_left: MOST_COMPILED_BYTES };
    let collected = collector.folder(from, archive, false, 0);
    fs::remove_file(collector.draft).ok();
    bytes.fetch_add(MOST_COMPILED_BYTES - collector.bytes_left, Ordering::Relaxed);
    collected
}

/// The action runs meanwhile, and may replace any name by a link. So each name is opened by itself, in its open folder.
struct Collector<'a> {
    draft: &'a Path,
    time: SystemTime,
    bytes_left: u64,
}

impl Collector<'_> {
    fn folder(&mut self, from: &Path, to: &Path, is_compiled: bool, depth: usize) -> io::Result<()> {
        let open = open_itself(from)?;
        if is_compiled && !to.exists() {
            self.spend(BLOCK_BYTES)?;
            fs::create_dir(to)?;
        }
        // The archive's own links may lead anywhere too.
        if depth > MOST_COMPILED_DEPTH || !to.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            return Ok(());
        }
        for entry in fs::read_dir(format!("/proc/self/fd/{}", open.as_raw_fd()))? {
            let entry = entry?;
            let (name, kind) = (entry.file_name(), entry.file_type()?);
            self.spend(name.len() as u64)?;
            if kind.is_dir() {
                let is_compiled = is_compiled || name == if depth == 0 { COMPILED } else { BYTECODE };
                self.folder(&entry.path(), &to.join(name), is_compiled, depth + 1)?;
            } else if kind.is_file()
                && is_compiled
                && (name.as_encoded_bytes().ends_with(b".pyc") || is_compile_cache(to))
            {
                // Other caches, such as numba's, may hold values of the action's environment.
                self.file(&entry.path(), &to.join(name))?;
            }
        }
        Ok(())
    }

    fn file(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let file = open_itself(from)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.nlink() > 1 {
            return Ok(());
        }
        self.spend(metadata.len().max(BLOCK_BYTES))?;
        let mut draft = File::create_new(self.draft)?;
        io::copy(&mut file.take(metadata.len()), &mut draft)?;
        stamp(&draft, 0o444, self.time)?;
        // Other containers may be filled meanwhile.
        fs::rename(self.draft, to)
    }

    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok(())
    }
}

/// Neither follows a link nor waits for a pipe.
fn open_itself(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// Visits a folder before its content, and follows no link.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &DirEntry) -> io::Result<()>) -> io::Result<()> {
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            visit(&folder, &entry)?;
            folders.extend(entry.file_type()?.is_dir().then(|| entry.path()));
        }
    }
    Ok(())
}

/// Scripts are not, because actions often change their mode.
fn is_shared(folder: &Path, entry: &DirEntry, metadata: &Metadata, top: &Path) -> bool {
    let name = entry.file_name();
    let name = name.to_string_lossy();
    let ending = name.rsplit_once('.').unwrap_or_default().1;
    let is_module = MODULE_ENDINGS.contains(&ending) && metadata.mode() & 0o111 == 0;
    let is_native = ["so", "node"].contains(&ending) || name.contains(".so.");
    folder != top && (is_module || is_native || is_compile_cache(folder))
}

fn is_compile_cache(folder: &Path) -> bool {
    folder.parent().is_some_and(|parent| parent.ends_with(COMPILED))
}

fn stamp(file: &File, mode: u32, time: SystemTime) -> io::Result<()> {
    file.set_modified(time)?;
    file.set_permissions(Permissions::from_mode(mode))
}

/// All files of an archive have the time of its folder. Python's bytecode stays valid by that, and a change shows.
fn time_of(archive: &Path) -> io::Result<SystemTime> {
    fs::metadata(archive)?.modified()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn collecting_follows_no_link_of_the_container_or_the_archive_and_takes_only_compiled_files() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for file in [
            "host/secret",
            "archive/a/m.py",
            "archive/b/m.py",
            "own/a/__pycache__/m.pyc",
            "own/a/__pycache__/m.nbc",
            "own/a/note",
            "own/out/__pycache__/m.pyc",
            "own/b/m.py",
        ] {
            fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            fs::write(at(file), "text").unwrap();
        }
        for (link, target) in
            [("archive/out", "host"), ("own/b/__pycache__", "host"), ("own/a/__pycache__/s.pyc", "host/secret")]
        {
            symlink(at(target), at(link)).unwrap();
        }
        collect(&at("own"), &at("archive"), &AtomicU64::new(0)).unwrap();
        assert_eq!(
            ["host", "archive/a", "archive/a/__pycache__", "archive/b"]
                .map(|folder| fs::read_dir(at(folder)).unwrap().count()),
            [1, 2, 1, 1]
        );
    }
}
