//! Changes a volume's files in place, and yet all or not at all.
//!
//! The spool gets the list of changes at its end, and is renamed to `journal`. That is the commit. Applying a journal may be cut
//! off and repeated at any point.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::Path;

use bytes::Bytes;
use embermesh_host::data_dir::{remove_durably, sync_folder_of};
use embermesh_host::remove_tree::remove_tree;
use embermesh_proto::v1::{VolumeChanges, VolumeFile};
use nix::fcntl::{AT_FDCWD, FallocateFlags, fallocate};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::{TimeSpec, TimeValLike as _};
use nix::unistd::geteuid;
use prost::Message;

use super::beneath::{at, if_present, named};
use super::listing::{HOLE, Hash, Kind, Listing, PIECES_PER_BATCH, PieceAt, hash_of, hashes};
use super::spool::{Spool, check_room, damaged};
use super::{LEAST_FILE_BYTES, StoredVolume, attributes};

pub(super) const JOURNAL: &str = "journal";
/// For more files, one sync of the whole file system is quicker.
const MOST_SINGLE_SYNCS: usize = 100;

/// Follows the pieces. The journal's last eight bytes are its offset.
#[derive(Message)]
struct Record {
    #[prost(message, required, tag = 1)]
    changes: VolumeChanges,
    /// Those of the changed pieces in their order, without holes.
    #[prost(uint64, repeated, tag = 2)]
    offsets: Vec<u64>,
}

impl Spool {
    /// What [`StoredVolume::commit`] needs of the disk. It spools the pieces that it finds at other places.
    pub fn room_to_commit(&self, present: &Listing, wanted: &Listing) -> u64 {
        let of_file = |file: &VolumeFile| {
            let pieces = file.changed.iter().zip(hashes(file)).filter(|(_, hash)| **hash != HOLE);
            let times = |hash| if self.places.contains_key(hash) { 1 } else { 2 };
            pieces.map(|(number, hash)| times(hash) * PieceAt::of(file, *number).bytes as u64).sum::<u64>()
        };
        wanted.changes_since(present).files.iter().map(|file| LEAST_FILE_BYTES + of_file(file)).sum()
    }
}

impl StoredVolume {
    /// Commits the change from `present` to `wanted`, which [`Self::apply_journal`] then makes. No program may have the volume.
    /// The spool may lack the pieces that the present files have anywhere.
    pub fn commit(&self, present: &Listing, wanted: &Listing, mut spool: Spool) -> io::Result<()> {
        self.check_owners(present)?;
        self.check_fits(wanted)?;
        let changes = wanted.changes_since(present);
        if changes == VolumeChanges::default() {
            return Ok(());
        }
        let lacking: HashSet<_> =
            changes.files.iter().flat_map(hashes).filter(|hash| !spool.places.contains_key(*hash)).collect();
        for moved in present.missing(&Listing::default(), |hash| !lacking.contains(hash)).chunks(PIECES_PER_BATCH) {
            spool.add(&self.read_pieces(moved)?)?;
        }
        let mut offsets = Vec::new();
        let mut bytes = changes.files.len() as u64 * LEAST_FILE_BYTES;
        for file in &changes.files {
            attributes::write(spool.file.path(), &file.attributes).map_err(named(&file.path))?;
            for (number, hash) in file.changed.iter().zip(hashes(file)).filter(|(_, hash)| **hash != HOLE) {
                let place = spool.places.get(hash).filter(|(_, length)| *length == PieceAt::of(file, *number).bytes);
                let (offset, length) = place.ok_or_else(damaged).map_err(named(&file.path))?;
                offsets.push(*offset);
                bytes += *length as u64;
            }
        }
        check_room(&self.path, bytes)?;
        let start = spool.bytes().to_le_bytes();
        spool.append(&[&Record { changes, offsets }.encode_to_vec()[..], &start].concat())?;
        spool.file.as_file().sync_all()?;
        spool.file.persist(self.path.join(JOURNAL))?;
        sync_folder_of(&self.path.join(JOURNAL))
    }

    /// Has to come before any other use of the files.
    pub fn apply_journal(&self) -> io::Result<()> {
        let Some(journal) = if_present(File::open(self.path.join(JOURNAL)))? else { return Ok(()) };
        sync_folder_of(&self.path.join(JOURNAL))?;
        let Record { changes, offsets } = read_record(&journal)?;
        let mut offsets = offsets.into_iter();
        self.apply(changes, |_, bytes| {
            let mut piece = vec![0; bytes];
            journal.read_exact_at(&mut piece, offsets.next().ok_or_else(damaged)?)?;
            Ok(piece.into())
        })?;
        remove_durably(&self.path.join(JOURNAL))
    }

