//! The daily snapshots, the removal of old ones, and going back to one. A snapshot stays on the node that has made it.

use std::collections::HashSet;
use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_core::volume::snapshots::{Cause, Taken};
use embermesh_proto::v1::RestoreSnapshot;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::{Hash, Listing, PartReader, Room, Snapshot, Spool, StoredVolume, Writers};
use embermesh_types::volume::{MAX_PART_BYTES, Restored, SnapshotList, SnapshotView};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::capture::{Capture, Sink};
use super::link::{CALL_TIMEOUT, Link};
use super::{Error, LONGEST_JOB, VolumeKey, Volumes, busy};

impl Volumes {
    pub(super) async fn snapshots(&self, key: &VolumeKey) -> Result<SnapshotList, Error> {
        let kept = self.on_disk(&self.open(key).await?, StoredVolume::kept_snapshots).await?;
        let view = |Snapshot { taken, version, bytes, .. }| SnapshotView {
            id: taken.at_ms,
            node: self.context.id().to_string(),
            cause: taken.cause.to_string(),
            version,
            bytes,
        };
        let snapshots = kept.oldest_first.into_iter().map(view).collect();
        Ok(SnapshotList { snapshots, bytes: kept.bytes, errors: Vec::new() })
    }

    /// The caller holds the volume's job.
    pub(super) async fn take_daily(&self, volume: &StoredVolume) -> Result<(), Error> {
        let open = self.mounter.store_ahead(volume, Room::of_volume(self.size_mb(volume))).await?;
        let known = open.snapshots.packs.hashes();
        let open = Arc::new(Mutex::new(open));
        let mut capture = Capture::new(self, volume, self.last_scan(volume).await?, Listing::default(), known);
        capture.take(Sink::Snapshots(&open)).await?;
        let taken = Taken { at_ms: capture.as_of_ms, cause: Cause::Daily };
        let (scan, version) = (capture.scan, self.mounter.published_version(volume));
        self.on_disk(volume, move |_| open.lock().snapshots.keep(&scan.listing, taken, version)).await?;
        Ok(())
    }

    pub(super) async fn remove_snapshots(&self, volume: &StoredVolume, ids: Vec<u64>) -> Result<(), Error> {
        self.mounter.await_settled(volume).await?;
        let mut open = self.mounter.open_snapshots(volume, Room::default()).await?;
        let remove = move |_: &StoredVolume| {
            let open = &mut open;
            open.snapshots.remove(&ids)
        };
        Ok(self.on_disk(volume, remove).await?)
    }

    pub(super) async fn restore(self: &Arc<Self>, key: &VolumeKey, from: RestoreSnapshot) -> Result<Restored, Error> {
        let (volume, _job) = self.begin_job(key).await?;
        self.check_primary(&volume)?;
        self.spec_of(&volume)?;
        let spool = self.on_disk(&volume, StoredVolume::new_spool).await?;
        let (wanted, spool) = self.fetch_snapshot(&volume, &from, spool, Writers::Running).await?;
        let (room, _, spool) = self.room_before(&volume, wanted, spool).await?;
        let room = Room { pinned: Some(from.snapshot), ..room };
        self.mounter.store_ahead(&volume, room).await.ok();
        let _hold = self.hold(&volume).await?;
        let (wanted, spool) = self.fetch_snapshot(&volume, &from, spool, Writers::Gone).await?;
        let undo = self.keep_present_files(&volume, room, Cause::Restore, from.force).await?;
        self.replace_files(&volume, wanted, spool).await?;
        Ok(Restored { undo })
    }

    /// Adds the pieces that neither the spool nor the volume's files have.
    async fn fetch_snapshot(
        self: &Arc<Self>,
        volume: &StoredVolume,
        from: &RestoreSnapshot,
        spool: Spool,
        writers: Writers,
    ) -> Result<(Listing, Spool), Error> {
        let epoch = self.context.epoch().0;
        let scanned = self.on_disk(volume, move |volume| {
            if writers == Writers::Gone {
                volume.apply_journal()?;
            }
            let scan = volume.scan_remains(&volume.last_scan(epoch), writers)?;
            volume.keep_scan(epoch, &scan);
            let known = HashSet::<&Hash>::from_iter(scan.listing.hashes().chain(spool.hashes()));
            Ok((Vec::from_iter(known.into_iter().flatten().copied()), spool))
        });
        let (known, spool) = scanned.await?;
        let mut link = self.link(&NodeId::new(&from.node), VolumeKey::of(volume));
        link.session = link.call(Step::Pull(from.snapshot), CALL_TIMEOUT).await?.session;
        for hashes in known.chunks(MAX_PART_BYTES as usize) {
            link.call(Step::Known(hashes.to_vec()), CALL_TIMEOUT).await?;
        }
        timeout(LONGEST_JOB, self.read_parts(volume, &link, spool)).await.map_err(busy)?
    }

    async fn read_parts(
        &self,
        volume: &StoredVolume,
        link: &Link,
        mut spool: Spool,
    ) -> Result<(Listing, Spool), Error> {
        let mut reader = PartReader::default();
        let mut number = 0;
        while !reader.has_ended() {
            let pieces = reader.read(link.call(Step::PullPart(number), CALL_TIMEOUT).await?.data)?;
            spool = self.on_disk(volume, move |_| spool.add(&pieces).map(|_| spool)).await?;
            number += 1;
        }
        Ok((self.on_disk(volume, |_| reader.into_listing()).await?, spool))
    }
}
