//! Gives the old revision its files back if a new one fails before it has worked for anyone.
//!
//! ```text
//! snapshot, undo begun ─► the trial's container has the volume ─► it has gone ─► the snapshot's files are put back
//!                                      └─► exposed ─┬─► published ─► the undo ends            ▲
//!                                                   └─► it has gone ─► has it written since? ─┤ no
//!                                                                            └─► yes: the undo ends
//! ```
//!
//! A trial is *exposed* from the moment at which others may rely on its writes: when a program starts that fetches its own
//! work, when a server reaches another service, or when it has passed. A release command is never exposed.
//!
//! Whoever wants the files *settles* a pending undo first: a container, a copy, a move or a fill. So nothing rests on the task
//! that began the deployment, or on this epoch.

use std::io;
use std::time::Duration;

use embermesh_core::volume::snapshots::Undo;
use embermesh_proto::v1::TrialReply;
use embermesh_store::volumes::{Room, Spare, StoredVolume, UndoOutcome};
use tokio::time::{sleep, timeout};

use super::attempts::Fate;
use super::snapshots::{AHEAD_PATIENCE, STOPPED_PATIENCE, too_slow};
use super::{Mount, Mounter};
use crate::actions::registry::entity::Action;
use crate::containers::trials::Verdict;

/// What the snapshot and the undo may add to a trial.
pub(super) const UNDO_PATIENCE: Duration =
    AHEAD_PATIENCE.saturating_add(STOPPED_PATIENCE).saturating_add(SETTLE_PATIENCE);
const SETTLE_PATIENCE: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(50);

impl Mounter {
    /// Adds what has become of the volume. A revision that could still be undone as untried must not be published.
    pub(super) async fn conclude_undo(&self, service: &Action, mut verdict: Verdict) -> Verdict {
        let has_passed = |verdict: &Verdict| verdict.as_ref().is_ok_and(|reply| reply.error.is_empty());
        if has_passed(&verdict)
            && let Err(error) = self.note_trial_passed(service).await
        {
            verdict = Ok(TrialReply { error: error.to_string(), ..TrialReply::default() });
        }
        if !has_passed(&verdict)
            && self.attempt_of(service).is_some_and(|attempt| matches!(attempt.fate, Fate::Pending(_)))
            && let Ok(Some((volume, _))) = self.volume_of(service).await
            && let Err(error) = self.await_fate(&volume).await
        {
            tracing::warn!(volume = volume.id, %error, "a deployment's changes to a volume are not undone yet");
        }
        match self.attempt_of(service) {
            Some(attempt) => attempt.fate.add_to(verdict, service),
            None => verdict,
        }
    }

    /// Comes before a container's connection to another service is passed on.
    pub(super) async fn note_contact(&self, container: u64) {
        let Some(id) = self.mounts.id_of(container) else { return };
        let Some(local) = self.table.get(container).filter(|local| !local.is_one_off()) else { return };
        self.mounts.with(&id, |it| it.had_contact = true);
        if !self.trials.has_revision(&local.entry) {
            return;
        }
        let exposed = async {
            let volume = self.open_volume(&local.entry.namespace, &id).await?;
            self.expose_trial(&volume, &local.entry).await
        };
        if let Err(error) = exposed.await {
            tracing::warn!(volume = id, %error, "a trial's contact with another service was not noted");
        }
    }

