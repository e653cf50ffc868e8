//! The primary's side of a copy. The caller holds the volume's job.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::NodeId;
use embermesh_core::volume::pace::Outcome;
use embermesh_core::volume::seal::Mark;
use embermesh_core::volume::{Duty, Objection, Replica, Role, Title};
use embermesh_proto::v1::volume_request::Step;
use embermesh_proto::v1::{BeginCopy, CommitCopy};
use embermesh_store::volumes::{Listing, Marker, PIECE_BYTES, StoredVolume};
use tokio::time::Instant;

use super::capture::{Capture, Sent, Sink};
use super::link::{CALL_TIMEOUT, Link};
use super::{Error, VolumeKey, Volumes};
use crate::volumes::mounter::{Rest, Writer};
use crate::volumes::seals::Gate;

/// A peer's disk is given time down to these speeds.
const TIME_PER_MB: Duration = Duration::from_millis(200);
const TIME_PER_FILE: Duration = Duration::from_millis(2);

/// The last copy of this epoch.
#[derive(Clone)]
pub(super) struct Copied {
    replica: Replica,
    /// Of its files.
    digest: Bytes,
    /// If the volume rested when it was last compared, the copy has all writes for as long as that rest lasts.
    rest: Option<Rest>,
    /// The last Unix time at which it had all writes, and the peer had it.
    confirmed_ms: u64,
}

