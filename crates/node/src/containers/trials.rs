//! Has the core start a revision that is not published yet, and tells how that start ended.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::output::TrialLapse;
use embermesh_core::{ActionId, ActionSpec, Input, Revision};
use embermesh_http::exec::Command;
use embermesh_proto::v1::TrialReply;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep};

use super::Containers;
use super::hooks::command_of;
use crate::actions::Actions;
use crate::actions::registry::entity::{Action, Collected as _};

/// How many trials of one namespace may wait for their start.
const MOST_WAITING: usize = 64;
/// A node ends its own fetch if that stalls. Its peer waits for the trial down to this rate.
const LEAST_BYTES_PER_SECOND: u64 = 100_000;
const EXIT_POLL: Duration = Duration::from_millis(50);
const CUT_OFF: &str = "Its release command was cut off: its container has ended";

/// An error says why this node could not find out whether the code loads. No release command has run then.
pub(crate) type Verdict = Result<TrialReply, String>;

/// What a deployment asks of one node's trial.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrialOptions {
    /// 0 for one, if no other node starts any. Otherwise the revision waits for those nodes too.
    pub(crate) containers: u32,
    /// Whether the release command runs first.
    pub(crate) releases: bool,
    /// Whether it goes on without a snapshot of the volume.
    pub(crate) force: bool,
}

/// The exclusive right to change a volume's files.
///
/// A trial keeps it from the container of its release command to the next, so that nobody undoes that command in between.
pub(crate) type Turn = Arc<OwnedMutexGuard<()>>;

/// The revisions that are on trial at this node.
pub(crate) struct Trials {
    by_id: Mutex<HashMap<ActionId, Trial>>,
    actions: Arc<Actions>,
}

struct Trial {
    entry: Arc<Action>,
    /// What its container runs in place of the server.
    one_off: Option<Command>,
    release: Option<Release>,
    verdict: Option<oneshot::Sender<Verdict>>,
    /// What each failed start would mean for the trial, while the core decides on it.
    failures: HashMap<u64, Verdict>,
}

/// The release command that runs in a trial's first container.
struct Release {
    command: Command,
    stage: Stage,
    /// How many containers the trial gets afterwards.
    containers: u32,
    turn: Option<Turn>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Pending,
    Begun,
    Done,
}

struct Unbegun<'a> {
    trials: &'a Trials,
    trial: &'a ActionId,
}

impl Drop for Unbegun<'_> {
    fn drop(&mut self) {
        self.trials.note_ended(self.trial);
    }
}

impl Containers {
    /// The present revision, if its container has to stop before this one is tried.
    pub(crate) fn switches_from(&self, entry: &Arc<Action>) -> Option<Arc<ActionSpec>> {
        self.switches_to(&self.actions.catalog().spec(entry))
    }

    fn switches_to(&self, new: &ActionSpec) -> Option<Arc<ActionSpec>> {
        let published = self.actions.registry().get_any(new.action.namespace(), new.action.name());
        let published = published.as_ref().and_then(Action::of).map(|action| self.actions.catalog().spec(action));
        self.context.driver().look(|core| core.placement().switches_from(published, new))
    }

    /// The longest that a trial takes.
    pub(crate) fn trial_patience(&self, entry: &Arc<Action>) -> Duration {
        let timeout_us = entry.start_timeout_ms().saturating_mul(1_000);
        let old = self.switches_from(entry);
        let exit_us = old.map_or(0, |old| self.context.driver().look(|core| core.cfg().exit_patience_us(&old)));
        Duration::from_micros(exit_us)
            + Duration::from_micros(self.context.driver().look(|core| core.cfg().trial_patience_us(timeout_us)))
            + Duration::from_secs(entry.bundle_bytes() / LEAST_BYTES_PER_SECOND)
    }

