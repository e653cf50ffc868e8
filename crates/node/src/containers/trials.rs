//! Has the core start a revision that is not published yet, and tells how that start ended.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::output::TrialLapse;
use embermesh_core::{ActionId, Input};
use embermesh_host::detached::Detached;
use embermesh_proto::v1::TrialReply;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Containers;
use crate::actions::registry::entity::Action;

/// How many trials of one namespace may wait for their start.
const MOST_WAITING: usize = 64;
/// How long a container waits for its revision to be published. The code's copies are made meanwhile.
const HOLD: Duration = Duration::from_secs(40);
/// It waits longer for the copy of a bundle, as if that went at this rate.
const COPY_BYTES_PER_SECOND: u64 = 10_000_000;
/// A node ends its own fetch if that stalls. Its peer waits for the trial down to this rate.
const LEAST_BYTES_PER_SECOND: u64 = 100_000;

/// An error says why this node could not find out whether the code loads.
pub(crate) type Verdict = Result<TrialReply, String>;

#[derive(Default)]
pub(super) struct Trials(Mutex<HashMap<ActionId, Trial>>);

struct Trial {
    entry: Arc<Action>,
    verdict: Option<oneshot::Sender<Verdict>>,
}

impl Containers {
    /// The longest that [`Self::try_revision`] takes.
    pub(crate) fn trial_patience(&self, entry: &Action) -> Duration {
        let timeout_us = entry.start_timeout_ms().saturating_mul(1_000);
        Duration::from_micros(self.context.driver().look(|core| core.trial_patience_us(timeout_us)))
            + Duration::from_secs(entry.bundle_bytes() / LEAST_BYTES_PER_SECOND)
    }

    /// `containers` is 0 for one, if no other node starts any. Otherwise the revision waits for those nodes too.
    pub(crate) async fn try_revision(self: Arc<Self>, entry: &Action, containers: u32) -> Verdict {
        let hold = HOLD
            + Duration::from_secs(entry.bundle_bytes() / COPY_BYTES_PER_SECOND)
            + Duration::from_millis(if containers > 0 { entry.start_timeout_ms() } else { 0 });
        let entry = Arc::new(entry.clone());
        let spec = self.actions.catalog().spec(&entry);
        let trial = spec.action.on_trial(&spec.revision);
        let verdict = self.trials.add(&trial, entry)?;
        Detached::new(async move {
            self.context.step(Input::TrialBegan { spec, containers });
            let verdict = tokio::select! {
                Ok(verdict) = verdict => verdict,
                () = self.context.lifecycle().stopped() => Err("the node is going down".to_owned()),
            };
            let has_passed = verdict.as_ref().is_ok_and(|reply| reply.error.is_empty());
            self.context.clone().lifecycle().for_one_call(async move {
                if has_passed {
                    sleep(hold).await;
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

    pub(crate) fn trial_passed(&self, trial: &ActionId) {
        self.trials.answer(trial, Ok(TrialReply::default()));
    }

    pub(crate) fn trial_lapsed(&self, trial: &ActionId, lapse: TrialLapse) {
        self.trials.answer(trial, Err(lapse.to_string()));
    }
}

impl Trials {
    pub(super) fn has(&self, trial: &ActionId) -> bool {
        self.lock().contains_key(trial)
    }

    /// Returns the revision for a container that begins to start.
    pub(super) fn start(&self, trial: &ActionId) -> Option<Arc<Action>> {
        self.lock().get(trial).map(|trial| trial.entry.clone())
    }

    /// Those of the code on trial, which this node's registry may not know.
    pub(super) fn hashes(&self) -> Vec<String> {
        let mut hashes = Vec::new();
        for Trial { entry, .. } in self.lock().values() {
            hashes.extend(entry.code().map(|code| code.hash.clone()));
            hashes.extend(entry.bundles().map(|bundle| bundle.hash.clone()));
        }
        hashes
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
        trials.insert(trial.clone(), Trial { entry, verdict: Some(sender) });
        Ok(receiver)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ActionId, Trial>> {
        self.0.lock()
    }
}
