//! Packs the running executable and its mapped libraries into a tar archive, as an image's root file system.
//!
//! This lets an engine run Embermesh containers without a registry, a build or a download.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use elf::ElfStream;
use elf::abi::PT_INTERP;
use elf::endian::AnyEndian;

use super::spec::PROGRAM;

/// The image's `/etc/passwd`. Some programs look up their own user.
const USERS: &str = "root:x:0:0:root:/:/none\naction:x:65532:65532:action:/tmp:/none\n";
const LONGEST_INTERPRETER: u64 = 4096;

/// The image's files and links, in archive order.
#[derive(Debug)]
pub(super) struct Executable {
    files: BTreeMap<PathBuf, PathBuf>,
    links: BTreeMap<PathBuf, PathBuf>,
    digest: String,
}

impl Executable {
    /// Collects the files and reads them once to compute the digest. Blocks.
    pub(super) fn of(binary: &Path) -> io::Result<Self> {
        let mut files = BTreeMap::from([(PathBuf::from(PROGRAM), binary.to_owned())]);
        let mut links = BTreeMap::new();
        let libraries = mapped_libraries()?;
        for library in &libraries {
            files.insert(library.clone(), library.clone());
        }
        if let Some(loader) = elf_interpreter(binary)? {
            // The kernel needs the loader at this exact path, which is a symlink on most hosts.
            files.insert(loader.clone(), loader.canonicalize()?);
        }
        for folder in libraries.iter().filter_map(|library| library.parent()).collect::<BTreeSet<_>>() {
            links.extend(links_to(&libraries, folder)?);
        }
        links.retain(|link, _| !files.contains_key(link));
        let mut program = Self { files, links, digest: String::new() };
        let mut digest = blake3::Hasher::new();
        program.write(&mut digest)?;
        program.digest = digest.finalize().to_hex()[..16].to_owned();
        Ok(program)
    }

    /// A hash of the archive.
    pub(super) fn digest(&self) -> &str {
        &self.digest
    }

    /// Writes the archive deterministically. Blocks.
    pub(super) fn write(&self, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        let mut folders = BTreeSet::from([PathBuf::from("/tmp"), PathBuf::from("/run/embermesh")]);
        folders.insert(PathBuf::from("/etc"));
        let within = self.files.keys().chain(self.links.keys()).filter_map(|path| path.parent());
        folders.extend(within.map(Path::to_owned));
        let all: BTreeSet<PathBuf> = folders.iter().flat_map(|folder| folder.ancestors()).map(Path::to_owned).collect();
        for folder in all.iter().filter(|folder| folder.parent().is_some()) {
            let mut header = header(tar::EntryType::Directory, if folder.ends_with("tmp") { 0o1777 } else { 0o755 }, 0);
            archive.append_data(&mut header, relative(folder), io::empty())?;
        }
        let mut header_of_users = header(tar::EntryType::Regular, 0o644, USERS.len() as u64);
        archive.append_data(&mut header_of_users, "etc/passwd", USERS.as_bytes())?;
        for (path, source) in &self.files {
            let file = File::open(source).map_err(|error| named(&error, source))?;
            let bytes = file.metadata()?.len();
            archive.append_data(
                &mut header(tar::EntryType::Regular, 0o755, bytes),
                relative(path),
                file.take(bytes),
            )?;
        }
        for (path, target) in &self.links {
            archive.append_link(&mut header(tar::EntryType::Symlink, 0o777, 0), relative(path), target)?;
        }
        archive.finish()
    }
}

/// The root file system of an image that has only this program in it, as a tar archive. Blocks.
pub fn executable_archive(binary: &Path) -> io::Result<Vec<u8>> {
    let mut archive = Vec::new();
    Executable::of(binary)?.write(&mut archive)?;
    Ok(archive)
}

/// The tag of the image that is built from `binary`. Blocks.
pub fn executable_digest(binary: &Path) -> io::Result<String> {
    Ok(Executable::of(binary)?.digest)
}

