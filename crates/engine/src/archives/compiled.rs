//! Copies what a container has compiled into the parts of its archive. Bytecode goes into the part that has its source, so
//! it never meets another version of that. All calls block.
//!
//! The action runs meanwhile, and may replace any name by a link. So each name is opened by itself, in its open folder.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::part::Part;
use super::tree::{BLOCK_BYTES, BYTECODE, stamp, time_of};
use super::{CODE, COMPILED};

/// Of one container. The names that are read count too.
const MOST_BYTES: u64 = 256 << 20;
const MOST_DEPTH: usize = 64;

pub(super) struct Collector {
    container: File,
    bytes_left: u64,
}

impl Collector {
    pub(super) fn new(container: &Path) -> io::Result<Self> {
        Ok(Self { container: open_itself(container)?, bytes_left: MOST_BYTES })
    }

    /// Node.js has a folder for each of its versions.
    pub(super) fn compile_cache(&mut self, head: &Part) -> io::Result<()> {
        let cache = open_itself(&path_of(&self.container).join(COMPILED))?;
        for version in fs::read_dir(path_of(&cache))? {
            let version = version?;
            self.spend(BLOCK_BYTES)?;
            self.files(head, &version.path(), &head.folder.join(COMPILED).join(version.file_name()), |_| true)?;
        }
        Ok(())
    }

    pub(super) fn bytecode(&mut self, part: &Part) -> io::Result<()> {
        self.bytecode_below(part, &path_of(&self.container).join(CODE), &part.folder.join(CODE), 0)
    }

    fn bytecode_below(&mut self, part: &Part, from: &Path, to: &Path, depth: usize) -> io::Result<()> {
        let Ok(open) = open_itself(from) else { return Ok(()) };
        let from = path_of(&open);
        for entry in fs::read_dir(to)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && entry.file_name() != BYTECODE && depth < MOST_DEPTH {
                self.bytecode_below(part, &from.join(entry.file_name()), &entry.path(), depth + 1)?;
            }
        }
        // Other caches, such as numba's, may hold values of the action's environment. So may a source that it has changed.
        self.files(part, &from.join(BYTECODE), &to.join(BYTECODE), |name| {
            let source = format!("{}.py", name.split_once('.').unwrap_or_default().0);
            let version = |folder: &Path| {
                let file = folder.join(&source).symlink_metadata().ok().filter(|file| file.is_file())?;
                Some((file.len(), file.modified().ok()?))
            };
            name.ends_with(".pyc") && version(to).is_some_and(|packed| version(&from) == Some(packed))
        })
    }

    fn files(&mut self, part: &Part, from: &Path, to: &Path, is_wanted: impl Fn(&str) -> bool) -> io::Result<()> {
        let Ok(open) = open_itself(from) else { return Ok(()) };
        // The archive's own links may lead anywhere too.
        if to.symlink_metadata().is_ok_and(|it| !it.is_dir()) {
            return Ok(());
        }
        for entry in fs::read_dir(path_of(&open))? {
            let entry = entry?;
            let name = entry.file_name();
            self.spend(name.len() as u64)?;
            if !entry.file_type()?.is_file() || !name.to_str().is_some_and(&is_wanted) {
                continue;
            }
            let file = open_itself(&entry.path())?;
            let metadata = file.metadata()?;
            if metadata.is_file() && metadata.nlink() == 1 {
                let bytes = metadata.len().max(BLOCK_BYTES);
                self.spend(bytes)?;
                part.add(bytes, || {
                    fs::create_dir_all(to)?;
                    replace(&to.join(name), file.take(metadata.len()), part)
                })?;
            }
        }
        Ok(())
    }

    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok(())
    }
}

/// Containers keep their links to an earlier file.
fn replace(path: &Path, mut content: io::Take<File>, part: &Part) -> io::Result<()> {
    fs::remove_file(path).ok();
    let mut file = File::create_new(path)?;
    let written = io::copy(&mut content, &mut file).and_then(|_| stamp(&file, 0o444, time_of(&part.folder)?));
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// Neither follows a link nor waits for a pipe.
fn open_itself(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

fn path_of(folder: &File) -> PathBuf {
    format!("/proc/self/fd/{}", folder.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::symlink;
    use std::time::UNIX_EPOCH;

    use super::super::part::{Key, Note};
    use super::*;

    #[test]
    fn collecting_follows_no_link_and_takes_only_the_bytecode_of_the_parts_unchanged_sources() {
        let root = tempfile::tempdir().unwrap();
        let part = Part::new(root.path(), Key::of("guest", []), Some(Note { size: Default::default(), head: None }));
        let (host, own, packed) = (root.path().join("host"), root.path().join(CODE), part.folder.join(CODE));
        let write = |path: PathBuf| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            File::create(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        };
        for source in ["a/m.py", "a/s.py", "a/changed.py", "b/s.py", "c/m.py"] {
            [&own, &packed].into_iter().for_each(|tree| write(tree.join(source)));
        }
        for compiled in ["m.pyc", "m.nbc", "changed.pyc", "of_another_part.pyc"] {
            ["a", "c", "out"].into_iter().for_each(|folder| write(own.join(folder).join(BYTECODE).join(compiled)));
        }
        write(host.join("s.pyc"));
        fs::write(own.join("a/changed.py"), "secret").unwrap();
        for link in [packed.join("out"), packed.join("c/__pycache__"), own.join("b/__pycache__")] {
            symlink(&host, link).unwrap();
        }
        symlink(host.join("s.pyc"), own.join("a/__pycache__/s.pyc")).unwrap();
        Collector::new(root.path()).unwrap().bytecode(&part).unwrap();
        let folders = [host, packed.join("a/__pycache__"), packed.join("b")];
        assert_eq!(folders.map(|folder| fs::read_dir(folder).unwrap().count()), [1, 1, 1]);
    }
}
