//! The primary's side of a copy. The caller holds the volume's job.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::volume::{Duty, Objection, Replica, Role, Title};
use embermesh_core::{NodeId, Time};
use embermesh_proto::v1::volume_request::Step;
use embermesh_proto::v1::{BeginCopy, CommitCopy};
use embermesh_store::volumes::{Listing, Marker, PIECE_BYTES, StoredVolume};

use super::capture::{Capture, Sink};
use super::link::{CALL_TIMEOUT, Link};
use super::{Error, VolumeKey, Volumes};
use crate::volumes::mounter::Rest;

/// A peer's disk is given time down to these speeds.
const TIME_PER_MB: Duration = Duration::from_millis(200);
const TIME_PER_FILE: Duration = Duration::from_millis(2);

/// A copy that was made while the volume rested. It has all writes for as long as that rest lasts.
pub(super) struct Copied {
    replica: Replica,
    rest: Rest,
    /// The last Unix time at which that was so, and the peer had the copy.
    confirmed_ms: u64,
}

impl Copied {
    pub(super) fn confirmed_ms(&self, replica: &Replica) -> Option<u64> {
        (self.replica == *replica).then_some(self.confirmed_ms)
    }
}

impl Volumes {
    /// `known` is from the index.
    pub(super) async fn renew_copy(self: &Arc<Self>, known: &StoredVolume) -> Result<(), Error> {
        let began = self.now();
        let renewed = self.copy_or_confirm(known).await;
        self.note_copy(&known.id, began, renewed.is_err());
        renewed
    }

    pub(super) fn note_copy(&self, id: &str, began: Time, has_failed: bool) {
        self.tended(id, |it| it.pace.note_end(began, self.now(), has_failed));
    }

    /// The best first.
    pub(super) fn copiers_of(&self, volume: &StoredVolume) -> Result<Vec<NodeId>, Error> {
        let spec = self.spec_of(volume)?;
        let holder = volume.title.copy.as_ref().map(|copy| &copy.node);
        let copies = self.copies_by_peer();
        Ok(self.context.driver().look(|core| core.placement().volume_copiers(&spec, holder, &copies)))
    }

    async fn copy_or_confirm(self: &Arc<Self>, known: &StoredVolume) -> Result<(), Error> {
        let key = VolumeKey::of(known);
        let peers = self.copiers_of(known)?;
        let peer = self.tended(&key.id, |it| it.pace.choose(&peers));
        let peer = peer.ok_or_else(|| Error::Other("no live peer could run its service".to_owned()))?;
        let confirmed_ms = self.context.wall_ms();
        let rest = self.mounter.volume_rest(&key.id);
        let last = self
            .tended(&key.id, |it| it.copied.as_ref().filter(|it| Some(it.rest) == rest).map(|it| it.replica.clone()));
        let replica = match last.filter(|last| last.node == *peer && known.title.copy.as_ref() == Some(last)) {
            Some(last)
                if self.link(peer, key.clone()).call(Step::HasCopy(last.as_of_ms), CALL_TIMEOUT).await.is_ok() =>
            {
                Some(last)
            }
            _ => {
                let volume = self.open(&key).await.inspect_err(|_| self.index().note_change(&key.id))?;
                if self.duty_of(&volume) != Some(Duty::Copy) {
                    self.index().note_change(&key.id);
                    return Ok(());
                }
                self.copy(&volume, peer, false).await?;
                self.open(&key).await?.title.copy
            }
        };
        let copied = replica.zip(rest).map(|(replica, rest)| Copied { replica, rest, confirmed_ms });
        self.tended(&key.id, |it| it.copied = copied);
        Ok(())
    }

    /// Returns the bytes of the pieces that it has sent.
    pub(super) async fn copy(
        self: &Arc<Self>,
        volume: &StoredVolume,
        peer: &NodeId,
        verify: bool,
    ) -> Result<u64, Error> {
        self.check_against(volume, peer).await?;
        let (link, mut capture) = self.begin_copy(volume, peer, verify).await?;
        capture.take(Sink::Peer(&link)).await?;
        self.commit_copy(volume, &link, &capture, false).await?;
        Ok(capture.sent_bytes)
    }

    /// With `verify`, both sides trust no stamp.
    pub(super) async fn begin_copy<'v>(
        self: &'v Arc<Self>,
        volume: &'v StoredVolume,
        peer: &NodeId,
        verify: bool,
    ) -> Result<(Link, Capture<'v>), Error> {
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
        let used_mb = self.mounter.volume_used_mb(&volume.id).unwrap_or(0);
        let reply = link.call(Step::Begin(begin), CALL_TIMEOUT + TIME_PER_MB * used_mb as u32).await?;
        link.session = reply.session;
        let known = self.on_disk(volume, move |_| {
            let base = reply.present.map_or_else(|| Ok(last.listing.clone()), |all| Listing::default().with(&all))?;
            let known = base.hashes().copied().collect();
            Ok((if verify { Default::default() } else { last }, base, known))
        });
        let (last, base, known) = known.await?;
        Ok((link, Capture::new(self, volume, last, base, known)))
    }

    pub(super) async fn commit_copy(
        &self,
        volume: &StoredVolume,
        link: &Link,
        capture: &Capture<'_>,
        is_last: bool,
    ) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let scanned_ms = capture.as_of_ms;
        // The title may have been given up during the copy.
        let offer = move |title: &Title| match title.role {
            Role::Primary => Ok(title.offering(scanned_ms)),
            _ => Err(Objection::KnowsLaterTerm),
        };
        let as_of_ms = self.retitle(&key, offer).await?.title.offered_ms;
        capture.keep_scan().await?;
        let (scan, base) = (capture.scan.clone(), capture.base.clone());
        let compared = self.on_disk(volume, move |_| Ok((scan.listing.changes_since(&base), scan.listing.digest())));
        let (changes, digest) = compared.await?;
        let files = (changes.files.len() + changes.removed.len()) as u32;
        // The peer also writes the pieces that it had at another place.
        let bytes = changes.files.iter().map(|file| file.changed.len() * PIECE_BYTES).sum::<usize>();
        let patience = CALL_TIMEOUT + TIME_PER_MB * (bytes >> 20) as u32 + TIME_PER_FILE * files;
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
