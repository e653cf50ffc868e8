//! The primary's side of a copy. The caller holds the volume's job.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::volume::Replica;
use embermesh_proto::v1::volume_request::Step;
use embermesh_proto::v1::{BeginCopy, CommitCopy};
use embermesh_store::volumes::{Listing, Marker, StoredVolume};

use super::link::{CALL_TIMEOUT, Link};
use super::snapshot::{Sink, Snapshot};
use super::{Error, VolumeKey, Volumes};

/// A peer's disk is given time down to these speeds.
const TIME_PER_MB: Duration = Duration::from_millis(200);
const TIME_PER_FILE: Duration = Duration::from_millis(2);

impl Volumes {
    /// Returns the bytes of the pieces that it has sent.
    pub(super) async fn copy(
        self: &Arc<Self>,
        volume: &StoredVolume,
        peer: &NodeId,
        verify: bool,
    ) -> Result<u64, Error> {
        self.check_against(volume, peer).await?;
        let (link, mut snapshot) = self.begin_copy(volume, peer, verify).await?;
        snapshot.take(Sink::Peer(&link)).await?;
        self.commit_copy(volume, &link, &snapshot, false).await?;
        Ok(snapshot.sent_bytes)
    }

    /// With `verify`, both sides trust no stamp.
    pub(super) async fn begin_copy<'v>(
        self: &'v Arc<Self>,
        volume: &'v StoredVolume,
        peer: &NodeId,
        verify: bool,
    ) -> Result<(Link, Snapshot<'v>), Error> {
        let epoch = self.context.epoch().0;
        let known = self.on_disk(volume, move |volume| {
            let last = volume.last_scan(epoch);
            Ok((last.listing.digest(), last))
        });
        let (digest, last) = known.await?;
        let Marker { service, paths, .. } = volume.marker.clone();
        let term = &volume.title.term;
        let begin =
            BeginCopy { service, paths, primary: term.node.to_string(), generation: term.generation, digest, verify };
        let mut link = self.link(peer, VolumeKey::of(volume));
        let used_mb = self.containers.volume_used_mb(&volume.id).unwrap_or(0);
        let reply = link.call(Step::Begin(begin), CALL_TIMEOUT + TIME_PER_MB * used_mb as u32).await?;
        link.session = reply.session;
        let known = self.on_disk(volume, move |_| {
            let base = reply.present.map_or_else(|| Ok(last.listing.clone()), |all| Listing::default().with(&all))?;
            Ok((if verify { Default::default() } else { last }, base))
        });
        let (last, base) = known.await?;
        Ok((link, Snapshot::new(self, volume, last, base)))
    }

    pub(super) async fn commit_copy(
        &self,
        volume: &StoredVolume,
        link: &Link,
        snapshot: &Snapshot<'_>,
        is_last: bool,
    ) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let scanned_ms = snapshot.as_of_ms;
        let as_of_ms = self.retitle(&key, move |title| Ok(title.offering(scanned_ms))).await?.title.offered_ms;
        let epoch = self.context.epoch().0;
        let (scan, base) = (snapshot.scan.clone(), snapshot.base.clone());
        let compared = self.on_disk(volume, move |volume| {
            volume.keep_scan(epoch, &scan);
            Ok((scan.listing.changes_since(&base), scan.listing.digest()))
        });
        let (changes, digest) = compared.await?;
        let files = (changes.files.len() + changes.removed.len()) as u32;
        let patience = CALL_TIMEOUT + TIME_PER_MB * (snapshot.sent_bytes >> 20) as u32 + TIME_PER_FILE * files;
        let committed =
            link.call(Step::Commit(CommitCopy { changes: Some(changes), digest, as_of_ms, is_last }), patience).await;
        if matches!(committed, Err(Error::Refused { .. })) {
            // A damaged piece may be one whose hash is wrong here.
            let volume = volume.clone();
            self.context.lifecycle().blocking().run(move || volume.forget_scan()).await.ok();
        }
        committed?;
        let copy = Replica { node: link.node.clone(), as_of_ms };
        self.retitle(&key, |title| Ok(title.copied(copy))).await.map(drop)
    }
}
