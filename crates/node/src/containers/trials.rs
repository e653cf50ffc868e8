//! Has the core start a revision that is not published yet, and tells how that start ended.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use embermesh_core::{ActionId, Input};
use embermesh_host::detached::Detached;
use embermesh_proto::v1::TrialReply;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::Containers;
use crate::actions::registry::entity::Action;

/// How many trials of one namespace may wait for their start.
const MOST_WAITING: usize = 64;
/// The time for a start, beside the action's timeout for loading its code.
const START: Duration = Duration::from_secs(60);
/// How long a container waits for its revision to be published. The code's copies are made meanwhile.
const HOLD: Duration = Duration::from_secs(40);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// An error says why this node could not find out whether the code loads.
pub(crate) type Verdict = Result<TrialReply, String>;

#[derive(Default)]
pub(super) struct Trials(Mutex<HashMap<ActionId, Trial>>);

struct Trial {
    entry: Arc<Action>,
    has_started: bool,
    verdict: Option<oneshot::Sender<Verdict>>,
}

impl Containers {
    /// The longest that [`Self::try_revision`] takes.
    pub(crate) fn trial_patience(&self, entry: &Action) -> Duration {
        self.context.config().protocol.max_memory_wait + START + Duration::from_millis(entry.limits.timeout)
    }

    pub(crate) async fn try_revision(self: Arc<Self>, entry: &Action) -> Verdict {
        let entry = Arc::new(entry.clone());
        let (spec, patience) = (self.actions.catalog().spec(&entry), self.trial_patience(&entry));
        let trial = spec.action.on_trial(&spec.revision);
        let verdict = self.trials.add(&trial, entry)?;
        Detached::new(async move {
            self.context.step(Input::TrialBegan { spec });
            let verdict = timeout(patience, self.verdict(&trial, verdict)).await;
            let verdict = verdict.unwrap_or_else(|_| Err(format!("the container did not start within {patience:?}")));
            let has_passed = verdict.as_ref().is_ok_and(|reply| reply.error.is_empty());
            self.context.clone().lifecycle().for_one_call(async move {
                if has_passed {
                    sleep(HOLD).await;
                }
                self.context.step(Input::TrialEnded { trial: trial.clone() });
                let ended = self.trials.lock().remove(&trial);
                if let Some(hash) = ended.and_then(|trial| Some(trial.entry.code()?.hash.clone())) {
                    self.actions.registry().release_code(hash);
                }
            });
            verdict
        })
        .await
    }

    async fn verdict(&self, trial: &ActionId, mut verdict: oneshot::Receiver<Verdict>) -> Verdict {
        let (began, wait) = (Instant::now(), self.context.config().protocol.max_memory_wait);
        loop {
            if let Ok(verdict) = timeout(LOOK_EVERY, &mut verdict).await {
                return verdict.unwrap_or_else(|_| Err("the node is going down".to_owned()));
            }
            let has_started = self.trials.lock().get(trial).is_some_and(|trial| trial.has_started);
            if self.context.driver().look_now(|core| core.is_held_up(trial)) {
                return Err("the old revision's calls needed the room before the code had loaded".to_owned());
            } else if !has_started && began.elapsed() >= wait {
                return Err(format!("memory or the namespace's limits left no room for {wait:?}"));
            }
        }
    }
}

impl Trials {
    pub(super) fn has(&self, trial: &ActionId) -> bool {
        self.lock().contains_key(trial)
    }

    /// Returns the revision for a container that begins to start.
    pub(super) fn start(&self, trial: &ActionId) -> Option<Arc<Action>> {
        let mut trials = self.lock();
        let trial = trials.get_mut(trial)?;
        trial.has_started = true;
        Some(trial.entry.clone())
    }

    /// Only the first verdict counts.
    pub(super) fn answer(&self, trial: &ActionId, verdict: Verdict) {
        if let Some(waiting) = self.lock().get_mut(trial).and_then(|trial| trial.verdict.take()) {
            waiting.send(verdict).ok();
        }
    }

    fn add(&self, trial: &ActionId, entry: Arc<Action>) -> Result<oneshot::Receiver<Verdict>, String> {
        let mut trials = self.lock();
        let waiting =
            trials.values().filter(|other| other.entry.namespace == entry.namespace && other.verdict.is_some());
        if waiting.count() >= MOST_WAITING || trials.contains_key(trial) {
            return Err("the node is busy with other trials of the namespace".to_owned());
        }
        let (sender, receiver) = oneshot::channel();
        trials.insert(trial.clone(), Trial { entry, has_started: false, verdict: Some(sender) });
        Ok(receiver)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ActionId, Trial>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