    /// The longest that [`Self::try_revision`] takes.
    pub(crate) fn revision_patience(&self, entry: &Arc<Action>) -> Duration {
        let release_ms = entry.service().and_then(|service| service.release_patience_ms());
        let release = Duration::from_millis(release_ms.map_or(0, |ms| ms + entry.start_timeout_ms()));
        self.trial_patience(entry) + release + entry.volume().map_or(Duration::ZERO, |_| self.volumes.undo_timeout())
    }

    pub(crate) async fn try_revision(self: Arc<Self>, entry: &Action, options: TrialOptions) -> Verdict {
        let TrialOptions { containers, releases, .. } = options;
        let entry = Arc::new(entry.clone());
        let mut spec = self.actions.catalog().spec(&entry);
        if let Some(ms) = entry.service().filter(|_| releases).and_then(|service| service.release_patience_ms()) {
            Arc::make_mut(&mut spec).constraints.release_us = Some(ms * 1_000);
        }
        self.overtake_trials(&spec).await;
        let trial = Box::pin(self.run_trial(entry.clone(), spec, None, containers));
        self.volumes.guard_trial(&entry, options, trial).await
    }

    /// A deployment may mend the start that hangs in an earlier one. That one fails as any other does, so its volume is undone.
    async fn overtake_trials(&self, new: &ActionSpec) {
        let driver = self.context.driver();
        let deadline = Instant::now() + Duration::from_micros(driver.look(|core| core.cfg().exit_patience_us(new)));
        for trial in driver.look(|core| core.inventory().trials_overtaken_by(new)) {
            self.trials.answer(&trial, as_failure(Err(TrialLapse::Overtaken.to_string())));
            self.context.step(Input::TrialCancelled { trial: trial.clone() });
            while Instant::now() < deadline && driver.look(|core| core.inventory().has_container_of(&trial)) {
                sleep(EXIT_POLL).await;
            }
        }
    }

    pub(super) async fn run_trial(
        &self,
        entry: Arc<Action>,
        spec: Arc<ActionSpec>,
        one_off: Option<Command>,
        containers: u32,
    ) -> Verdict {
        let trial = spec.action.on_trial(&spec.revision);
        let release = entry.service().filter(|_| spec.constraints.release_us.is_some()).and_then(|service| {
            let command = command_of(service, &entry.shell_line(service.release.as_deref()?));
            Some(Release { command, stage: Stage::Pending, containers, turn: None })
        });
        let verdict = self.trials.add(&trial, entry.clone(), one_off, release)?;
        // A trial that is dropped before the core knows it would stay in the table.
        let unbegun = Unbegun { trials: &self.trials, trial: &trial };
        let _code = if self.switches_to(&spec).is_some() {
            Some(Box::pin(self.loader.fetch_ahead(&trial, &entry)).await.map_err(|(_, why)| why)?)
        } else {
            None
        };
        std::mem::forget(unbegun);
        self.context.step(match self.switches_to(&spec) {
            Some(old) => Input::SwitchBegan { old, new: spec },
            None => Input::TrialBegan { spec, containers },
        });
        tokio::select! {
            verdict = verdict => verdict.unwrap_or_else(|_| Err("the trial ended without a verdict".to_owned())),
            () = self.context.lifecycle().stopped() => {
                let verdict = self.trials.conclude(&trial, Err("the node is going down".to_owned()));
                self.context.step(Input::TrialCancelled { trial });
                verdict
            }
        }
    }
}

impl Trials {
    pub(crate) fn new(actions: Arc<Actions>) -> Self {
        Self { by_id: Mutex::default(), actions }
    }

    /// Whether a trial here has a release command of that service, which has not ended yet.
    pub(crate) fn runs_release(&self, service: &ActionId) -> bool {
        let is_unfinished = |trial: &Trial| trial.release.as_ref().is_some_and(|release| release.stage != Stage::Done);
        let is_its = |trial: &Trial| trial.entry.namespace == service.namespace() && trial.entry.name == service.name();
        self.by_id.lock().values().any(|trial| is_its(trial) && is_unfinished(trial))
    }

