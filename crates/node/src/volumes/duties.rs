//! Looks at each folder every few seconds, and does what its title asks for. So a restart continues whatever was left undone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::output::IntentKind;
use embermesh_core::volume::{Duty, Role};
use embermesh_core::{Input, NodeId, Time};
use embermesh_store::volumes::StoredVolume;
use tokio::time::{Instant, timeout};

use super::moving::undelivered;
use super::{Error, VolumeKey, Volumes, new_id};
use crate::containers::volumes::EXIT_PATIENCE;
use crate::tenants::shared_room::SharedRoom;

const LOOK_EVERY: Duration = Duration::from_secs(2);
const COPIES_AT_ONCE: u32 = 3;
const COPIES_OF_NAMESPACE: u32 = 2;
/// How often a copy's node asks whether it is still needed.
const ASK_EVERY: Duration = Duration::from_secs(600);

impl Volumes {
    pub(crate) async fn tend(self: Arc<Self>) {
        let copies = SharedRoom::new(COPIES_AT_ONCE, COPIES_OF_NAMESPACE);
        loop {
            timeout(LOOK_EVERY, self.changed.notified()).await.ok();
            let Ok(all) = self.all().await else { continue };
            let mut all = Vec::from_iter(all.into_iter().flatten());
            all.sort_by_key(|volume| volume.title.copy.as_ref().map(|copy| copy.as_of_ms));
            self.tidy(&all);
            for id in self.containers.take_resting_volumes() {
                self.tended(&id, |it| it.pace.note_pause());
            }
            let views =
                all.iter().filter(|volume| volume.title.role != Role::Copy).map(|it| self.view_of(it)).collect();
            *self.last_views.lock() = views;
            all.iter().for_each(|volume| _ = self.begin_duty(volume, &copies));
        }
    }

    pub(super) fn now(&self) -> Time {
        Time::default() + self.context.lifecycle().uptime().as_micros() as u64
    }

    pub(super) fn note_copy(&self, id: &str, began: Time, has_failed: bool) {
        self.tended(id, |it| it.pace.note_end(began, self.now(), has_failed));
    }

    fn tidy(&self, all: &[StoredVolume]) {
        let ids = BTreeSet::from_iter(all.iter().map(|volume| &volume.id));
        self.by_id.lock().retain(|id, it| {
            let is_open = it.session.try_lock().is_ok_and(|mut session| {
                session.take_if(|session| session.is_abandoned());
                session.is_some()
            });
            is_open || ids.contains(id) || Arc::strong_count(&it.job) > 1 || Arc::strong_count(&it.session) > 1
        });
    }

    fn duty_of(&self, volume: &StoredVolume) -> Option<Duty> {
        let duty = volume.title.duty(self.context.id(), self.published_term(volume).as_ref())?;
        (!matches!(duty, Duty::Publish | Duty::Copy) || self.service_of(volume).is_some()).then_some(duty)
    }

    /// `None` if nothing is due.
    fn begin_duty(self: &Arc<Self>, volume: &StoredVolume, copies: &SharedRoom) -> Option<()> {
        let duty = self.duty_of(volume)?;
        let job = self.tended(&volume.id, |it| it.job.clone()).try_lock_owned().ok()?;
        let place = if duty == Duty::Copy { Some(copies.try_take_one(&volume.marker.namespace)?) } else { None };
        let is_holder_away =
            volume.title.copy.as_ref().is_some_and(|copy| !self.membership.peers().is_live(&copy.node));
        let is_due = self.tended(&volume.id, |it| match duty {
            Duty::Copy => it.pace.begins(self.now(), is_holder_away),
            _ => it.rest.is_none_or(|(last, until)| last != duty || until <= Instant::now()),
        });
        let volumes = is_due.then(|| self.clone())?;
        let key = VolumeKey::of(volume);
        self.context.lifecycle().for_one_call(Box::pin(async move {
            let problem = volumes.perform(&key, duty).await.err().map(|error| error.to_string());
            let until = Instant::now() + if duty == Duty::AskIfSpare { ASK_EVERY } else { LOOK_EVERY };
            volumes.tended(&key.id, |it| {
                if problem.is_some() && problem != it.problem {
                    tracing::warn!(volume = key.id, ?duty, problem, "work on a volume has failed; retrying");
                }
                it.problem = problem;
                it.rest = Some((duty, until));
            });
            drop((job, place));
            volumes.changed.notify_one();
        }));
        Some(())
    }

    async fn perform(self: &Arc<Self>, key: &VolumeKey, duty: Duty) -> Result<(), Error> {
        let volume = self.open(key).await?;
        match duty {
            _ if self.duty_of(&volume) != Some(duty) => Ok(()),
            Duty::Publish => self.publish(&volume).await,
            Duty::Copy => {
                let began = self.now();
                let copied = Box::pin(self.copy_to_best_peer(&volume)).await;
                self.note_copy(&key.id, began, copied.is_err());
                copied
            }
            Duty::Deliver => self.deliver(&volume).await.map_err(|_| undelivered(&volume.title.term.node)),
            Duty::SetAside => self.set_aside(&volume).await,
            Duty::AskIfSpare => self.delete_if_spare(&volume).await,
        }
    }

    /// The best first.
    pub(super) fn copiers_of(&self, volume: &StoredVolume) -> Result<Vec<NodeId>, Error> {
        let spec = self.spec_of(volume)?;
        let holder = volume.title.copy.as_ref().map(|copy| &copy.node);
        Ok(self.context.driver().look(|core| core.volume_copiers(&spec, holder)))
    }

    async fn copy_to_best_peer(self: &Arc<Self>, volume: &StoredVolume) -> Result<(), Error> {
        let peers = self.copiers_of(volume)?;
        let peer = self.tended(&volume.id, |it| it.pace.choose(&peers));
        let peer = peer.ok_or_else(|| Error::Other("no live peer could run its service".to_owned()))?;
        self.copy(volume, peer, false).await.map(drop)
    }

    async fn set_aside(&self, volume: &StoredVolume) -> Result<(), Error> {
        if let Some(container) = self.containers.volume_user(&volume.id) {
            self.context.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
        }
        let _fence = self.containers.fence_volume(volume, EXIT_PATIENCE).await?;
        let title = volume.title.clone();
        self.edit(&VolumeKey::of(volume), move |volume, session| {
            if volume.title == title {
                let id = new_id();
                tracing::warn!(volume = volume.id, id, "the files of a volume are superseded, and get another id");
                *session = None;
                volume.apply_journal()?;
                volume.set_title(title.superseded())?;
                volume.clone().rename(&id)?;
            }
            Ok(())
        })
        .await
    }

    async fn delete_if_spare(self: &Arc<Self>, volume: &StoredVolume) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let Some(published) = self.published_term(volume) else { return Ok(()) };
        let Ok(Some(primary)) = self.title_at(&published.node, &key).await else { return Ok(()) };
        let own = self.context.id().clone();
        self.edit(&key, move |volume, session| {
            if session.is_none() && volume.title.is_spare(&own, &primary) {
                volume.clone().delete()?;
            }
            Ok(())
        })
        .await
    }
}
