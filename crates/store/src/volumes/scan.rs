//! Lists a volume's files, and hashes those whose *stamp* has changed: the inode and its time of change.
//!
//! Two scans that agree show the files as they were at one moment, even if the program runs.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{io, thread};

use bytes::Bytes;
use embermesh_proto::v1::VolumeFile;
use nix::errno::Errno;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::{Whence, lseek};
use prost::Message;

use super::beneath::{Handle, at, if_present, named};
use super::journal::JOURNAL;
use super::listing::{Budget, HOLE, Hash, Kind, Listing, PIECE_BYTES, PieceAt, hard_link, hash_of, pieces};
use super::{StoredVolume, attributes};

const INDEX: &str = "index";
pub(super) const NS_PER_SECOND: i64 = 1_000_000_000;
/// Within this time after a write, the next one may leave the stamp as it is: the kernel's clock for files is coarse.
const TICK_NS: i64 = NS_PER_SECOND / 50;
/// So many pieces stay in the processor's cache between their read and their hash.
const PIECES_PER_READ: usize = 16;
const LEAST_PIECES_PER_THREAD: usize = 1_024;
const MOST_THREADS: usize = 8;

#[derive(Debug, Clone, Default)]
pub struct Scan {
    pub listing: Listing,
    pub hashed_bytes: u64,
    pub(super) stamps: BTreeMap<Bytes, Stamp>,
}

/// Who may write during a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    Running,
    /// They wait for its end, so it fails with `WouldBlock` if it would have to hash more.
    Frozen {
        most_bytes: u64,
    },
    Gone,
}

#[derive(Clone, Copy, Message)]
pub(super) struct Stamp {
    #[prost(uint64, tag = 1)]
    pub(super) inode: u64,
    #[prost(sfixed64, tag = 2)]
    pub(super) changed_ns: i64,
    /// Any write since the hashes were made has changed the stamp.
    #[prost(bool, tag = 3)]
    pub(super) is_reliable: bool,
    #[prost(uint64, tag = 4)]
    device: u64,
}

#[derive(Message)]
struct Index {
    /// A power cut can keep a write and lose its stamp.
    #[prost(uint64, tag = 1)]
    epoch: u64,
    #[prost(message, repeated, tag = 2)]
    files: Vec<VolumeFile>,
    #[prost(message, repeated, tag = 3)]
    stamps: Vec<Stamp>,
}

impl Scan {
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.listing == other.listing && self.stamps.values().zip(other.stamps.values()).all(|(a, b)| a.is_same(b))
    }

    /// Of the files that may have been written to while they were hashed.
    pub fn restless_bytes(&self) -> u64 {
        let files = self.listing.files.values().zip(self.stamps.values());
        files.filter(|(_, stamp)| !stamp.is_reliable).map(|(file, _)| file.size).sum()
    }

    /// The latest time of change of any file or folder, by the clock of their file system.
    pub(super) fn last_change_ns(&self) -> i64 {
        self.stamps.values().map(|stamp| stamp.changed_ns).max().unwrap_or_default()
    }

    pub(super) fn insert(&mut self, file: VolumeFile, stamp: Stamp) {
        self.stamps.insert(file.path.clone(), stamp);
        self.listing.files.insert(file.path.clone(), file);
    }

    pub(super) fn is_unchanged(&self, path: &[u8], stamp: &Stamp) -> bool {
        self.stamps.get(path).is_some_and(|known| known.is_reliable && known.is_same(stamp))
    }

    /// The regular file at that path, if it is known to be the same.
    fn unchanged_file(&self, path: &[u8], stamp: &Stamp, size: u64) -> Option<&VolumeFile> {
        let known = self.listing.files.get(path).filter(|_| self.is_unchanged(path, stamp));
        known.filter(|known| Kind::of(known) == Some(Kind::File) && known.size == size)
    }
}

