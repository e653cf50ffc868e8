//! The earlier states of a volume's files that its node keeps. Each is a listing, whose pieces they share.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use embermesh_core::volume::snapshots::{Cause, Taken};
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
}

/// Adds and removes the snapshots of a folder. There may be only one at a time.
#[derive(Debug)]
pub struct Snapshots {
    /// The one that does not go for want of room.
    pub pinned: Option<u64>,
    pub packs: Packs,
    oldest_first: Vec<Snapshot>,
    most_bytes: u64,
    volume: StoredVolume,
}

/// Whether the disk has no more left than the store's reserve.
pub fn is_disk_full(folder: &Path) -> bool {
    Disk::at(folder).is_ok_and(|disk| disk.usable_bytes == 0)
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
        Ok(kept)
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
    /// Together they may take `most_bytes`. Fails while a deployment may still need one of them.
    pub fn open(volume: &StoredVolume, most_bytes: u64) -> io::Result<Self> {
        volume.check_settled()?;
        Ok(Self {
            pinned: None,
            packs: Packs::open(&volume.packs_folder(), None)?,
            oldest_first: volume.kept_snapshots()?.oldest_first,
            most_bytes,
            volume: volume.clone(),
        })
    }

    /// Stores the pieces of the volume's files that are not here yet. The oldest snapshots make room, if that helps.
    pub fn catch_up(&mut self, listing: &Listing) -> io::Result<()> {
        let missing = listing.missing(&Listing::default(), |hash| self.packs.has(hash));
        let needed = missing.iter().map(|piece| piece.bytes as u64).sum();
        if needed > self.room()? {
            self.make_room(listing, needed)?;
        }
        for wanted in missing.chunks(PIECES_PER_BATCH) {
            self.add(&self.volume.read_pieces(wanted)?)?;
        }
        self.packs.flush()
    }

    pub fn add(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        if pieces.iter().map(|piece| piece.len() as u64).sum::<u64>() > self.room()? {
            return Err(self.no_room());
        }
        pieces.iter().try_for_each(|piece| self.packs.add(piece).map(drop))
    }

    /// Makes a snapshot of files whose pieces are here, and returns its id. A daily one like the last is not made.
    pub fn keep(&mut self, listing: &Listing, taken: Taken, version: Option<String>) -> io::Result<u64> {
        self.volume.check_fits(listing)?;
        let blob = self.packs.put_listing(listing)?;
        self.packs.flush()?;
        let last_daily = self.oldest_first.iter().rfind(|it| it.taken.cause == Cause::Daily);
        if let Some(same) = last_daily.filter(|last| taken.cause == Cause::Daily && last.listing == blob) {
            return Ok(same.taken.at_ms);
        }
        let at_ms = self.oldest_first.last().map_or(0, |last| last.taken.at_ms + 1).max(taken.at_ms);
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
        let spared = self.packs.bytes_of(listing.hashes());
        if needed > self.room()? + self.packs.bytes().saturating_sub(spared) {
            return Err(self.no_room());
        }
        self.remove_sparing(&[], listing)?;
        while needed > self.room()? {
            let oldest = self.oldest_first.iter().map(|it| it.taken.at_ms).find(|id| Some(*id) != self.pinned);
            self.remove_sparing(&[oldest.ok_or_else(|| self.no_room())?], listing)?;
        }
        Ok(())
    }

    fn remove_sparing(&mut self, ids: &[u64], spared: &Listing) -> io::Result<()> {
        for snapshot in self.oldest_first.extract_if(.., |it| ids.contains(&it.taken.at_ms)) {
            let file = self.volume.snapshot_file(snapshot.taken.at_ms);
            fs::remove_file(&file).and_then(|()| sync_folder_of(&file))?;
        }
        let mut live = Live::default();
        live.hashes.extend(spared.hashes());
        for snapshot in &self.oldest_first {
            match live.add_listing(&mut self.packs, &snapshot.listing) {
                // It can't be restored, and must not keep the disk full.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                added => added?,
            }
        }
        match self.packs.collect(&live.hashes) {
            Err(error) if is_full(&error) => Ok(()),
            collected => collected,
        }
    }

    fn room(&self) -> io::Result<u64> {
        let disk = Disk::at(&self.volume.path).map_err(io::Error::other)?;
        let on_disk = disk.usable_bytes.saturating_sub(MARGIN_BYTES.min(disk.total_bytes / 10));
        Ok(on_disk.min(self.most_bytes.saturating_sub(self.packs.bytes())))
    }

    fn no_room(&self) -> io::Error {
        io::Error::new(io::ErrorKind::StorageFull, "there is no room for it, on the disk or within twice --volume-size")
    }
}
