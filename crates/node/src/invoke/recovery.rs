//! Recovers pending activations after a restart or a takeover. Each is run, queried at the node it was dispatched to,
//! or recorded as indeterminate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::output::Served;
use embermesh_core::{Input, NodeId};
use embermesh_store::journal::{AcceptedCall, Entry, Started};
use embermesh_types::name;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::async_invoke::{Durability, Source};
use super::invocation::Call;
use super::record::Ended;
use super::{Activation, Invoker};
use crate::actions::target::Target;
use crate::activations::replication::Stored;
use crate::leases::recover_run::{RecoveredRun, revision_of};

/// The limit of concurrently recovered activations per action. Recovery also leaves at least three quarters of the
/// action's queue to new calls.
const AT_ONCE: usize = 256;
/// The maximum number of attempts of an idempotent activation, as in the core.
const MOST_ATTEMPTS: u32 = 3;

const RESTARTED: &str =
    "The node that accepted the activation stopped while running it: whether it ran to its end is not known.";
const OWNER_UNSURE: &str = "The node that accepted the activation was restarted or lost, and the node that was handed the activation can't tell how it ended: whether it ran is not known.";
pub(super) const UNKNOWN_ACTION: &str = "The action is gone: the activation did not run.";
const UNKNOWN_ACTION_AFTER_ATTEMPT: &str = "The action is gone: whether an earlier attempt ran is not known.";

impl Invoker {
    /// Counts the pending activations against the queue limits. Call this before accepting new ones.
    pub(crate) fn load_pending(&self, pending: &mut Vec<Entry>, replicated: Vec<Stored>) {
        // The first step writes `Began`, which must be the incarnation's first history record.
        self.context.step(Input::Tick);
        let with_copies = replicated.iter().flat_map(|stored| stored.pending_at(self.context.identity().folder()));
        let activations = pending.iter().map(|entry| entry.accepted.id).chain(with_copies).collect();
        self.context.record_history(Fact::Owes { folder: self.context.identity().instance().to_owned(), activations });
        pending.extend(self.replication.resume(replicated));
        self.replication.count_bodies(pending);
    }

    /// Resumes the activations that this node takes over from silent peers.
    pub(crate) async fn recover_taken_over(self: Arc<Self>, mut taken_over: mpsc::Receiver<Vec<Entry>>) {
        while let Some(pending) = taken_over.recv().await {
            self.recover(pending);
        }
    }

    /// Resumes pending activations in the background.
    pub(crate) fn recover(self: &Arc<Self>, pending: Vec<Entry>) {
        if pending.is_empty() {
            return;
        }
        let at_peer = |entry: &Entry| entry.started.as_ref().is_some_and(|started| started.request.is_some());
        let (dispatched, rest): (Vec<_>, Vec<_>) = pending.into_iter().partition(at_peer);
        tracing::info!(at_peers = dispatched.len(), here = rest.len(), "resuming pending asynchronous activations");
        let invoker = self.clone();
        self.context.lifecycle().track(async move {
            let at_once = AT_ONCE.min(invoker.context.config().protocol.queue_per_action as usize / 4).max(1);
            let mut gates = HashMap::new();
            let mut recover = |entry: Entry| {
                let action = (entry.accepted.namespace.clone(), entry.accepted.name.clone());
                let gate = gates.entry(action).or_insert_with(|| Arc::new(Semaphore::new(at_once)));
                invoker.context.lifecycle().track(invoker.clone().recover_one(entry, gate.clone()));
            };
            dispatched.into_iter().for_each(&mut recover);
            invoker.membership.wait_for_mesh().await;
            rest.into_iter().for_each(recover);
        });
    }