impl Stamp {
    pub(super) fn of(found: &Metadata) -> Self {
        Self {
            inode: found.ino(),
            device: found.dev(),
            changed_ns: nanoseconds(found.ctime(), found.ctime_nsec()),
            is_reliable: true,
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode && self.changed_ns == other.changed_ns
    }

    fn is_settled(&self, now_ns: i64) -> bool {
        // Some file systems count whole seconds.
        let tick_ns = if self.changed_ns % NS_PER_SECOND == 0 { 2 * NS_PER_SECOND } else { TICK_NS };
        self.changed_ns.saturating_add(tick_ns) < now_ns
    }
}

impl StoredVolume {
    pub fn scan(&self, last: &Scan, writers: Writers) -> io::Result<Scan> {
        self.check_scannable()?;
        self.scan_remains(last, writers)
    }

    /// Only for replacing the files: a lost folder is left out.
    pub fn scan_remains(&self, last: &Scan, writers: Writers) -> io::Result<Scan> {
        let began_ns = unix_ns();
        let mut scan = self.walk(last)?;
        self.hash(&mut scan, last, writers, began_ns)?;
        Ok(scan)
    }

    /// The same scan with fresh stamps, if no file has changed since. It hashes only those whose stamps can't tell.
    pub fn confirm(&self, last: &Scan) -> io::Result<Option<Scan>> {
        self.check_scannable()?;
        let began_ns = unix_ns();
        let mut scan = self.walk(last)?;
        let is_same = |(path, stamp): (&Bytes, &Stamp)| last.stamps.get(path).is_some_and(|it| it.is_same(stamp));
        if scan.stamps.len() != last.stamps.len() || !scan.stamps.iter().all(is_same) {
            return Ok(None);
        }
        self.hash(&mut scan, last, Writers::Running, began_ns)?;
        Ok(scan.agrees_with(last).then_some(scan))
    }

    /// Rises with each change of the files. It reads none of them.
    pub fn last_change_ns(&self) -> io::Result<i64> {
        Ok(self.walk(&Scan::default())?.last_change_ns())
    }

    pub(super) fn check_scannable(&self) -> io::Result<()> {
        if self.path.join(JOURNAL).try_exists()? {
            return Err(io::Error::other("it is half filled, and the next start of its service completes that"));
        }
        self.check_settled()?;
        // A lost folder must not pass for an empty one.
        let mut names = self.folder_names();
        names.try_for_each(|name| Handle::folder(&self.path, name.as_bytes()).map(drop).map_err(named(name.as_bytes())))
    }

    /// Gives the files of a walk that began at that time their hashes.
    pub(super) fn hash(&self, scan: &mut Scan, last: &Scan, writers: Writers, began_ns: i64) -> io::Result<()> {
        // A write to a mapped page changes the stamp only if the page was synced before, and in memory never.
        let sees_mapped_writes =
            !matches!(writers, Writers::Frozen { .. }) && statfs(&self.path)?.filesystem_type() != TMPFS_MAGIC;
        let mut first_names = HashMap::new();
        let mut changed = Vec::new();
        for (file, stamp) in scan.listing.files.values_mut().zip(scan.stamps.values_mut()) {
            if Kind::of(file) != Some(Kind::File) {
                stamp.is_reliable = stamp.is_settled(began_ns);
                continue;
            }
            let first = first_names.entry((stamp.device, stamp.inode)).or_insert_with(|| file.path.clone());
            if *first != file.path {
                *file = hard_link(file.path.clone(), first.clone());
            } else if let Some(known) = last.unchanged_file(&file.path, stamp, file.size) {
                file.hashes = known.hashes.clone();
            } else {
                stamp.is_reliable = sees_mapped_writes && stamp.is_settled(began_ns);
                scan.hashed_bytes += file.size;
                changed.push((file, stamp));
            }
        }
        if matches!(writers, Writers::Frozen { most_bytes } if scan.hashed_bytes > most_bytes) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        for (file, stamp) in changed {
            let mut hashes = vec![HOLE; pieces(file) as usize];
            let hashed = Handle::open_file(&self.path, &file.path).and_then(|open| {
                if stamp.is_reliable && writers == Writers::Running {
                    open.sync_data()?;
                }
                hash_file(&open, file.size, &mut hashes)?;
                Ok(Stamp::of(&open.metadata()?))
            });
            let after = if_present(hashed).map_err(named(&file.path))?;
            stamp.is_reliable &= after.is_some_and(|after| after.is_same(stamp));
            file.hashes = hashes.into_flattened().into();
        }
        Ok(())
    }

