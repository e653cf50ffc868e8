//! Looks at each folder every few seconds, and does what its title and its snapshots ask for. So a restart continues whatever
//! was left undone. The look is at the index: a volume whose service rests costs no read of the disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Time;
use embermesh_core::time::SECOND;
use embermesh_core::volume::pace::Backoff;
use embermesh_core::volume::snapshots::{expired, is_daily_due, next_to_make_room};
use embermesh_core::volume::{Duty, Role};
use embermesh_store::volumes::StoredVolume;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::moving::undelivered;
use super::{Error, Tended, VolumeKey, Volumes, new_id};
use crate::tenants::shared_room::{SharedRoom, Taken};
use crate::volumes::mounter::{EXIT_PATIENCE, Folder};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// For the volumes that have changed.
const GLANCE_EVERY: Duration = Duration::from_millis(250);
const COPIES_AT_ONCE: u32 = 3;
const COPIES_OF_NAMESPACE: u32 = 2;
/// A copy's node asks whether it is still needed, once its primary has not called for so long.
pub(super) const ASK_AFTER_US: u64 = 900 * SECOND;
/// A volume without any snapshot has just arrived, or its node has just been upgraded.
const FIRST_DAILY_US: u64 = 600 * SECOND;
/// After a daily snapshot that has failed, or has found no change.
const NEXT_DAILY_US: u64 = 3_600 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chore {
    /// Keep or undo the changes of a deployment.
    Settle,
    Duty(Duty),
    /// Remove the snapshots that have expired.
    Prune,
    /// Remove one, since the disk is full.
    GiveWay,
    Daily,
}

pub(super) struct Failure {
    chore: Chore,
    backoff: Backoff,
    pub(super) problem: String,
}

/// A chore may be due that reads the whole volume, and too many of those are under way.
struct NoPlace;

impl Volumes {
    pub(crate) async fn tend(self: Arc<Self>) {
        let places = SharedRoom::new(COPIES_AT_ONCE, COPIES_OF_NAMESPACE);
        loop {
            let next_look = Instant::now() + LOOK_EVERY;
            self.mounter.refresh_volumes().await;
            let mut all = self.index().all();
            all.sort_by_key(|folder| folder.volume.title.copy.as_ref().map(|copy| copy.as_of_ms));
            self.tidy();
            self.give_way(&all).await;
            // By namespace. The end of a chore then costs one look, and not one at each folder.
            let mut waiting: BTreeMap<&str, VecDeque<&str>> = BTreeMap::new();
            for folder in all.iter().filter(|folder| self.begin_chore(folder, &places).is_err()) {
                waiting.entry(&folder.volume.marker.namespace).or_default().push_back(&folder.volume.id);
            }
            while Instant::now() < next_look {
                let next_glance = if all.is_empty() { next_look } else { next_look.min(Instant::now() + GLANCE_EVERY) };
                timeout_at(next_glance, self.index().woken()).await.ok();
                for queue in waiting.values_mut() {
                    while let Some(id) = queue.front()
                        && self.index().get(id).is_none_or(|folder| self.begin_chore(&folder, &places).is_ok())
                    {
                        queue.pop_front();
                    }
                }
                self.follow_changes(&places);
                for folder in self.mounter.refresh_volumes().await {
                    self.begin_chore(&folder, &places).ok();
                }
            }
        }
    }

    pub(super) fn now(&self) -> Time {
        Time::default() + self.context.lifecycle().uptime().as_micros() as u64
    }

    pub(super) fn duty_of(&self, volume: &StoredVolume) -> Option<Duty> {
        let duty = volume.title.duty(self.context.id(), self.published_term(volume).as_ref())?;
        (!matches!(duty, Duty::Publish | Duty::Copy) || self.service_of(volume).is_some()).then_some(duty)
    }

    /// A volume whose copies keep failing is left to the slower look at all folders.
    fn follow_changes(self: &Arc<Self>, places: &SharedRoom) {
        self.mounter.seals.notice_writes();
        self.mounter.seals.retain_lagging(|id| {
            let folder = self.index().get(id).filter(|folder| self.duty_of(&folder.volume) == Some(Duty::Copy));
            let Some(folder) = folder.filter(|_| !self.tended(id, |it| it.pace.is_failing())) else { return false };
            self.begin_chore(&folder, places).ok();
            true
        });
    }

    fn tidy(&self) {
        self.mounter.seals.retain(|id| self.index().get(id).is_some());
        self.by_id.lock().retain(|id, it| {
            it.pulls.retain(|pull| !pull.is_abandoned());
            let is_open = it.session.try_lock().is_ok_and(|mut session| {
                session.take_if(|session| session.is_abandoned());
                session.is_some()
            });
            let is_held = Arc::strong_count(&it.job) > 1 || Arc::strong_count(&it.session) > 1;
            is_open || is_held || self.index().get(id).is_some()
        });
    }