    async fn recover_one(self: Arc<Self>, entry: Entry, gate: Arc<Semaphore>) {
        let accepted = entry.accepted;
        if !self.is_still_pending(accepted.id).await {
            return;
        }
        let Some(started) = entry.started else {
            return self.run_again(&accepted, 0, gate).await;
        };
        if started.is_nowhere() {
            return self.run_again(&accepted, started.attempt, gate).await;
        }
        let why = match &started.request {
            None => RESTARTED,
            Some(_) => match self.leases.recover_run(&accepted, &started, self.longest_run(&accepted)).await {
                RecoveredRun::Answered(outcome) => {
                    let Some(activation) = self.activation_to_record(&accepted, started.attempt) else {
                        return self.record_failed(&accepted, OWNER_UNSURE, true).await;
                    };
                    let peer = NodeId::new(&started.owner);
                    let ended = Ended::remote(outcome, Served::HeldLease, accepted.accepted_ms, Duration::ZERO, peer);
                    let revision =
                        revision_of(&started).and_then(|sent| self.actions.other_revision(&activation.entry, &sent));
                    let ended = Ended { revision, ..ended };
                    self.book(&activation, &ended, self.age(&activation));
                    self.record(&activation, ended);
                    return;
                }
                RecoveredRun::NotRun => {
                    self.journal_came_back(accepted.id, started.attempt);
                    return self.run_again(&accepted, started.attempt, gate).await;
                }
                RecoveredRun::Stopped => return,
                RecoveredRun::Unknown => OWNER_UNSURE,
            },
        };
        self.end_unknown(&accepted, &started, why, gate).await;
    }

    /// Handles an activation that may have run. Retries it if the action is idempotent and attempts remain, and
    /// otherwise records it as indeterminate.
    async fn end_unknown(
        self: &Arc<Self>,
        accepted: &AcceptedCall,
        started: &Started,
        why: &str,
        gate: Arc<Semaphore>,
    ) {
        let next = started.attempt + 1;
        let (namespace, name) = name::called(&accepted.namespace, &accepted.name);
        let again = self.actions.find_action(namespace, name).await.is_some_and(|action| action.idempotent());
        if again && next < MOST_ATTEMPTS {
            return self.run_again(accepted, next, gate).await;
        }
        self.context.metrics().indeterminate();
        match self.activation_to_record(accepted, started.attempt) {
            Some(activation) => {
                let ended = Ended::indeterminate(&activation, why);
                self.book(&activation, &ended, self.age(&activation));
                self.record(&activation, ended);
            }
            None => self.record_failed(accepted, why, true).await,
        }
    }

    async fn run_again(self: &Arc<Self>, accepted: &AcceptedCall, attempt: u32, gate: Arc<Semaphore>) {
        if !self.may_begin(accepted, true, attempt > 0).await {
            return;
        }
        let permit: OwnedSemaphorePermit = tokio::select! {
            Ok(permit) = gate.acquire_owned() => permit,
            () = self.context.lifecycle().stopped() => return,
        };
        let (namespace, name) = name::called(&accepted.namespace, &accepted.name);
        self.actions.find_action(namespace, name).await;
        match self.actions.registry().get_runnable(&accepted.namespace, &accepted.name) {
            Some(entry) => {
                let activation = activation_of(accepted, entry.into(), attempt);
                let first = self.ask(&activation, true);
                // The result can be ignored: the activation either has a record or is still pending.
                self.run_to_end(&activation, first).await.ok();
            }
            _ if attempt > 0 => self.record_failed(accepted, UNKNOWN_ACTION_AFTER_ATTEMPT, true).await,
            _ => self.record_failed(accepted, UNKNOWN_ACTION, false).await,
        }
        drop(permit);
    }

    /// Rebuilds an activation that has run, with the action's current entry, which may be a tombstone.
    pub(super) fn activation_to_record(&self, accepted: &AcceptedCall, attempt: u32) -> Option<Arc<Activation>> {
        let entry = self.actions.registry().get_accepted(&accepted.namespace, &accepted.name)?;
        Some(activation_of(accepted, entry.into(), attempt))
    }

    fn age(&self, activation: &Activation) -> Duration {
        Duration::from_millis(self.context.wall_ms().saturating_sub(activation.arrived_ms))
    }

    /// The action's timeout, or the maximum timeout if the action is unknown.
    fn longest_run(&self, accepted: &AcceptedCall) -> Duration {
        let entry = self.actions.registry().get_accepted(&accepted.namespace, &accepted.name);
        entry.map_or(self.context.limits().longest_run(), |entry| Duration::from_millis(entry.limits.timeout))
    }
}

fn activation_of(accepted: &AcceptedCall, target: Target, attempt: u32) -> Arc<Activation> {
    let call = Call {
        namespace: accepted.namespace.clone(),
        name: accepted.name.clone(),
        params: accepted.params.clone(),
        transaction_id: accepted.transaction_id.clone(),
        trace: None,
        subject: accepted.subject.clone(),
    };
    let durability = Durability::promised(attempt).of(Source::Recovery);
    Activation::new(accepted.id, target, call, accepted.accepted_ms, durability, None)
}
