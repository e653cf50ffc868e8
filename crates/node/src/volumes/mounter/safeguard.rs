//! Decides which starts need a snapshot first, and refuses another program that can't have one.

use std::io;
use std::time::Duration;

use embermesh_core::volume::snapshots::Cause;
use embermesh_proto::v1::PrepareUpdateCommand;
use embermesh_store::volumes::{Room, StoredVolume};
use tokio::time::timeout;

use super::Mounter;
use super::attempts::Fate;
use super::snapshots::unfinished;
use crate::actions::registry::entity::{Action, Collected as _, Secret};
use crate::containers::LocalContainer;

/// How long an update without a trial waits for its snapshot's pieces. Its client gives up after 30 s.
pub(crate) const UPDATE_PATIENCE: Duration = Duration::from_secs(20);

/// Whether a revision gets a snapshot before it has the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    None,
    /// The same program with other settings, or any with `--force`. It starts without one too.
    IfPossible,
    Required,
}

impl Mounter {
    /// Stores most of a trial's snapshot while the old container serves. An error says why the trial is refused.
    pub(super) async fn prepare_undo(&self, service: &Action) -> Result<(), String> {
        let Ok(Some((volume, size_mb))) = self.volume_of(service).await else { return Ok(()) };
        let need = self.need_of(service, &volume, true).await;
        if need == Need::None || !volume.title.is_primary_at(self.context.id()) {
            return Ok(());
        }
        let Err(error) = self.store_most(&volume, size_mb).await else { return Ok(()) };
        let why = error.to_string();
        if self.is_refused(need, &volume).await {
            self.change_attempt(service, |it| it.fate = Fate::Refused(why.clone()));
            return Err(why);
        }
        self.change_attempt(service, |it| it.obstacle = Some(why));
        Ok(())
    }

    /// The same for a version that gets no trial, before it is published.
    pub(crate) async fn prepare_update(&self, command: PrepareUpdateCommand) -> io::Result<()> {
        let PrepareUpdateCommand { namespace, volume, size_mb, forced_version } = command;
        let Ok(volume) = self.open_volume(&namespace, &volume).await else { return Ok(()) };
        if !forced_version.is_empty() {
            self.mounts.with(&volume.id, |it| it.forced_version = Some(forced_version));
            return Ok(());
        }
        // An update ends a trial that hangs, and so must not wait for that.
        if !matches!(self.pending_undo(&volume).await, Ok(None)) {
            return Ok(());
        }
        let stored = timeout(UPDATE_PATIENCE, self.store_most(&volume, size_mb)).await;
        match stored.unwrap_or_else(|_| Err(unfinished(UPDATE_PATIENCE))) {
            Err(error) if self.is_refused(Need::Required, &volume).await => Err(error),
            _ => Ok(()),
        }
    }

    /// Comes before the container gets the volume, whose turn the caller has. An error says why it must not start.
    pub(super) async fn safeguard(
        &self,
        local: &LocalContainer,
        volume: &StoredVolume,
        size_mb: u64,
        is_trial: bool,
    ) -> Result<(), String> {
        let service = &local.entry;
        if is_trial {
            return self.safeguard_trial(service, volume, size_mb).await;
        }
        // A command may be the only way to make room, and a leaked secret has to be replaced, so neither is ever refused.
        let is_command = local.is_one_off();
        let (need, cause) = match self.need_of(service, volume, false).await {
            _ if is_command => (Need::IfPossible, Cause::Command),
            Need::None if self.has_new_secret(service, volume).await => (Need::IfPossible, Cause::Deployment),
            need => (need, Cause::Deployment),
        };
        // Nobody is served until the snapshot is made, and only this step leaves its work to the next try.
        if need == Need::Required {
            self.store_most(volume, size_mb).await.ok();
        }
        if need != Need::None
            && let Err(error) = self.snapshot_before(service, volume, size_mb, cause, false).await
        {
            if self.is_refused(need, volume).await {
                return Err(format!(
                    "version {} does not start, since its volume can't be kept as a snapshot first: {error}. \
                     Roll it back, or go on without one by `embermesh deploy --force`",
                    service.version
                ));
            }
            self.table.tell(local, &format!("it starts without a snapshot of its volume: {error}"));
        }
        if !is_command {
            self.set_last_version(volume, Some(service.version.clone())).await;
        }
        Ok(())
    }

