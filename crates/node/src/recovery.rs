//! Recovers pending activations after a restart or a takeover. Each is run, queried at the node it was dispatched to,
//! or recorded as indeterminate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::history::What;
use embermesh_core::output::Served;
use embermesh_core::{ActionId, Input, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::async_invoke::Keeping;
use crate::invocation::Call;
use crate::invoke::Activation;
use crate::known_peers::is_alone;
use crate::node::Node;
use crate::record::Ended;
use crate::replication::Stored;
use crate::rpc::recover_run::RecoveredRun;
use crate::store::journal::{Entry, Kept, Started};

/// The limit of concurrently recovered activations per action. Recovery also leaves at least three quarters of the
/// action's queue to new calls.
const AT_ONCE: usize = 256;
/// How long to wait for a first peer before continuing alone.
const MESH_PATIENCE: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The maximum number of attempts of an idempotent activation, as in the core.
const MOST_ATTEMPTS: u32 = 3;

const RESTARTED: &str = "The node that accepted the activation ended while it ran in a container of its own: whether it ran to its end is not known.";
const NOT_TOLD: &str = "The node that accepted the activation was restarted or lost, and the node that was handed the activation can't tell how it ended: whether it ran is not known.";
const UNKNOWN_ACTION: &str = "The action is gone: it did not run.";

impl Node {
    /// Counts the pending activations against the queue limits. Call this before accepting new ones.
    pub(crate) fn take_up(&self, owed: &mut Vec<Entry>, replicated: Vec<Stored>) {
        // The first step writes `Began`, which must be the incarnation's first history record.
        self.step(Input::Tick);
        let with_copies = replicated.iter().flat_map(|stored| stored.owed_by(self.folder()));
        let activations = owed.iter().map(|entry| entry.kept.id).chain(with_copies).collect();
        self.record_history(What::Owes { folder: self.instance().to_owned(), activations });
        owed.extend(self.resume_replication(replicated));
        self.count_bodies(owed);
    }

    pub(crate) fn count_bodies(&self, owed: &[Entry]) {
        for entry in owed {
            let kept = &entry.kept;
            let (action, bytes) = (ActionId::new(&kept.namespace, &kept.name), kept.params.len() as u64);
            self.step(Input::BodyKept { activation: kept.id, action, bytes });
        }
    }

    /// Resumes pending activations in the background.
    pub(crate) fn recover(&self, owed: Vec<Entry>) {
        if owed.is_empty() {
            return;
        }
        let at_peer = |entry: &Entry| entry.started.as_ref().is_some_and(|started| started.request.is_some());
        let (handed, rest): (Vec<_>, Vec<_>) = owed.into_iter().partition(at_peer);
        tracing::info!(at_peers = handed.len(), here = rest.len(), "resuming pending asynchronous activations");
        let node = self.clone();
        self.track(async move {
            let at_once = AT_ONCE.min(node.config().protocol.queue_per_action as usize / 4).max(1);
            let mut gates = HashMap::new();
            let mut recover = |entry: Entry| {
                let action = (entry.kept.namespace.clone(), entry.kept.name.clone());
                let gate = gates.entry(action).or_insert_with(|| Arc::new(Semaphore::new(at_once)));
                node.track(node.clone().recover_one(entry, gate.clone()));
            };
            handed.into_iter().for_each(&mut recover);
            node.await_mesh().await;
            rest.into_iter().for_each(recover);
        });
    }

    async fn recover_one(self, entry: Entry, gate: Arc<Semaphore>) {
        let kept = entry.kept;
        if !self.is_still_owed(kept.id).await {
            return;
        }
        let Some(started) = entry.started else {
            return self.run_again(&kept, 0, gate).await;
        };
        if started.is_nowhere() {
            return self.run_again(&kept, started.attempt, gate).await;
        }
        let why = match &started.request {
            None => RESTARTED,
            Some(_) => match self.recover_run(&kept, &started, self.longest_run(&kept)).await {
                RecoveredRun::Answered(outcome) => {
                    let Some(activation) = self.activation_of(&kept, started.attempt) else {
                        return self.record_failed(&kept, NOT_TOLD, true).await;
                    };
                    let peer = NodeId::new(&started.owner);
                    let ended = Ended::remote(outcome, Served::HeldLease, kept.accepted_ms, Duration::ZERO, peer);
                    self.record(&activation, ended);
                    return;
                }
                RecoveredRun::NotRun => {
                    self.journal_came_back(kept.id, started.attempt);
                    return self.run_again(&kept, started.attempt, gate).await;
                }
                RecoveredRun::Stopped => return,
                RecoveredRun::Unknown => NOT_TOLD,
            },
        };
        self.end_unknown(&kept, &started, why, gate).await;
    }

    /// Handles an activation that may have run. Retries it if the action is idempotent and attempts remain, and
    /// otherwise records it as indeterminate.
    async fn end_unknown(&self, kept: &Kept, started: &Started, why: &str, gate: Arc<Semaphore>) {
        let next = started.attempt + 1;
        let again = self.find_action(&kept.namespace, &kept.name).await.is_some_and(|action| action.idempotent());
        if again && next < MOST_ATTEMPTS {
            return self.run_again(kept, next, gate).await;
        }
        self.metrics().indeterminate();
        match self.activation_of(kept, started.attempt) {
            Some(activation) => {
                self.record(&activation, Ended::indeterminate(&activation, why));
            }
            None => self.record_failed(kept, why, true).await,
        }
    }

    async fn run_again(&self, kept: &Kept, attempt: u32, gate: Arc<Semaphore>) {
        let permit: OwnedSemaphorePermit = tokio::select! {
            Ok(permit) = gate.acquire_owned() => permit,
            () = self.stopped() => return,
        };
        self.find_action(&kept.namespace, &kept.name).await;
        match self.activation_of(kept, attempt) {
            Some(activation) if !activation.entry.deleted => {
                let first = self.ask(&activation, true);
                // The result can be ignored: the activation either has a record or is still pending.
                self.clone().run_to_end(activation, first).await.ok();
            }
            _ => self.record_failed(kept, UNKNOWN_ACTION, attempt > 0).await,
        }
        drop(permit);
    }

    /// Rebuilds the activation with the action's current entry, which may be a tombstone.
    fn activation_of(&self, kept: &Kept, attempt: u32) -> Option<Arc<Activation>> {
        let entry = self.registry().get_called(&kept.namespace, &kept.name)?;
        let call = Call {
            namespace: kept.namespace.clone(),
            name: kept.name.clone(),
            params: kept.params.clone(),
            transaction_id: kept.transaction_id.clone(),
            subject: kept.subject.clone(),
        };
        Some(Activation::new(kept.id, entry, call, kept.accepted_ms, Keeping::promised(attempt)))
    }

    /// The action's timeout, or the maximum timeout if the action is unknown.
    fn longest_run(&self, kept: &Kept) -> Duration {
        let entry = self.registry().get_called(&kept.namespace, &kept.name);
        entry.map_or(self.limits().timeout_max, |entry| Duration::from_millis(entry.limits.timeout))
    }

    fn mesh_patience(&self) -> Duration {
        if is_alone(self.config()) { Duration::ZERO } else { MESH_PATIENCE }
    }

    /// Whether a live peer is known, or the wait for one is over.
    pub(crate) fn has_mesh(&self) -> bool {
        self.driver().look(|core| core.live_peers()) > 0 || self.uptime() >= self.mesh_patience()
    }

    /// Waits for a first live peer, until `mesh_patience` has passed since startup.
    pub(crate) async fn await_mesh(&self) {
        let formed = async {
            while !self.has_mesh() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let left = self.mesh_patience().saturating_sub(self.uptime());
        tokio::select! {
            _ = tokio::time::timeout(left, formed) => {}
            () = self.stopped() => {}
        }
    }
}