    /// Waits until the changes of a deployment that is under way are kept or undone.
    pub(crate) async fn await_settled(&self, volume: &StoredVolume) -> io::Result<()> {
        let settled = async {
            while let Some(undo) = self.pending_undo(volume).await? {
                let turn = self.mounts.with(&volume.id, |it| it.turn.clone()).try_lock_owned();
                if turn.is_ok() || !self.is_unpublished(volume, &undo) {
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
    pub(crate) async fn go_back(&self, volume: &StoredVolume, snapshot: u64) -> io::Result<UndoOutcome> {
        let lock = self.lock_snapshots(&volume.id).await?;
        let undo = self.undo_to(snapshot, volume, String::new());
        let room = self.room_for_replaced(volume);
        let now_ms = self.context.wall_ms();
        let (id, volume) = (volume.id.clone(), volume.clone());
        let undone = self.in_volumes(move |_| {
            let _lock = lock;
            volume.begin_undo(&undo)?;
            volume.undo(&undo, room, false, now_ms, undo.epoch)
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
        let is_unpublished = self.is_unpublished(volume, &undo);
        if is_unpublished && !has_turn {
            return Ok(());
        }
        if is_unpublished {
            self.end_earlier_users(volume, None).await?;
        }
        let room = self.room_for_replaced(volume);
        let now_ms = self.context.wall_ms();
        // A release command works for nobody, so its changes are undone even if no snapshot can keep them.
        let is_of_release =
            self.mounts.with(&volume.id, |it| it.attempts.get(&undo.tried).is_some_and(|it| !it.had_server));
        let epoch = self.context.epoch().0;
        let (mounts, volume) = (self.mounts.clone(), volume.clone());
        self.in_volumes(move |_| {
            let _lock = lock;
            let outcome = if is_unpublished {
                let outcome = volume.undo(&undo, room, is_of_release, now_ms, epoch)?;
                tracing::info!(
                    volume = volume.id,
                    undo.snapshot,
                    ?outcome,
                    "a failed deployment's changes are settled"
                );
                mounts.with(&volume.id, Mount::note_change);
                outcome
            } else {
                volume.end_undo(&undo)?;
                UndoOutcome::Kept
            };
            mounts.note_settled(&volume.id, undo.snapshot, outcome);
            Ok(())
        })
        .await
    }

    /// From now on, what that revision writes in its trial is not undone.
    pub(super) async fn expose_trial(&self, volume: &StoredVolume, service: &Action) -> io::Result<()> {
        let tried = service.revision.to_string();
        if self.pending_undo(volume).await?.is_none_or(|undo| undo.tried != tried || undo.is_exposed) {
            return Ok(());
        }
        let lock = self.lock_snapshots(&volume.id).await?;
        let volume = volume.clone();
        self.in_volumes(move |_| {
            let _lock = lock;
            let is_own = volume.pending_undo()?.is_some_and(|undo| undo.tried == tried && !undo.is_exposed);
            if is_own { volume.expose_trial() } else { Ok(()) }
        })
        .await
    }

    /// Whoever has settled the undo notes the outcome before it gives the lock back.
    async fn await_fate(&self, volume: &StoredVolume) -> io::Result<()> {
        self.await_settled(volume).await?;
        self.lock_snapshots(&volume.id).await.map(drop)
    }

    /// Fails if the files may lack what the trial has written, such as its migration.
    async fn note_trial_passed(&self, service: &Action) -> io::Result<()> {
        let unwritable = |error| io::Error::other(format!("Its volume can't be written: {error}"));
        let Some((volume, _)) = self.volume_of(service).await.map_err(unwritable)? else { return Ok(()) };
        // A worker may have exited with 0 since its start. A crash has failed its trial.
        let may_end = service.service().is_some_and(|it| it.worker);
        let check_runs = || match self.attempt_of(service).map(|attempt| attempt.fate) {
            Some(Fate::Pending(_)) if may_end || self.volume_user(&volume.id).is_some() => Ok(()),
            Some(Fate::Pending(_) | Fate::Undone(_)) => {
                Err(io::Error::other("Its container has ended after its start"))
            }
            _ => Ok(()),
        };
        check_runs()?;
        self.expose_trial(&volume, service).await.map_err(unwritable)?;
        if may_end {
            // An undo that is under way has noted its outcome by then.
            drop(self.lock_snapshots(&volume.id).await.map_err(unwritable)?);
        }
        check_runs()?;
        self.set_last_version(&volume, Some(service.version.clone())).await;
        Ok(())
    }

    pub(super) fn undo_to(&self, snapshot: u64, volume: &StoredVolume, tried: String) -> Undo {
        let published = self.published_revision(volume);
        Undo { snapshot, tried, published, epoch: self.context.epoch().0, is_exposed: false }
    }

    fn is_unpublished(&self, volume: &StoredVolume, undo: &Undo) -> bool {
        undo.is_unpublished(self.context.epoch().0, self.published_revision(volume).as_deref())
    }

    /// Their only copy is worth the disk's margin. A first deployment has no published size.
    fn room_for_replaced(&self, volume: &StoredVolume) -> Room {
        Room { spare: Spare::Bytes(0), ..Room::of_volume(self.published_volume(volume).unwrap_or_default().size_mb) }
    }

    fn published_revision(&self, StoredVolume { marker, .. }: &StoredVolume) -> Option<String> {
        Some(self.actions.registry().get_any(&marker.namespace, &marker.service)?.revision.to_string())
    }

    /// With the size that it may have.
    pub(super) async fn volume_of(&self, service: &Action) -> io::Result<Option<(StoredVolume, u64)>> {
        let Some((place, size_mb)) = service.volume().and_then(|it| Some((it.place?, it.size_mb))) else {
            return Ok(None);
        };
        let volume = self.open_volume(&service.namespace, &place.id).await?;
        Ok((volume.marker.service == service.name).then_some((volume, size_mb)))
    }

    pub(super) async fn pending_undo(&self, volume: &StoredVolume) -> io::Result<Option<Undo>> {
        let volume = volume.clone();
        self.in_volumes(move |_| volume.pending_undo()).await
    }
}