    pub(crate) async fn set_last_version(&self, volume: &StoredVolume, version: Option<String>) {
        let volume = volume.clone();
        let set = self.in_volumes(move |_| {
            volume.set_last_version(version.as_deref());
            Ok(())
        });
        set.await.ok();
    }

    async fn safeguard_trial(&self, service: &Action, volume: &StoredVolume, size_mb: u64) -> Result<(), String> {
        let need = self.need_of(service, volume, true).await;
        let taken = match self.attempt_of(service).and_then(|attempt| attempt.obstacle) {
            _ if need == Need::None => Ok(Fate::Restarted),
            Some(obstacle) => Err(obstacle),
            None => {
                let taken = self.snapshot_before(service, volume, size_mb, Cause::Deployment, true).await;
                taken.map(Fate::Pending).map_err(|error| error.to_string())
            }
        };
        let (fate, outcome) = match taken {
            Ok(fate) => (fate, Ok(())),
            Err(why) if self.is_refused(need, volume).await => (Fate::Refused(why.clone()), Err(why)),
            Err(why) => {
                tracing::warn!(volume = volume.id, why, "a deployment's changes to a volume can't be undone");
                (Fate::Unprotected(why), Ok(()))
            }
        };
        self.change_attempt(service, |it| it.fate = fate);
        outcome
    }

    /// Only a trial can be undone by itself.
    async fn snapshot_before(
        &self,
        service: &Action,
        volume: &StoredVolume,
        size_mb: u64,
        cause: Cause,
        is_trial: bool,
    ) -> io::Result<u64> {
        let undo = is_trial.then(|| self.undo_to(0, volume, service.revision.to_string()));
        let heir = is_trial.then(|| self.actions.registry().revision_label(service));
        self.end_earlier_users(volume, heir.as_deref()).await?;
        self.take_snapshot_for(Some(service), volume, Room::before_change(size_mb), cause, undo).await
    }

    /// Fails only for want of room or time. Other errors may be gone once the old container has stopped.
    async fn store_most(&self, volume: &StoredVolume, size_mb: u64) -> io::Result<()> {
        match self.store_ahead(volume, Room::before_change(size_mb)).await {
            Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::StorageFull) => Err(error),
            _ => Ok(()),
        }
    }

    /// Compares the revision with the version that has had the files last. That need not be the published one.
    async fn need_of(&self, service: &Action, volume: &StoredVolume, is_trial: bool) -> Need {
        let stored = volume.clone();
        let last = self.in_volumes(move |_| Ok(stored.last_version())).await.ok().flatten();
        if !is_trial && last.as_ref().is_none_or(|last| *last == service.version) {
            return Need::None;
        }
        let published = self.actions.registry().get(&service.namespace, &service.name);
        let mut revisions = published.as_ref().and_then(Action::of).into_iter().flat_map(Action::revisions);
        let before = revisions.find(|it| last.as_ref().is_none_or(|last| *last == it.version));
        let options = self.attempt_of(service).filter(|_| is_trial).map(|attempt| attempt.options);
        let is_forced = match options {
            Some(options) => options.force,
            None => self.mounts.with(&volume.id, |it| it.forced_version.as_ref() == Some(&service.version)),
        };
        match before.filter(|before| service.runs_like(before) && !options.is_some_and(|it| it.releases)) {
            Some(before) if service.changes_since(&before).is_empty() => Need::None,
            None if !is_forced => Need::Required,
            _ => Need::IfPossible,
        }
    }

    /// After a snapshot has failed. An empty volume has nothing to lose.
    async fn is_refused(&self, need: Need, volume: &StoredVolume) -> bool {
        let volume = volume.clone();
        need == Need::Required && !self.in_volumes(move |_| Ok(volume.is_empty())).await.unwrap_or(false)
    }

    /// Whether one of its secrets was set after the newest snapshot. That is told once. A volume without any has just arrived.
    async fn has_new_secret(&self, service: &Action, volume: &StoredVolume) -> bool {
        let set_ms = |name: String| {
            Some(self.actions.registry().get(&service.namespace, &Secret::entry_name(&name))?.updated_ms)
        };
        let Some(set_ms) = service.secret_names().filter_map(set_ms).max() else { return false };
        if self.mounts.with(&volume.id, |it| std::mem::replace(&mut it.secret_set_ms, set_ms)) == set_ms {
            return false;
        }
        let volume = volume.clone();
        let kept = self.in_volumes(move |_| volume.kept_snapshots()).await;
        kept.is_ok_and(|kept| kept.oldest_first.last().is_some_and(|newest| newest.taken.at_ms < set_ms))
    }
}