    /// On a full disk, the volume with the node's oldest snapshot loses one with each look.
    async fn give_way(self: &Arc<Self>, all: &[Arc<Folder>]) {
        let mut keepers = Vec::from_iter(all.iter().filter(|it| it.snapshots.bytes > 0 && !it.is_unsettled));
        if keepers.is_empty() || !self.mounter.is_disk_of_volumes_full().await {
            return;
        }
        keepers.sort_by_key(|folder| folder.snapshots.oldest_first.first().map(|oldest| oldest.taken.at_ms));
        let now = self.now();
        let free = |folder: &Arc<Folder>| {
            let job = self.tended(&folder.volume.id, |it| it.has_rested(Chore::GiveWay, now).then(|| it.job.clone()));
            Some((folder.clone(), job?.try_lock_owned().ok()?))
        };
        if let Some((folder, job)) = keepers.into_iter().find_map(free) {
            self.spawn_chore(folder, Chore::GiveWay, job, None);
        }
    }

    /// What the folder needs, now or at times. The most urgent comes first.
    fn chores_of(&self, folder: &Folder) -> Vec<Chore> {
        let duty = self.duty_of(&folder.volume);
        let is_served = duty == Some(Duty::Copy);
        let chores = [
            folder.is_unsettled.then_some(Chore::Settle),
            duty.filter(|_| !is_served).map(Chore::Duty),
            (!folder.is_unsettled && !self.expired_of(folder).is_empty()).then_some(Chore::Prune),
            is_served.then_some(Chore::Duty(Duty::Copy)),
            (is_served && is_daily_due(&folder.snapshots.taken(), self.context.wall_ms())).then_some(Chore::Daily),
        ];
        chores.into_iter().flatten().collect()
    }

    fn expired_of(&self, folder: &Folder) -> Vec<u64> {
        let left_at = folder.snapshots.changed_at.filter(|_| folder.volume.title.role == Role::Copy);
        let away = left_at.and_then(|left_at| left_at.elapsed().ok()).unwrap_or_default();
        expired(&folder.snapshots.taken(), away.as_millis() as u64)
    }

    fn begin_chore(self: &Arc<Self>, folder: &Arc<Folder>, places: &SharedRoom) -> Result<(), NoPlace> {
        let volume = &folder.volume;
        let Ok(job) = self.tended(&volume.id, |it| it.job.clone()).try_lock_owned() else { return Ok(()) };
        let chores = self.chores_of(folder);
        let is_needed =
            |chore: Chore| chores.contains(&chore) || (chore == Chore::GiveWay && folder.snapshots.bytes > 0);
        self.tended(&volume.id, |it| it.failures.retain(|failure| is_needed(failure.chore)));
        for chore in chores {
            let place = match chore {
                Chore::Duty(Duty::Copy) | Chore::Daily => {
                    Some(places.try_take_one(&volume.marker.namespace).ok_or(NoPlace)?)
                }
                _ => None,
            };
            if self.begins(folder, chore) {
                self.spawn_chore(folder.clone(), chore, job, place);
                break;
            }
        }
        Ok(())
    }

    /// Whether the chore is due. If so, it counts as begun.
    fn begins(&self, folder: &Folder, chore: Chore) -> bool {
        let StoredVolume { id, title, .. } = &folder.volume;
        let now = self.now();
        let peers = self.membership.peers();
        match chore {
            Chore::Duty(Duty::Copy) => {
                let is_holder_away = title.copy.as_ref().is_some_and(|copy| !peers.is_live(&copy.node));
                let lag = self.mounter.seals.lag_of(id, now);
                self.tended(id, |it| it.pace.begins(now, lag, is_holder_away))
            }
            Chore::Duty(Duty::AskIfSpare) => self.tended(id, |it| it.asks_at <= now),
            Chore::Duty(Duty::Deliver) if self.published_term(&folder.volume).is_none_or(|it| it <= title.term) => {
                let is_heir_live = peers.is_live(&title.term.node);
                self.tended(id, |it| {
                    if !is_heir_live {
                        // Its return is worth new tries.
                        it.note_end(chore, None, now);
                        it.note_end(chore, Some(undelivered(&title.term.node).to_string()), now);
                    }
                    it.has_rested(chore, now)
                        && !it.failure(chore).is_some_and(|failure| failure.backoff.is_exhausted())
                })
            }
            Chore::Daily => {
                let first_at = if folder.snapshots.oldest_first.is_empty() { now + FIRST_DAILY_US } else { now };
                let (at, last_rest) = self.tended(id, |it| (*it.daily_at.get_or_insert(first_at), it.daily_in));
                at <= now && (last_rest.is_none() || last_rest != self.mounter.volume_rest(id))
            }
            _ => self.tended(id, |it| it.has_rested(chore, now)),
        }
    }

    fn spawn_chore(
        self: &Arc<Self>,
        folder: Arc<Folder>,
        chore: Chore,
        job: OwnedMutexGuard<()>,
        place: Option<Taken>,
    ) {
        let volumes = self.clone();
        self.context.lifecycle().for_one_call(Box::pin(async move {
            let id = &folder.volume.id;
            let problem = volumes.perform(&folder, chore).await.err().map(|error| error.to_string());
            let now = volumes.now();
            volumes.tended(id, |it| {
                if problem.is_some() && problem.as_ref() != it.failure(chore).map(|failure| &failure.problem) {
                    tracing::warn!(volume = id, ?chore, problem, "work on a volume has failed; retrying");
                }
                it.note_end(chore, problem, now);
            });
            drop((job, place));
            volumes.index().wake();
        }));
    }

