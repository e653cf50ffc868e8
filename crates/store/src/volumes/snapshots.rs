//! The earlier states of a volume's files that its node keeps. Each is a listing, whose pieces they share.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use embermesh_core::volume::snapshots::{Cause, Taken, next_to_make_room};
use embermesh_host::data_dir::{create_folder_durably, is_full, sync_folder_of, write_durably};
use serde::{Deserialize, Serialize};

use super::StoredVolume;
use super::beneath::if_present;
use super::blobs::{Blob, Live};
use super::listing::{Listing, PIECES_PER_BATCH};
use super::packs::{Packs, names_in};
use crate::bundles::room::Disk;

/// Snapshots leave this to the programs, beside the store's reserve; a tenth of a small disk.
const MARGIN_BYTES: u64 = 5 << 30;
/// A volume's snapshots may take so many times its size.
const ROOM_FACTOR: u64 = 2;
const VERSION: &str = "version";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    #[serde(flatten)]
    pub taken: Taken,
    /// That of the service which had the files.
    pub version: Option<String>,
    /// Of its files, without holes.
    pub bytes: u64,
    listing: Blob,
}

/// A folder's snapshots.
#[derive(Debug, Clone, Default)]
pub struct Kept {
    pub oldest_first: Vec<Snapshot>,
    /// The room that they take together.
    pub bytes: u64,
    /// When the last came or went, or the volume has moved away.
    pub changed_at: Option<SystemTime>,
}

/// What a volume's snapshots may take.
#[derive(Debug, Clone, Copy, Default)]
pub struct Room {
    pub most_bytes: u64,
    pub spare: Spare,
    /// The one that does not go for want of room.
    pub pinned: Option<u64>,
}

/// What snapshots leave free of the disk.
#[derive(Debug, Clone, Copy, Default)]
pub enum Spare {
    #[default]
    Margin,
    /// Half of what is free, if that is less than the margin.
    Half,
    Bytes(u64),
}

/// Adds and removes the snapshots of a folder. There may be only one at a time.
#[derive(Debug)]
pub struct Snapshots {
    pub packs: Packs,
    oldest_first: Vec<Snapshot>,
    room: Room,
    spare_bytes: u64,
    volume: StoredVolume,
}

/// Whether the disk has no more left than the store's reserve.
pub fn is_disk_full(folder: &Path) -> bool {
    usable_bytes(folder).is_ok_and(|bytes| bytes == 0)
}

/// What the disk has left beside the store's reserve.
pub fn usable_bytes(folder: &Path) -> io::Result<u64> {
    Disk::at(folder).map(|disk| disk.usable_bytes).map_err(io::Error::other)
}

impl Room {
    pub fn of_volume(size_mb: u64) -> Self {
        Self { most_bytes: size_mb.saturating_mul(ROOM_FACTOR << 20), ..Self::default() }
    }

    /// For a snapshot of files that are about to be changed.
    pub fn before_change(size_mb: u64) -> Self {
        Self { spare: Spare::Half, ..Self::of_volume(size_mb) }
    }
}

impl Kept {
    pub fn taken(&self) -> Vec<Taken> {
        self.oldest_first.iter().map(|snapshot| snapshot.taken).collect()
    }
}

impl StoredVolume {
    /// Leaves out a snapshot whose file is damaged.
    pub fn kept_snapshots(&self) -> io::Result<Kept> {
        let mut kept = Kept::default();
        for name in names_in(&self.snapshots_folder())?.iter().filter(|name| name.ends_with(".json")) {
            let json = if_present(fs::read(self.snapshots_folder().join(name)))?;
            kept.oldest_first.extend(json.and_then(|json| serde_json::from_slice(&json).ok()));
        }
        kept.oldest_first.sort_by_key(|snapshot: &Snapshot| snapshot.taken.at_ms);
        let packs = names_in(&self.packs_folder())?;
        kept.bytes = packs.iter().flat_map(|name| self.packs_folder().join(name).metadata()).map(|it| it.len()).sum();
        kept.changed_at = self.snapshots_folder().metadata().and_then(|folder| folder.modified()).ok();
        Ok(kept)
    }