fn header(kind: tar::EntryType, mode: u32, bytes: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(bytes);
    header.set_mtime(0);
    header
}

fn relative(path: &Path) -> &Path {
    path.trim_prefix("/")
}

fn named(error: &io::Error, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The shared libraries of this process.
fn mapped_libraries() -> io::Result<BTreeSet<PathBuf>> {
    let own = fs::read_link("/proc/self/exe")?;
    Ok(libraries_in(&fs::read_to_string("/proc/self/maps")?, &own))
}

/// For a library that was upgraded since this process started, returns the file now at its path.
fn libraries_in(maps: &str, own: &Path) -> BTreeSet<PathBuf> {
    let executable = maps.lines().filter(|line| line.split_ascii_whitespace().nth(1).is_some_and(|m| m.contains('x')));
    let paths = executable.filter_map(|line| Some(&line[line.find('/')?..])).filter(|path| Path::new(path) != own);
    paths.map(|path| PathBuf::from(path.trim_end_matches(" (deleted)"))).filter(|path| path.is_file()).collect()
}

/// Links in `folder` under which programs look for these libraries.
fn links_to(libraries: &BTreeSet<PathBuf>, folder: &Path) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
    let mut links = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_symlink()
            && let Ok(target) = entry.path().canonicalize()
            && libraries.contains(&target)
        {
            links.insert(entry.path(), target);
        }
    }
    Ok(links)
}

/// The loader that an executable names; none when it is linked statically.
fn elf_interpreter(binary: &Path) -> io::Result<Option<PathBuf>> {
    let file = File::open(binary).map_err(|error| named(&error, binary))?;
    let elf = ElfStream::<AnyEndian, _>::open_stream(&file)
        .map_err(|error| io::Error::other(format!("{} is no executable: {error}", binary.display())))?;
    let Some(segment) = elf.segments().iter().find(|segment| segment.p_type == PT_INTERP) else { return Ok(None) };
    let mut path = vec![0; segment.p_filesz.min(LONGEST_INTERPRETER) as usize];
    file.read_exact_at(&mut path, segment.p_offset)?;
    Ok(Some(String::from_utf8_lossy(&path).trim_end_matches('\0').into()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn this_program_and_its_loader_are_in_the_archive_and_it_is_always_the_same() {
        let program = Executable::of(Path::new("/proc/self/exe")).unwrap();
        let mut first = Vec::new();
        program.write(&mut first).unwrap();
        assert_eq!(Executable::of(Path::new("/proc/self/exe")).unwrap().digest(), program.digest());
        let mut archive = tar::Archive::new(first.as_slice());
        let names: Vec<_> = archive.entries().unwrap().map(|e| e.unwrap().path().unwrap().into_owned()).collect();
        let loader = elf_interpreter(Path::new("/proc/self/exe")).unwrap().unwrap();
        for wanted in [Path::new(PROGRAM), &loader, Path::new("/etc/passwd")] {
            assert!(names.iter().any(|name| name == relative(wanted)), "{} in {names:?}", wanted.display());
        }
        assert!(names.iter().any(|name| name.to_string_lossy().contains("libc")), "{names:?}");
    }

    #[test]
    fn a_library_that_was_upgraded_since_the_start_is_taken_as_it_is_now() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (own, now) = (Path::new("/usr/bin/embermesh (deleted)"), file.path());
        let line = |path: &str| format!("7f00-7f01 r-xp 00000000 08:01 42                 {path}\n");
        let deleted = line(&format!("{} (deleted)", now.display()));
        let maps = [deleted, line("/nowhere/libold.so.1 (deleted)"), line("/usr/bin/embermesh (deleted)")].concat();
        assert_eq!(libraries_in(&maps, own), BTreeSet::from([now.to_owned()]));
    }

    #[test]
    fn what_is_no_executable_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), [b'x'; 100]).unwrap();
        assert!(elf_interpreter(file.path()).unwrap_err().to_string().contains("no executable"));
    }
}