    /// Whether a new revision of the service is on trial here, or waits for its publication.
    pub(crate) fn is_deploying(&self, service: &ActionId) -> bool {
        let is_its = |entry: &Action| entry.namespace == service.namespace() && entry.name == service.name();
        self.has_unpublished(|trial| trial.one_off.is_none() && is_its(&trial.entry))
    }

    /// The same for any revision that has a release command here.
    pub(crate) fn is_deploying_with_release(&self) -> bool {
        self.has_unpublished(|trial| trial.release.is_some())
    }

    /// The later revision of that service which waits for its verdict, unless a command gets its first container.
    pub(super) fn next_after(&self, present: &Action) -> Option<Arc<Action>> {
        let is_next = |Trial { entry, one_off, release, verdict, .. }: &&Trial| {
            (&entry.namespace, &entry.name) == (&present.namespace, &present.name)
                && Revision::from(&entry.revision) > Revision::from(&present.revision)
                && (verdict.is_some() && one_off.is_none() && release.is_none())
        };
        self.by_id.lock().values().find(is_next).map(|trial| trial.entry.clone())
    }

    /// The core holds a trial for a while after its publication.
    fn has_unpublished(&self, which: impl Fn(&Trial) -> bool) -> bool {
        let state = |trial: &Trial| (trial.entry.clone(), trial.verdict.is_some());
        let trials = Vec::from_iter(self.by_id.lock().values().filter(|trial| which(trial)).map(state));
        trials.iter().any(|(entry, is_open)| {
            let published = self.actions.registry().get_any(&entry.namespace, &entry.name);
            let published = published.as_ref().and_then(Action::of).map(|action| Revision::from(&action.revision));
            *is_open || published < Some(Revision::from(&entry.revision))
        })
    }

    pub(crate) fn note_passed(&self, trial: &ActionId) {
        self.answer(trial, Ok(TrialReply::default()));
    }

    pub(crate) fn note_failed(&self, trial: &ActionId, container: u64) {
        let failure = self.take_failure(trial, container);
        self.answer(trial, failure.unwrap_or_else(|| Err("its container did not start".to_owned())));
    }

    pub(crate) fn note_ended(&self, trial: &ActionId) {
        let ended = self.by_id.lock().remove(trial);
        if let Some(hash) = ended.and_then(|trial| Some(trial.entry.code()?.hash.clone())) {
            // Any step may end a trial, so its task takes no lock of the registry.
            let actions = self.actions.clone();
            tokio::spawn(async move { actions.registry().release_code(hash) });
        }
    }

    pub(crate) fn note_lapsed(&self, trial: &ActionId, lapse: TrialLapse) {
        self.answer(trial, Err(lapse.to_string()));
    }

    pub(crate) fn has(&self, trial: &ActionId) -> bool {
        self.by_id.lock().contains_key(trial)
    }

    pub(crate) fn has_revision(&self, entry: &Action) -> bool {
        self.has(&ActionId::new(&entry.namespace, &entry.name).on_trial(&Revision::from(&entry.revision)))
    }

    /// Returns the revision for a container that begins to start.
    pub(super) fn start(&self, trial: &ActionId) -> Option<Arc<Action>> {
        self.by_id.lock().get(trial).map(|trial| trial.entry.clone())
    }

    pub(super) fn one_off(&self, trial: &ActionId) -> Option<Command> {
        self.by_id.lock().get(trial)?.one_off.clone()
    }

    /// The command that the trial's next container is for, unless that gets the server.
    pub(super) fn next_release(&self, trial: &ActionId) -> Result<Option<Command>, String> {
        let next = self.with_release(trial, |release| match release.stage {
            Stage::Pending => Ok(Some(release.command.clone())),
            Stage::Begun => Err(CUT_OFF.to_owned()),
            Stage::Done => Ok(None),
        });
        next.unwrap_or(Ok(None))
    }