    /// That of the service which has had the files last, if this node knows it.
    pub fn last_version(&self) -> Option<String> {
        fs::read_to_string(self.path.join(VERSION)).ok()
    }

    /// If it can't be written, it is unknown.
    pub fn set_last_version(&self, version: Option<&str>) {
        let file = self.path.join(VERSION);
        if self.last_version().as_deref() != version
            && version.is_none_or(|version| write_durably(&file, version.as_bytes()).is_err())
        {
            fs::remove_file(file).ok();
        }
    }

    /// The time for which the snapshots stay counts from now.
    pub(super) fn note_left_behind(&self) {
        File::open(self.snapshots_folder()).and_then(|folder| folder.set_modified(SystemTime::now())).ok();
    }

    /// The files are those of that snapshot again. An error is harmless, and likely on a full disk.
    pub(super) fn note_undone(&self, id: u64) -> io::Result<()> {
        let mut snapshot: Snapshot = serde_json::from_slice(&fs::read(self.snapshot_file(id))?)?;
        self.set_last_version(snapshot.version.as_deref());
        if snapshot.taken.cause == Cause::Deployment {
            snapshot.taken.cause = Cause::FailedDeployment;
            write_durably(&self.snapshot_file(id), &serde_json::to_vec(&snapshot)?)?;
        }
        Ok(())
    }

    /// Its listing, and the packs with the pieces.
    pub fn read_snapshot(&self, id: u64) -> io::Result<(Listing, Packs)> {
        let kept = self.kept_snapshots()?.oldest_first;
        let gone = || io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot {id} has gone"));
        let snapshot = kept.iter().find(|snapshot| snapshot.taken.at_ms == id).ok_or_else(gone)?;
        let mut packs = Packs::open(&self.packs_folder(), None)?;
        Ok((packs.get_listing(&snapshot.listing)?, packs))
    }

    fn snapshots_folder(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    fn packs_folder(&self) -> PathBuf {
        self.snapshots_folder().join("packs")
    }

    fn snapshot_file(&self, id: u64) -> PathBuf {
        self.snapshots_folder().join(format!("{id}.json"))
    }
}

impl Snapshots {
    /// Fails while a deployment may still need one of them.
    pub fn open(volume: &StoredVolume, room: Room) -> io::Result<Self> {
        volume.check_settled()?;
        Self::open_for_undo(volume, room, 0)
    }

    /// They leave `undo_bytes` more of the disk free.
    pub(super) fn open_for_undo(volume: &StoredVolume, room: Room, undo_bytes: u64) -> io::Result<Self> {
        let disk = Disk::at(&volume.path).map_err(io::Error::other)?;
        let margin = MARGIN_BYTES.min(disk.total_bytes / 10);
        let spare_bytes = match room.spare {
            Spare::Margin => margin,
            Spare::Half => margin.min(disk.usable_bytes / 2),
            Spare::Bytes(bytes) => bytes,
        };
        Ok(Self {
            packs: Packs::open(&volume.packs_folder(), None)?,
            oldest_first: volume.kept_snapshots()?.oldest_first,
            room,
            spare_bytes: spare_bytes.saturating_add(undo_bytes),
            volume: volume.clone(),
        })
    }

    /// Drops the damaged pieces, so that no new snapshot builds on them. Returns the files that had them.
    pub fn scrub(&mut self) -> io::Result<Vec<PathBuf>> {
        self.packs.scrub()
    }

    /// Stores the pieces of the volume's files that are not here yet. The oldest snapshots make room, if that helps.
    pub fn catch_up(&mut self, listing: &Listing) -> io::Result<()> {
        let missing = listing.missing(&Listing::default(), |hash| self.packs.has(hash));
        let needed = missing.iter().map(|piece| piece.bytes as u64).sum();
        if needed > 0 && self.lack(needed)? > 0 {
            self.make_room(listing, needed)?;
        }
        for wanted in missing.chunks(PIECES_PER_BATCH) {
            self.add(&self.volume.read_pieces(wanted)?)?;
        }
        self.packs.flush()
    }

    pub fn add(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        if self.lack(pieces.iter().map(|piece| piece.len() as u64).sum())? > 0 {
            return Err(self.no_room());
        }
        pieces.iter().try_for_each(|piece| self.packs.add(piece).map(drop))
    }