    /// The pieces as they are now, without those whose files have gone.
    pub fn read_pieces(&self, wanted: &[PieceAt]) -> io::Result<Vec<Bytes>> {
        let mut read = Vec::new();
        for of_file in wanted.chunk_by(|a, b| a.path == b.path) {
            let path = &of_file[0].path;
            let Some(file) = if_present(Handle::open_file(&self.path, path)).map_err(named(path))? else { continue };
            for piece in of_file {
                let mut content = vec![0; piece.bytes];
                read_padded(&file, &mut content, piece.offset).map_err(named(path))?;
                read.push(content.into());
            }
        }
        Ok(read)
    }

    /// The scan that was kept in this epoch, or an empty one.
    pub fn last_scan(&self, epoch: u64) -> Scan {
        let index = fs::read(self.path.join(INDEX)).ok().and_then(|bytes| Index::decode(Bytes::from(bytes)).ok());
        let whole = index.filter(|index| index.epoch == epoch && index.files.len() == index.stamps.len());
        let mut scan = Scan::default();
        for (file, stamp) in whole.into_iter().flat_map(|index| index.files.into_iter().zip(index.stamps)) {
            scan.insert(file, stamp);
        }
        scan
    }

    /// If this fails, the next scan only takes longer.
    pub fn keep_scan(&self, epoch: u64, scan: &Scan) {
        let files = scan.listing.files.values().cloned().collect();
        let index = Index { epoch, files, stamps: scan.stamps.values().copied().collect() }.encode_to_vec();
        let path = self.path.join(INDEX);
        if !fs::read(&path).is_ok_and(|present| present == index) {
            // A copy and a snapshot may both be at it.
            let written = self.new_spool().and_then(|mut spool| spool.append(&index).map(|()| spool.file));
            written.and_then(|file| Ok(file.persist(path)?)).ok();
        }
    }

    pub fn forget_scan(&self) {
        fs::remove_file(self.path.join(INDEX)).ok();
    }

    /// What a scan would find now that the files of `before` have been changed to `listing`.
    pub fn scan_after(&self, before: &Scan, listing: Listing) -> io::Result<Scan> {
        let mut stamps = BTreeMap::new();
        for (path, file) in &listing.files {
            let stamp = match before.stamps.get(path) {
                Some(stamp) if before.listing.files.get(path) == Some(file) => *stamp,
                _ => Stamp::of(&at(&self.path, path, Path::symlink_metadata)?),
            };
            stamps.insert(path.clone(), stamp);
        }
        Ok(Scan { listing, hashed_bytes: 0, stamps })
    }

    pub(super) fn describe(&self, path: Bytes, found: &Metadata, at: &Path) -> io::Result<VolumeFile> {
        let target =
            if found.is_symlink() { fs::read_link(at)?.into_os_string().into_vec().into() } else { Bytes::new() };
        let attributes = attributes::read(at).map_err(named(&path))?;
        let (uid, gid) = if self.keeps_owners() { (found.uid(), found.gid()) } else { (0, 0) };
        let mtime_ns = nanoseconds(found.mtime(), found.mtime_nsec());
        let size = if found.is_file() { found.len() } else { 0 };
        Ok(VolumeFile {
            path,
            mode: found.mode(),
            uid,
            gid,
            mtime_ns,
            size,
            target,
            attributes,
            ..VolumeFile::default()
        })
    }