    /// Succeeds once for a trial.
    pub(super) fn begin_release(&self, trial: &ActionId) -> Result<(), String> {
        let before = self.with_release(trial, |release| std::mem::replace(&mut release.stage, Stage::Begun));
        if before == Some(Stage::Pending) { Ok(()) } else { Err(CUT_OFF.to_owned()) }
    }

    /// Returns how many containers the trial wants.
    pub(super) fn end_release(&self, trial: &ActionId) -> u32 {
        let end = |release: &mut Release| {
            release.stage = Stage::Done;
            release.containers
        };
        self.with_release(trial, end).unwrap_or(0)
    }

    /// Does nothing for a trial that has no release command, or has its verdict.
    pub(crate) fn keep_turn(&self, trial: &ActionId, turn: &Turn) {
        if let Some(Trial { release: Some(release), verdict: Some(_), .. }) = self.by_id.lock().get_mut(trial) {
            release.turn = Some(turn.clone());
        }
    }

    pub(crate) fn kept_turn(&self, trial: &ActionId) -> Option<Turn> {
        self.with_release(trial, |release| release.turn.clone())?
    }

    fn with_release<T>(&self, trial: &ActionId, work: impl FnOnce(&mut Release) -> T) -> Option<T> {
        self.by_id.lock().get_mut(trial)?.release.as_mut().map(work)
    }

    /// Those of the code on trial, which this node's registry may not know.
    pub(super) fn hashes(&self) -> Vec<String> {
        let mut hashes = Vec::new();
        for Trial { entry, .. } in self.by_id.lock().values() {
            hashes.extend(entry.code().map(|code| code.hash.clone()));
            hashes.extend(entry.bundles().map(|bundle| bundle.hash.clone()));
        }
        hashes
    }

    pub(super) fn note_failure(&self, trial: &ActionId, container: u64, verdict: Verdict) {
        if let Some(trial) = self.by_id.lock().get_mut(trial) {
            trial.failures.insert(container, verdict);
        }
    }

    pub(super) fn take_failure(&self, trial: &ActionId, container: u64) -> Option<Verdict> {
        self.by_id.lock().get_mut(trial)?.failures.remove(&container)
    }

    /// No release command begins afterwards. If one has, no other node may try.
    fn conclude(&self, trial: &ActionId, verdict: Verdict) -> Verdict {
        let has_begun = self.with_release(trial, |release| {
            let has_begun = release.stage != Stage::Pending;
            release.turn = None;
            release.stage = release.stage.max(Stage::Begun);
            has_begun
        });
        if has_begun == Some(true) { as_failure(verdict) } else { verdict }
    }

    /// Only the first verdict counts.
    fn answer(&self, trial: &ActionId, verdict: Verdict) {
        let verdict = self.conclude(trial, verdict);
        if let Some(waiting) = self.by_id.lock().get_mut(trial).and_then(|trial| trial.verdict.take()) {
            waiting.send(verdict).ok();
        }
    }

    fn add(
        &self,
        trial: &ActionId,
        entry: Arc<Action>,
        one_off: Option<Command>,
        release: Option<Release>,
    ) -> Result<oneshot::Receiver<Verdict>, String> {
        let mut trials = self.by_id.lock();
        let waiting =
            trials.values().filter(|other| other.entry.namespace == entry.namespace && other.verdict.is_some());
        if waiting.count() >= MOST_WAITING || trials.contains_key(trial) {
            return Err("the node is busy with other trials of the namespace".to_owned());
        }
        let (sender, receiver) = oneshot::channel();
        trials
            .insert(trial.clone(), Trial { entry, one_off, release, verdict: Some(sender), failures: HashMap::new() });
        Ok(receiver)
    }
}

/// Makes the verdict one after which no other node tries.
pub(crate) fn as_failure(verdict: Verdict) -> Verdict {
    verdict.or_else(|error| Ok(TrialReply { error, ..TrialReply::default() }))
}