    /// Makes a snapshot of files whose pieces are here, and returns its id. A daily one like the last is not made.
    /// `published` is the service's version, which counts if the last one is unknown.
    pub fn keep(&mut self, listing: &Listing, taken: Taken, published: Option<String>) -> io::Result<u64> {
        self.volume.check_fits(listing)?;
        let blob = self.packs.put_listing(listing)?;
        self.packs.flush()?;
        let last_daily = self.oldest_first.iter().rfind(|it| it.taken.cause == Cause::Daily);
        if let Some(same) = last_daily.filter(|last| taken.cause == Cause::Daily && last.listing == blob) {
            return Ok(same.taken.at_ms);
        }
        let at_ms = self.oldest_first.last().map_or(0, |last| last.taken.at_ms + 1).max(taken.at_ms);
        // No version has finished its work on the files that an undo replaces.
        let version = self.volume.last_version().or(published).filter(|_| taken.cause != Cause::Undo);
        let snapshot = Snapshot { taken: Taken { at_ms, ..taken }, version, bytes: listing.bytes(), listing: blob };
        create_folder_durably(&self.volume.snapshots_folder(), 0o700)?;
        write_durably(&self.volume.snapshot_file(at_ms), &serde_json::to_vec(&snapshot)?)?;
        self.oldest_first.push(snapshot);
        Ok(at_ms)
    }

    /// Removes these snapshots, and the pieces that no other needs. It needs no room.
    pub fn remove(&mut self, ids: &[u64]) -> io::Result<()> {
        self.remove_sparing(ids, &Listing::default())
    }

    fn make_room(&mut self, listing: &Listing, needed: u64) -> io::Result<()> {
        let pinned = self.room.pinned;
        let spared = self.needs_of(listing, |id| Some(id) == pinned)?;
        if self.lack(needed)? > self.packs.bytes().saturating_sub(self.packs.bytes_of(spared.hashes.iter())) {
            return Err(self.no_room());
        }
        self.remove_sparing(&[], listing)?;
        while self.lack(needed)? > 0 {
            let others = self.oldest_first.iter().map(|it| it.taken).filter(|it| Some(it.at_ms) != pinned);
            let next = next_to_make_room(&Vec::from_iter(others));
            self.remove_sparing(&[next.ok_or_else(|| self.no_room())?], listing)?;
        }
        Ok(())
    }

    fn remove_sparing(&mut self, ids: &[u64], spared: &Listing) -> io::Result<()> {
        for snapshot in self.oldest_first.extract_if(.., |it| ids.contains(&it.taken.at_ms)) {
            let file = self.volume.snapshot_file(snapshot.taken.at_ms);
            fs::remove_file(&file).and_then(|()| sync_folder_of(&file))?;
        }
        let live = self.needs_of(spared, |_| true)?;
        match self.packs.collect(&live.hashes) {
            Err(error) if is_full(&error) => Ok(()),
            collected => collected,
        }
    }

    /// The pieces of the listing, and of the snapshots that stay.
    fn needs_of(&mut self, listing: &Listing, stays: impl Fn(u64) -> bool) -> io::Result<Live> {
        let mut live = Live::default();
        live.hashes.extend(listing.hashes());
        for snapshot in self.oldest_first.iter().filter(|it| stays(it.taken.at_ms)) {
            match live.add_listing(&mut self.packs, &snapshot.listing) {
                // It can't be restored, and must not keep the disk full.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                added => added?,
            }
        }
        Ok(live)
    }

    /// What has to be freed before so many bytes can be added.
    fn lack(&self, bytes: u64) -> io::Result<u64> {
        let disk = Disk::at(&self.volume.path).map_err(io::Error::other)?;
        let on_disk = (bytes + self.spare_bytes).saturating_sub(disk.usable_bytes);
        Ok(on_disk.max((bytes + self.packs.bytes()).saturating_sub(self.room.most_bytes)))
    }

    fn no_room(&self) -> io::Error {
        io::Error::new(io::ErrorKind::StorageFull, "there is no room for it, on the disk or within twice --volume-size")
    }
}
