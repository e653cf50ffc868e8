//! Gives the old revision its files back if a new one fails before it has served anyone.
//!
//! ```text
//! snapshot, undo begun ─► the trial's container has the volume ─► passed ─► published ─► the undo ends
//!                                                     └─► it has gone unpublished ─► the snapshot's files are put back
//! ```
//!
//! Whoever wants the files *settles* a pending undo first: a container, a copy, a move or a fill. So nothing rests on the task
//! that began the deployment, or on this epoch.

use std::io;
use std::time::Duration;

use embermesh_core::volume::snapshots::{Cause, Undo};
use embermesh_proto::v1::TrialReply;
use embermesh_store::volumes::{Room, StoredVolume};
use tokio::time::{sleep, timeout};

use super::snapshots::{AHEAD_PATIENCE, STOPPED_PATIENCE, too_slow};
use crate::actions::registry::entity::{Action, Collected as _};
use crate::containers::Containers;
use crate::containers::trials::Verdict;

/// What the snapshot and the undo may add to a trial.
pub(in crate::containers) const UNDO_PATIENCE: Duration =
    AHEAD_PATIENCE.saturating_add(STOPPED_PATIENCE).saturating_add(SETTLE_PATIENCE);
const SETTLE_PATIENCE: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(50);

impl Containers {
    pub(in crate::containers) async fn prepare_undo(&self, service: &Action) {
        let Ok(Some((volume, size_mb))) = self.volume_of(service).await else { return };
        if self.is_restart(service) || !volume.title.is_primary_at(self.context.id()) {
            return;
        }
        // Another try would only keep the visitors waiting.
        if let Err(error) = self.store_ahead(&volume, Room::of_volume(size_mb)).await
            && matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::StorageFull)
        {
            self.note_no_undo(&volume.id, service.revision.to_string(), &error);
        }
    }

    /// Comes before a container of another version gets the volume. Only a trial can be undone by itself.
    pub(super) async fn snapshot_for(&self, service: &Action, volume: &StoredVolume, size_mb: u64, is_trial: bool) {
        let tried = service.revision.to_string();
        let is_new = match is_trial {
            true => !self.is_restart(service) && self.why_no_undo(&volume.id, &tried).is_none(),
            false => {
                let volume = volume.clone();
                let last = self.in_volumes(move |_| Ok(volume.last_version())).await;
                last.is_ok_and(|last| last.is_some_and(|last| last != service.version))
            }
        };
        if is_new {
            let undo = is_trial.then(|| self.undo_to(0, volume, tried.clone()));
            let taken = async {
                self.end_earlier_users(volume).await?;
                self.take_snapshot(volume, Room::of_volume(size_mb), Cause::Deployment, undo).await
            };
            if let Err(error) = taken.await {
                self.note_no_undo(&volume.id, tried, &error);
            }
        }
        if !is_trial {
            self.set_last_version(volume, Some(service.version.clone())).await;
        }
    }

    pub(crate) async fn set_last_version(&self, volume: &StoredVolume, version: Option<String>) {
        let volume = volume.clone();
        let set = self.in_volumes(move |_| {
            volume.set_last_version(version.as_deref());
            Ok(())
        });
        set.await.ok();
    }

    /// Adds what has become of the volume. A revision that could still be undone as untried must not be published.
    pub(in crate::containers) async fn conclude_undo(&self, service: &Action, verdict: Verdict) -> Verdict {
        let Some(id) = service.volume().and_then(|volume| Some(volume.place?.id)) else { return verdict };
        let tried = service.revision.to_string();
        if verdict.as_ref().is_ok_and(|reply| reply.error.is_empty()) {
            self.note_trial_passed(service).await.map_err(|error| format!("its volume can't be written: {error}"))?;
        } else if verdict.is_ok() && self.is_restart(service) {
            self.note_no_undo(&id, tried.clone(), &io::Error::other("a restart makes none"));
        } else if let Ok(Some((volume, _))) = self.volume_of(service).await
            && self.pending_undo(&volume).await.is_ok_and(|undo| undo.is_some_and(|undo| undo.tried == tried))
            && let Err(error) = self.await_settled(&volume).await
        {
            self.note_no_undo(&id, tried.clone(), &error);
        }
        match (verdict, self.why_no_undo(&id, &tried)) {
            (verdict, None) => verdict.map(|reply| TrialReply { volume_is_unchanged: true, ..reply }),
            (Ok(reply), Some(why_no_undo)) => Ok(TrialReply { why_no_undo, ..reply }),
            (Err(error), Some(why_no_undo)) => Ok(TrialReply { error, why_no_undo, ..TrialReply::default() }),
        }
    }

    /// Waits until the changes of a deployment that is under way are kept or undone.
    pub(crate) async fn await_settled(&self, volume: &StoredVolume) -> io::Result<()> {
        let settled = async {
            while let Some(undo) = self.pending_undo(volume).await? {
                let turn = self.mounts.with(&volume.id, |it| it.turn.clone()).try_lock_owned();
                if turn.is_ok() || !self.is_harmless(volume, &undo) {
                    self.settle_undo(volume, turn.is_ok()).await?;
                } else {
                    sleep(LOOK_EVERY).await;
                }
            }
            Ok(())
        };
        timeout(SETTLE_PATIENCE, settled).await.map_err(|_| too_slow(SETTLE_PATIENCE))?
    }

    /// Puts the files of that snapshot back. The caller has fenced the volume.
    pub(crate) async fn go_back(&self, volume: &StoredVolume, snapshot: u64) -> io::Result<()> {
        let lock = self.lock_snapshots(&volume.id).await?;
        let undo = self.undo_to(snapshot, volume, String::new());
        let (id, volume) = (volume.id.clone(), volume.clone());
        let undone = self.in_volumes(move |_| {
            let _lock = lock;
            volume.begin_undo(&undo)?;
            volume.undo(&undo, undo.epoch)?
        });
        let undone = undone.await;
        self.note_volume_changed(&id);
        undone
    }

    /// Without the volume's turn, it can only keep the changes.
    pub(super) async fn settle_undo(&self, volume: &StoredVolume, has_turn: bool) -> io::Result<()> {
        if self.pending_undo(volume).await?.is_none() {
            return Ok(());
        }
        let lock = self.lock_snapshots(&volume.id).await?;
        let Some(undo) = self.pending_undo(volume).await? else { return Ok(()) };
        let is_undone = self.is_harmless(volume, &undo);
        if is_undone && !has_turn {
            return Ok(());
        }
        if is_undone {
            self.end_earlier_users(volume).await?;
            tracing::info!(volume = volume.id, undo.snapshot, "a failed deployment's changes to a volume are undone");
        }
        let (mounts, volume) = (self.mounts.clone(), volume.clone());
        let epoch = self.context.epoch().0;
        self.in_volumes(move |_| {
            let _lock = lock;
            if !is_undone {
                return volume.end_undo(&undo);
            }
            let failure = volume.undo(&undo, epoch)?.err();
            mounts.with(&volume.id, |it| {
                it.note_change();
                it.no_undo = failure.map(|error| (undo.tried, error.to_string())).or(it.no_undo.take());
            });
            Ok(())
        })
        .await
    }

    async fn note_trial_passed(&self, service: &Action) -> io::Result<()> {
        let Some((volume, _)) = self.volume_of(service).await? else { return Ok(()) };
        self.set_last_version(&volume, Some(service.version.clone())).await;
        let tried = service.revision.to_string();
        if self.pending_undo(&volume).await?.is_none_or(|undo| undo.tried != tried) {
            return Ok(());
        }
        let lock = self.lock_snapshots(&volume.id).await?;
        // If its container has gone already, the revision starts again on the old files.
        let has_container = self.volume_user(&volume.id).is_some();
        self.in_volumes(move |_| {
            let _lock = lock;
            let is_own = volume.pending_undo()?.is_some_and(|undo| undo.tried == tried && !undo.has_passed);
            if is_own && has_container { volume.note_trial_passed() } else { Ok(()) }
        })
        .await
    }

    fn undo_to(&self, snapshot: u64, volume: &StoredVolume, tried: String) -> Undo {
        let published = self.published_revision(volume);
        Undo { snapshot, tried, published, epoch: self.context.epoch().0, has_passed: false }
    }

    fn is_harmless(&self, volume: &StoredVolume, undo: &Undo) -> bool {
        undo.is_harmless(self.context.epoch().0, self.published_revision(volume).as_deref())
    }

    fn published_revision(&self, StoredVolume { marker, .. }: &StoredVolume) -> Option<String> {
        Some(self.actions.registry().get_any(&marker.namespace, &marker.service)?.revision.to_string())
    }

    /// The same program starts after each eviction too.
    fn is_restart(&self, service: &Action) -> bool {
        let published = self.actions.registry().get(&service.namespace, &service.name);
        let published = published.as_ref().and_then(Action::of);
        published.is_some_and(|published| service.changes_since(published).is_empty() && !published.follows_tag())
    }

    /// With the size that it may have.
    async fn volume_of(&self, service: &Action) -> io::Result<Option<(StoredVolume, u64)>> {
        let Some((place, size_mb)) = service.volume().and_then(|it| Some((it.place?, it.size_mb))) else {
            return Ok(None);
        };
        let volume = self.open_volume(&service.namespace, &place.id).await?;
        Ok((volume.marker.service == service.name).then_some((volume, size_mb)))
    }

    async fn pending_undo(&self, volume: &StoredVolume) -> io::Result<Option<Undo>> {
        let volume = volume.clone();
        self.in_volumes(move |_| volume.pending_undo()).await
    }

    fn note_no_undo(&self, id: &str, revision: String, error: &io::Error) {
        tracing::warn!(volume = id, revision, %error, "a deployment's changes to a volume can't be undone");
        self.mounts.with(id, |it| it.no_undo = Some((revision, error.to_string())));
    }

    fn why_no_undo(&self, id: &str, revision: &str) -> Option<String> {
        self.mounts.with(id, |it| it.no_undo.clone()).filter(|(of, _)| of == revision).map(|(_, why)| why)
    }
}