    /// Makes the changes durable. `read` gets the hash and the length of each changed piece but holes, in their order.
    pub(super) fn apply(
        &self,
        VolumeChanges { removed, files }: VolumeChanges,
        mut read: impl FnMut(&Hash, usize) -> io::Result<Bytes>,
    ) -> io::Result<()> {
        self.forget_scan();
        let of_kind = |kind| files.iter().filter(move |file| Kind::of(file) == Some(kind));
        // What gives room back comes first, since the disk may be full.
        for file in of_kind(Kind::Folder).chain(of_kind(Kind::File)) {
            if_present(at(&self.path, &file.path, |path| unlock_and_shorten(path, file)))?;
        }
        // A path that becomes a folder is replaced below.
        let is_folder_now = |path| {
            files.binary_search_by(|it| it.path.cmp(path)).is_ok_and(|at| Kind::of(&files[at]) == Some(Kind::Folder))
        };
        for path in removed.iter().filter(|path| !is_folder_now(*path)) {
            if_present(at(&self.path, path, remove))?;
        }
        for folder in of_kind(Kind::Folder) {
            at(&self.path, &folder.path, make_folder)?;
        }
        for file in of_kind(Kind::File) {
            at(&self.path, &file.path, |path| write_file(path, file, &mut read))?;
        }
        for link in of_kind(Kind::SymbolicLink) {
            at(&self.path, &link.path, |path| {
                remove(path).and_then(|()| symlink(OsStr::from_bytes(&link.target), path))
            })?;
        }
        for link in of_kind(Kind::HardLink) {
            at(&self.path, &link.path, |path| {
                remove(path)?;
                at(&self.path, &link.target, |first| fs::hard_link(first, path))
            })?;
        }
        self.finish(&files)
    }

    /// A journal that can't be applied would leave the files half changed.
    pub(super) fn check_fits(&self, wanted: &Listing) -> io::Result<()> {
        wanted.check(&Vec::from_iter(self.folder_names()))?;
        self.check_owners(wanted)
    }

    pub(super) fn check_owners(&self, listing: &Listing) -> io::Result<()> {
        let own = self.path.metadata()?;
        let is_foreign =
            |it: &&VolumeFile| Kind::of(it) != Some(Kind::HardLink) && (it.uid, it.gid) != (own.uid(), own.gid());
        match listing.files.values().find(is_foreign) {
            Some(file) if self.keeps_owners() && !geteuid().is_root() => {
                Err(named(&file.path)(io::Error::other("only an agent that runs as root can give it its owner")))
            }
            _ => Ok(()),
        }
    }

    /// Sets owners, modes and times, and makes the files durable.
    fn finish(&self, files: &[VolumeFile]) -> io::Result<()> {
        let first_folder = self.path.join("data").metadata()?;
        let syncs_each = files.len() <= MOST_SINGLE_SYNCS;
        for file in files.iter().rev().filter(|file| Kind::of(file) != Some(Kind::HardLink)) {
            let (uid, gid) =
                if self.keeps_owners() { (file.uid, file.gid) } else { (first_folder.uid(), first_folder.gid()) };
            at(&self.path, &file.path, |path| {
                lchown(path, Some(uid), Some(gid))?;
                let time = TimeSpec::nanoseconds(file.mtime_ns.clamp(i64::MIN / 2, i64::MAX / 2));
                utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?;
                if Kind::of(file) == Some(Kind::SymbolicLink) {
                    return Ok(());
                }
                attributes::write(path, &file.attributes)?;
                let open = File::open(path)?;
                // A command's file changes its owner, so it must not run as that one.
                let kept_bits =
                    if self.keeps_owners() || Kind::of(file) == Some(Kind::Folder) { 0o7777 } else { 0o777 };
                open.set_permissions(Permissions::from_mode(file.mode & kept_bits))?;
                if syncs_each { open.sync_all() } else { Ok(()) }
            })?;
        }
        if syncs_each { Ok(()) } else { self.sync_files() }
    }
}

fn read_record(journal: &File) -> io::Result<Record> {
    let mut start = [0; 8];
    let end = journal.metadata()?.len().saturating_sub(8);
    journal.read_exact_at(&mut start, end)?;
    let start = u64::from_le_bytes(start);
    let mut record = vec![0; end.checked_sub(start).ok_or_else(damaged)? as usize];
    journal.read_exact_at(&mut record, start)?;
    Ok(Record::decode(Bytes::from(record))?)
}

fn remove(path: &Path) -> io::Result<()> {
    match if_present(path.symlink_metadata())? {
        Some(found) if found.is_dir() => remove_tree(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

fn unlock_and_shorten(path: &Path, wanted: &VolumeFile) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    match Kind::of(wanted) {
        Some(Kind::Folder) if found.is_dir() => fs::set_permissions(path, Permissions::from_mode(0o700)),
        // Another name of the file may be about to get its own content.
        Some(Kind::File) if found.is_file() && found.nlink() == 1 && found.len() > wanted.size => {
            fs::set_permissions(path, Permissions::from_mode(0o600))?;
            File::options().write(true).open(path)?.set_len(wanted.size)
        }
        _ => Ok(()),
    }
}

fn make_folder(path: &Path) -> io::Result<()> {
    if !if_present(path.symlink_metadata())?.is_some_and(|found| found.is_dir()) {
        remove(path)?;
        fs::create_dir(path)?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o700))
}

fn write_file(
    path: &Path,
    wanted: &VolumeFile,
    read: &mut impl FnMut(&Hash, usize) -> io::Result<Bytes>,
) -> io::Result<()> {
    match if_present(path.symlink_metadata())? {
        Some(found) if found.is_file() => fs::set_permissions(path, Permissions::from_mode(0o600))?,
        _ => remove(path)?,
    }
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.set_len(wanted.size)?;
    for (number, hash) in wanted.changed.iter().zip(hashes(wanted)) {
        let PieceAt { offset, bytes, .. } = PieceAt::of(wanted, *number);
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let content = match *hash {
            HOLE if fallocate(&file, punch, offset as i64, bytes as i64).is_ok() => continue,
            HOLE => vec![0; bytes].into(),
            _ => read(hash, bytes)?,
        };
        if hash_of(&content) != *hash {
            return Err(damaged());
        }
        file.write_all_at(&content, offset)?;
    }
    Ok(())
}