    /// Without the hashes of the files that have changed since the last scan.
    pub(super) fn walk(&self, last: &Scan) -> io::Result<Scan> {
        let mut scan = Scan::default();
        let mut budget = Budget::default();
        let mut add = |path: Bytes, found: &Metadata, at: PathBuf| {
            let stamp = Stamp::of(found);
            // Reading the attributes would take longer than all the rest.
            let known = last.unchanged_file(&path, &stamp, found.len()).cloned().map(Ok);
            let Some(file) = if_present(known.unwrap_or_else(|| self.describe(path, found, &at)))? else {
                return Ok(());
            };
            budget.take(&file)?;
            if Kind::of(&file).is_some() {
                scan.insert(file, stamp);
            }
            io::Result::Ok(())
        };
        let mut folders = Vec::from_iter(self.folder_names().map(Bytes::from));
        while let Some(path) = folders.pop() {
            let Some(folder) = if_present(Handle::folder(&self.path, &path)).map_err(named(&path))? else { continue };
            add(path.clone(), &folder.0.metadata()?, folder.path().join("."))?;
            for entry in if_present(fs::read_dir(folder.path())).map_err(named(&path))?.into_iter().flatten() {
                let Some(entry) = if_present(entry)? else { break };
                let path = Bytes::from([&path[..], b"/", entry.file_name().as_bytes()].concat());
                let Some(found) = if_present(entry.metadata()).map_err(named(&path))? else { continue };
                if found.is_dir() {
                    folders.push(path);
                } else {
                    add(path, &found, entry.path())?;
                }
            }
        }
        Ok(scan)
    }
}

fn hash_file(file: &File, size: u64, hashes: &mut [Hash]) -> io::Result<()> {
    if hashes.len() <= LEAST_PIECES_PER_THREAD {
        return hash_range(file, size, 0, hashes);
    }
    let threads = thread::available_parallelism().map_or(1, usize::from).min(MOST_THREADS);
    let share = hashes.len().div_ceil(threads).max(LEAST_PIECES_PER_THREAD);
    thread::scope(|scope| {
        let ranges = (0..).step_by(share * PIECE_BYTES).zip(hashes.chunks_mut(share));
        let running = Vec::from_iter(ranges.map(|(offset, hashes)| {
            thread::Builder::new().spawn_scoped(scope, move || hash_range(file, size, offset, hashes))
        }));
        running
            .into_iter()
            .try_for_each(|thread| thread?.join().map_err(|_| io::Error::other("a thread has panicked"))?)
    })
}

fn hash_range(file: &File, size: u64, from: u64, hashes: &mut [Hash]) -> io::Result<()> {
    let step = PIECES_PER_READ * PIECE_BYTES;
    let mut buffer = vec![0; size.min(step as u64) as usize];
    for (offset, hashes) in (from..).step_by(step).zip(hashes.chunks_mut(PIECES_PER_READ)) {
        // This also waits for a write that has set the stamp and is still under way.
        let is_hole = match lseek(file, offset as i64, Whence::SeekData) {
            Ok(data) => data as u64 >= offset + step as u64,
            Err(error) => error == Errno::ENXIO,
        };
        if !is_hole {
            let content = &mut buffer[..(size - offset).min(step as u64) as usize];
            read_padded(file, content, offset)?;
            hashes.iter_mut().zip(content.chunks(PIECE_BYTES)).for_each(|(hash, piece)| *hash = hash_of(piece));
        }
    }
    Ok(())
}

/// A file that has shrunk meanwhile reads as zeros. The next scan sees its new size.
fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    match file.read_exact_at(buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => buffer.fill(0),
        outcome => outcome?,
    }
    Ok(())
}

fn unix_ns() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as i64)
}

fn nanoseconds(seconds: i64, rest_ns: i64) -> i64 {
    seconds.saturating_mul(NS_PER_SECOND).saturating_add(rest_ns)
}
