//! A peer's side of a copy and of a move.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::NodeId;
use embermesh_core::history::Fact;
use embermesh_core::volume::pace::Outcome;
use embermesh_core::volume::snapshots::Cause;
use embermesh_core::volume::{Objection, Replica, Role, Term, Title};
use embermesh_proto::v1::{BeginCopy, CommitCopy, VolumeChanges, VolumeGift};
use embermesh_store::volumes::{Listing, Marker, Room, Scan, StoredVolume, Writers};

use super::duties::ASK_AFTER_US;
use super::session::{Session, Transfer};
use super::{Error, VolumeKey, Volumes};
use crate::actions::ActionError;
use crate::actions::registry::entity::Action;
use crate::volumes::mounter::EXIT_PATIENCE;

impl Volumes {
    /// Returns the session, and the present files unless the primary knows them.
    pub(super) async fn on_begin(
        &self,
        key: &VolumeKey,
        begin: BeginCopy,
    ) -> Result<(u64, Option<VolumeChanges>), Error> {
        let BeginCopy { service, paths, primary, generation, digest, verify } = begin;
        let term = Term { generation, node: NodeId::new(&primary) };
        if self.is_leaving() && self.index().get(&key.id).is_none() {
            return Err(Objection::Draining.into());
        }
        let marker = Marker { namespace: key.namespace.clone(), service, paths };
        // A folder without a session may be deleted as a spare copy, so one lock covers both steps.
        let lock = self.lock_session(key).await?;
        self.create_for_copy(key.id.clone(), marker, Title::awaiting_copy(term.clone())).await?;
        let epoch = self.context.epoch().0;
        self.edit_locked(key, lock, move |volume, session| {
            volume.title.check_receives(&term)?;
            *session = None;
            if !volume.has_folders() {
                volume.set_title(Title::awaiting_copy(term.clone()))?;
                volume.make_folders()?;
            }
            volume.apply_journal()?;
            let present =
                volume.scan(&if verify { Scan::default() } else { volume.last_scan(epoch) }, Writers::Gone)?;
            volume.keep_scan(epoch, &present);
            let unknown =
                (present.listing.digest() != digest).then(|| present.listing.changes_since(&Listing::default()));
            Ok((Session::begin(session, Transfer::Copy { term, present, spool: volume.new_spool()? }, None), unknown))
        })
        .await
    }

    pub(super) async fn on_pieces(&self, key: &VolumeKey, number: u64, pieces: Vec<Bytes>) -> Result<(), Error> {
        self.edit(key, move |_, session| {
            let Some(Transfer::Copy { spool, .. }) = Session::find(session, number) else {
                return Err(Session::lost());
            };
            // On a full disk, the spool gives its room back at once.
            spool.add(&pieces).inspect_err(|_| *session = None)?;
            Ok(())
        })
        .await
    }

    pub(super) async fn on_commit(&self, key: &VolumeKey, number: u64, commit: CommitCopy) -> Result<(), Error> {
        let copy = Replica { node: self.context.id().clone(), as_of_ms: commit.as_of_ms };
        let epoch = self.context.epoch().0;
        let committed = self.edit(key, move |volume, session| {
            let Some((Transfer::Copy { term, present, spool }, _)) = Session::end(session, number) else {
                return Err(Session::lost());
            };
            let title = volume.title.received(term, copy)?;
            let wanted = present.listing.with(&commit.changes.unwrap_or_default())?;
            if wanted.digest() != commit.digest {
                return Err(Error::Other("the list of files is damaged".to_owned()));
            }
            volume.commit(&present.listing, &wanted, spool)?;
            volume.set_title(title)?;
            volume.apply_journal()?;
            volume.keep_scan(epoch, &volume.scan_after(&present, wanted)?);
            Ok(())
        });
        committed.await?;
        self.mounter.note_volume_changed(&key.id);
        self.tended(&key.id, |it| it.asks_at = self.now() + ASK_AFTER_US);
        if commit.is_last && self.would_give_away(key) { Err(Objection::Draining.into()) } else { Ok(()) }
    }