    async fn perform(self: &Arc<Self>, folder: &Folder, chore: Chore) -> Result<(), Error> {
        let id = &folder.volume.id;
        if chore == Chore::Duty(Duty::Copy) {
            return Box::pin(self.renew_copy(&folder.volume)).await;
        }
        let opened = self.open(&VolumeKey::of(&folder.volume)).await;
        // The chore may rest on an index that is out of date.
        self.index().note_change(id);
        let volume = opened?;
        match chore {
            Chore::Settle => Ok(self.mounter.await_settled(&volume).await?),
            Chore::Prune => self.remove_snapshots(&volume, self.expired_of(folder)).await,
            Chore::GiveWay => {
                let snapshot = next_to_make_room(&folder.snapshots.taken());
                tracing::warn!(volume = id, snapshot, "the disk is full, so a snapshot goes");
                self.remove_snapshots(&volume, Vec::from_iter(snapshot)).await
            }
            Chore::Daily => {
                let rest = self.mounter.volume_rest(id);
                let taken = Box::pin(self.take_daily(&volume)).await;
                self.tended(id, |it| {
                    it.daily_at = Some(self.now() + NEXT_DAILY_US);
                    it.daily_in = rest.filter(|_| taken.is_ok());
                });
                taken.map_err(|error| Error::Other(format!("its daily snapshot has failed: {error}")))
            }
            Chore::Duty(duty) if self.duty_of(&volume) != Some(duty) => Ok(()),
            Chore::Duty(Duty::Publish) => self.publish(&volume).await,
            Chore::Duty(Duty::Deliver) => self.deliver(&volume).await.map_err(|_| undelivered(&volume.title.term.node)),
            Chore::Duty(Duty::SetAside) => self.set_aside(&volume).await,
            Chore::Duty(Duty::AskIfSpare | Duty::Copy) => self.delete_if_spare(&volume).await,
        }
    }

    /// Another folder has become the volume, so its container here is killed.
    fn lose(&self, id: &str) {
        self.mounter.seals.get(id).inspect(|gate| gate.lose());
        self.containers.keeper_leases.renew_all();
    }

    /// Files that its heir has got too become a copy instead.
    async fn set_aside(&self, volume: &StoredVolume) -> Result<(), Error> {
        self.lose(&volume.id);
        let _fence = self.mounter.fence_volume(volume, EXIT_PATIENCE).await?;
        self.actions.look_up_at_peers(&volume.marker.namespace, &volume.marker.service).await;
        let title = volume.title.clone();
        let as_copy = self.published_term(volume).and_then(|later| title.outlived(&later));
        let index = self.index().clone();
        self.edit(&VolumeKey::of(volume), move |volume, session| {
            if volume.title != title {
                return Ok(());
            }
            if let Some(as_copy) = as_copy.filter(|_| volume.has_only_copied_files()) {
                volume.set_title(as_copy)?;
            } else {
                let id = new_id();
                tracing::warn!(volume = volume.id, id, "the files of a volume are superseded, and get another id");
                *session = None;
                volume.apply_journal()?;
                volume.set_title(title.superseded())?;
                let renamed = volume.clone().rename(&id);
                index.note_change(&id);
                renamed?;
            }
            Ok(())
        })
        .await
    }

    /// A spare copy stays as long as it has snapshots.
    async fn delete_if_spare(self: &Arc<Self>, volume: &StoredVolume) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        self.tended(&key.id, |it| it.asks_at = self.now() + ASK_AFTER_US);
        let Some(published) = self.published_term(volume) else { return Ok(()) };
        let Ok(Some(primary)) = self.title_at(&published.node, &key).await else { return Ok(()) };
        let own = self.context.id().clone();
        self.edit(&key, move |volume, session| {
            let is_spare = session.is_none() && volume.title.is_spare(&own, &primary);
            if is_spare && volume.kept_snapshots()?.oldest_first.is_empty() {
                volume.clone().delete()?;
            }
            Ok(())
        })
        .await
    }
}

impl Tended {
    fn failure(&self, chore: Chore) -> Option<&Failure> {
        self.failures.iter().find(|failure| failure.chore == chore)
    }

    /// Even a chore that has succeeded is not repeated at once, in case it has changed nothing.
    fn has_rested(&self, chore: Chore, now: Time) -> bool {
        let is_repeat = self.last_chore.is_some_and(|(last, ended)| last == chore && now.since(ended) < SECOND);
        !is_repeat && self.failure(chore).is_none_or(|failure| failure.backoff.is_over(now))
    }

    fn note_end(&mut self, chore: Chore, problem: Option<String>, now: Time) {
        let backoff = Backoff::after_failure(self.failure(chore).map(|failure| failure.backoff), now);
        self.failures.retain(|failure| failure.chore != chore);
        self.failures.extend(problem.map(|problem| Failure { chore, backoff, problem }));
        self.last_chore = Some((chore, now));
    }
}