/// What was so before the files were compared with their copy.
struct Look {
    mark: Mark,
    began_ms: u64,
    writer: Writer,
    rest: Option<Rest>,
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
        let outcome = renewed.as_ref().ok().copied();
        self.tended(&known.id, |it| it.pace.note_end(began, self.now(), outcome));
        tracing::debug!(volume = known.id, took_us = self.now().since(began), ?outcome, "a copy has ended");
        renewed.map(drop)
    }

    /// The best first.
    pub(super) fn copiers_of(&self, volume: &StoredVolume) -> Result<Vec<NodeId>, Error> {
        let spec = self.spec_of(volume)?;
        let holder = volume.title.copy.as_ref().map(|copy| &copy.node);
        let copies = self.copies_by_peer();
        Ok(self.context.driver().look(|core| core.placement().volume_copiers(&spec, holder, &copies)))
    }

    async fn copy_or_confirm(self: &Arc<Self>, known: &StoredVolume) -> Result<Outcome, Error> {
        let key = VolumeKey::of(known);
        let peers = self.copiers_of(known)?;
        let peer = self.tended(&key.id, |it| it.pace.choose(&peers));
        let peer = peer.ok_or_else(|| Error::Other("no live peer could run its service".to_owned()))?;
        let gate = self.mounter.seals.gate_of(known);
        let mut look = self.begin_look(&gate, &key.id);
        let mut outcome = Outcome::default();
        if !self.confirm_copy(known, peer, &look).await {
            let volume = self.open(&key).await.inspect_err(|_| self.index().note_change(&key.id))?;
            if self.duty_of(&volume) != Some(Duty::Copy) {
                self.index().note_change(&key.id);
                return Ok(outcome);
            }
            gate.unseal().await?;
            look = self.begin_look(&gate, &key.id);
            outcome.transfer_us = self.copy(&volume, peer, false).await?.time.as_micros() as u64;
            outcome.is_behind = !self.is_as_copied(&volume, look.writer).await;
            if outcome.is_behind {
                gate.clone().note_write();
            }
        }
        let copied = self.tended(&key.id, |it| {
            let copied = it.copied.as_mut()?;
            copied.rest = look.rest;
            copied.confirmed_ms = copied.confirmed_ms.max(look.began_ms);
            Some(copied.clone())
        });
        let Some(Copied { replica, confirmed_ms, .. }) = copied else { return Ok(outcome) };
        match look.writer {
            Writer::Nobody | Writer::Server => gate.note_copy(look.mark),
            Writer::Operation => gate.ask_for_look(),
            // The loss that it may accept counts from the last look.
            Writer::Worker if self.mounter.published_volume(known).is_some_and(|it| it.accepted_loss_ms.is_some()) => {
                gate.ask_for_look();
            }
            Writer::Worker => {}
        }
        gate.nominate(&replica, confirmed_ms).await.map(|()| outcome)
    }

    /// The mark comes first: whoever takes the volume's turn afterwards outdates it.
    fn begin_look(&self, gate: &Gate, id: &str) -> Look {
        self.mounter.seals.notice_writes();
        let mark = gate.begin_copy();
        let began_ms = self.context.wall_ms();
        Look { mark, began_ms, writer: self.mounter.volume_writer(id), rest: self.mounter.volume_rest(id) }
    }

    /// Whether that peer has a copy of the files as they are. A volume that has rested since the last look is not read.
    async fn confirm_copy(self: &Arc<Self>, volume: &StoredVolume, peer: &NodeId, look: &Look) -> bool {
        let last = self.tended(&volume.id, |it| it.copied.clone());
        let last = last.filter(|last| last.replica.node == *peer && volume.title.copy.as_ref() == Some(&last.replica));
        let Some(Copied { replica, rest, .. }) = last else { return false };
        ((rest.is_some() && rest == look.rest) || self.is_as_copied(volume, look.writer).await)
            && self.link(peer, VolumeKey::of(volume)).call(Step::HasCopy(replica.as_of_ms), CALL_TIMEOUT).await.is_ok()
    }

    /// From before this comparison on, the kernel tells of a program's writes.
    async fn is_as_copied(&self, volume: &StoredVolume, writer: Writer) -> bool {
        let Some(digest) = self.tended(&volume.id, |it| Some(it.copied.as_ref()?.digest.clone())) else { return false };
        let watcher = if writer == Writer::Nobody { None } else { self.mounter.seals.watcher() };
        let epoch = self.context.epoch().0;
        let compare = move |volume: &StoredVolume| {
            let last = volume.last_scan(epoch);
            if let Some(Err(error)) = watcher.map(|watcher| watcher.watch(volume, &last)) {
                tracing::debug!(volume = volume.id, %error, "not all folders of a volume are watched");
            }
            let same = if last.listing.digest() == digest { volume.confirm(&last)? } else { None };
            Ok(same.inspect(|scan| volume.keep_scan(epoch, scan)).is_some())
        };
        self.on_disk(volume, compare).await.unwrap_or(false)
    }

    pub(super) async fn copy(
        self: &Arc<Self>,
        volume: &StoredVolume,
        peer: &NodeId,
        verify: bool,
    ) -> Result<Sent, Error> {
        self.check_against(volume, peer).await?;
        let (link, mut capture) = self.begin_copy(volume, peer, verify).await?;
        capture.take(Sink::Peer(&link)).await?;
        let committing = Instant::now();
        self.commit_copy(volume, &link, &capture, false).await?;
        Ok(Sent { time: capture.sent.time + committing.elapsed(), ..capture.sent })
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
        let gate = self.mounter.seals.gate_of(volume);
        if is_last || !gate.is_held_by(&link.node) {
            gate.dismiss_heir().await?;
        }
        self.tended(&key.id, |it| it.copied = None);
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
        let commit = CommitCopy { changes: Some(changes), digest: digest.clone(), as_of_ms, is_last };
        let committed = link.call(Step::Commit(commit), patience).await;
        if matches!(committed, Err(Error::Refused { .. })) {
            // A damaged piece may be one whose hash is wrong here.
            let volume = volume.clone();
            self.context.lifecycle().blocking().run(move || volume.forget_scan()).await.ok();
        }
        committed?;
        let replica = Replica { node: link.node.clone(), as_of_ms };
        let copied =
            Copied { replica: replica.clone(), digest: digest.clone().into(), rest: None, confirmed_ms: scanned_ms };
        self.edit(&key, move |volume, _| {
            volume.note_copied(&digest);
            Ok(volume.set_title(volume.title.copied(replica))?)
        })
        .await?;
        gate.note_holder(&link.node);
        self.tended(&key.id, |it| it.copied = Some(copied));
        Ok(())
    }
}