    /// Looks whether the folders are there, and opens none.
    pub(super) async fn on_has_copy(&self, key: &VolumeKey, as_of_ms: u64) -> Result<(), Error> {
        let is_it = |StoredVolume { marker, title, .. }: &StoredVolume| {
            let is_of_that_time = title.copy.as_ref().is_some_and(|copy| copy.as_of_ms == as_of_ms);
            marker.namespace == key.namespace && title.role == Role::Copy && is_of_that_time
        };
        let folder = self.index().get(&key.id).filter(|folder| is_it(&folder.volume)).ok_or(Objection::LacksCopy)?;
        if !self.on_disk(&folder.volume, |volume| Ok(volume.has_folders() && volume.marker_file().exists())).await? {
            return Err(Objection::LacksCopy.into());
        }
        self.tended(&key.id, |it| it.asks_at = self.now() + ASK_AFTER_US);
        Ok(())
    }

    /// An error is a veto.
    pub(super) async fn on_intent(&self, key: &VolumeKey, service: &str) -> Result<(), Error> {
        self.actions.look_up_at_peers(&key.namespace, service).await;
        let service = self.actions.registry().get_as::<Action>(&key.namespace, service).map_err(ActionError::from)?;
        let spec = self.actions.catalog().spec(&service);
        let gives_away = self.would_give_away(key);
        if let Some(veto) = self.context.driver().look(|core| core.placement().volume_veto(&spec, gives_away)) {
            return Err(veto.into());
        }
        self.containers.loader.fetch_ahead(&spec.action, &service).await.map(drop).map_err(|(_, why)| Error::Other(why))
    }

    pub(super) async fn on_gift(self: &Arc<Self>, key: &VolumeKey, gift: VolumeGift) -> Result<(), Error> {
        let term = Term { generation: gift.generation, node: self.context.id().clone() };
        let at_giver = Replica { node: NodeId::new(&gift.giver), as_of_ms: gift.as_of_ms };
        // The giver has a copy, and another would delay the start.
        self.tended(&key.id, |it| it.pace.note_end(self.now(), self.now(), Some(Outcome::default())));
        let copy = self.open(key).await?;
        if copy.title.role != Role::Primary {
            self.mounter.set_last_version(&copy, Some(gift.version).filter(|it| !it.is_empty())).await;
        }
        let volume = self.retitle(key, |title| title.taken(term, at_giver)).await?;
        if self.is_primary(&volume) {
            self.context.record_history(Fact::VolumeTaken { giver: NodeId::new(&gift.giver) });
            self.publish(&volume).await?;
            self.pass_on_if_draining(key);
        }
        Ok(())
    }

    pub(super) async fn recover(self: &Arc<Self>, key: &VolumeKey, generation: u64) -> Result<(), Error> {
        let own = self.context.id().clone();
        let copy = self.open(key).await?;
        let room = Room::before_change(self.size_mb(&copy));
        self.mounter.store_ahead(&copy, room).await.ok();
        let fence = self.mounter.fence_volume(&copy, EXIT_PATIENCE).await;
        let volume = self.retitle(key, move |title| title.recovered(&own, generation)).await?;
        let snapshot = match fence {
            Ok(_fence) => {
                self.mounter.set_last_version(&volume, self.version_of_copy(&copy)).await;
                self.mounter.take_snapshot(&volume, room, Cause::Recovery).await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = snapshot {
            tracing::warn!(volume = key.id, %error, "a volume is recovered without a snapshot");
        }
        tracing::warn!(
            volume = key.id,
            service = volume.marker.service,
            "an operator has recovered a volume from its copy"
        );
        self.tended(&key.id, |it| (it.pace, it.heir) = Default::default());
        self.publish(&volume).await?;
        self.pass_on_if_draining(key);
        Ok(())
    }

    /// The version that was published when the copy was made. A later one needs its own snapshot before it starts on these files.
    pub(super) fn version_of_copy(&self, copy: &StoredVolume) -> Option<String> {
        let as_of_ms = copy.title.copy.as_ref().map_or(u64::MAX, |replica| replica.as_of_ms);
        let revisions = Vec::from_iter(self.service_of(copy)?.revisions());
        revisions.iter().find(|it| it.updated_ms <= as_of_ms).or(revisions.last()).map(|it| it.version.clone())
    }

    pub(super) async fn create_for_copy(&self, id: String, marker: Marker, title: Title) -> io::Result<()> {
        let (creating, index) = (self.creating.clone(), self.index().clone());
        let create = move |root: &Path| {
            let _alone = creating.lock();
            match StoredVolume::create(root, id, marker, title) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                outcome => outcome.map(|volume| index.note_change(&volume.id)),
            }
        };
        self.mounter.in_volumes(create).await
    }
}
