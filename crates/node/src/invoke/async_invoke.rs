//! Asynchronous activations. The node acknowledges (promises) one only after its journal entry is on disk, and
//! dispatches it only after the journal has recorded the target.
//!
//! The promise holds as long as the data folder exists. If a dispatch can't be journaled, the activation is withdrawn
//! from the core so that it holds no slot. It is resubmitted when the disk works again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::history::Fact;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::{SendReserve, SendRun};
use embermesh_core::{ActivationId, Input, RunId};
use embermesh_host::boxed::boxed;
use embermesh_proto::v1;
use embermesh_store::journal::{AcceptedCall, JournalError, Request, Started};
use embermesh_store::{ActivationRecord, ActivationStatus};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use super::invocation::InvokeError;
use super::record::Ended;
use super::tick::Watch;
use super::{Activation, HangUp, Invoker, LOST, Next, Rest};
use crate::activations::replication::Progress;
use crate::containers::outcome::Outcome;
use crate::context::{Context, Leaving, transaction};
use crate::driver::{Assignment, StepOutput};
use crate::peers::convert;
use crate::tenants::shared_room::Taken;

/// The longest backoff before an accepted activation retries a full queue.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

const IN_MEMORY: u8 = 0;
const PROMISED: u8 = 1;
const GIVEN_UP: u8 = 2;

/// The journaling state of an activation.
#[derive(Default)]
pub(crate) struct Durability {
    pub(super) source: Source,
    state: AtomicU8,
    /// The number of the current or next attempt.
    attempt: AtomicU32,
    dispatch: Mutex<Option<Dispatch>>,
    /// Whether the activation was already resubmitted after a `Draining` refusal.
    asked_again: AtomicBool,
}

/// Where an activation comes from.
#[derive(Clone, Default)]
pub(super) enum Source {
    #[default]
    Caller,
    /// A rule or a schedule, which may wait for the record.
    Watched(mpsc::Sender<Arc<ActivationRecord>>, Arc<Watch>),
    /// The journal, after a restart or a takeover.
    Recovery,
    /// The earlier attempt keeps its ticket and its watcher.
    RetryOf(Arc<Activation>),
    /// The failed call keeps its ticket until its handler has ended.
    HandlerOf(Arc<Activation>),
}

/// The target of a dispatch.
#[derive(Debug, Clone)]
pub(crate) enum Dispatch {
    Local { run: RunId, attempt: u32 },
    Run(Arc<SendRun>),
    Reserve(Arc<SendReserve>),
    Sequence { attempt: u32 },
}

/// The next step for an activation that was not run.
pub(crate) enum After {
    Again(Next),
    Ended(Box<Ended>),
    /// No record is written. The caller gets the error, or the next incarnation or another node resumes the activation.
    Gone(InvokeError),
}

impl Durability {
    /// The state of an activation recovered after a restart or a takeover.
    pub(crate) fn promised(attempt: u32) -> Self {
        Self { state: AtomicU8::new(PROMISED), attempt: AtomicU32::new(attempt), ..Self::default() }
    }

    pub(super) fn of(self, source: Source) -> Self {
        Self { source, ..self }
    }

    pub(crate) fn is_promised(&self) -> bool {
        self.state.load(Ordering::Acquire) == PROMISED
    }

    pub(crate) fn attempt(&self) -> u32 {
        self.attempt.load(Ordering::Relaxed)
    }

    /// From now on the activation is dispatched to no new target.
    pub(crate) fn give_up(&self) {
        self.state.store(GIVEN_UP, Ordering::Release);
    }

    fn promise(&self) {
        self.state.store(PROMISED, Ordering::Release);
    }

    fn note(&self, dispatch: Dispatch) {
        self.attempt.store(dispatch.attempt(), Ordering::Relaxed);
        *self.dispatch.lock() = Some(dispatch);
    }

    /// Clears the last dispatch, which certainly did not run.
    fn came_back(&self) {
        *self.dispatch.lock() = None;
    }

    fn dispatch(&self) -> Option<Dispatch> {
        self.dispatch.lock().clone()
    }
}

impl Source {
    /// Whether a schedule's heir may be following the same tick up: it is recovered, or follows one that has yielded.
    pub(super) fn is_stray(&self) -> bool {
        match self {
            Self::RetryOf(earlier) | Self::HandlerOf(earlier) => {
                earlier.has_yielded() || earlier.durability.source.is_stray()
            }
            other => matches!(other, Self::Recovery),
        }
    }
}

impl Dispatch {
    pub(crate) fn by(assignment: &Assignment) -> Option<Self> {
        match assignment {
            Assignment::Local { run, attempt, .. } => Some(Self::Local { run: *run, attempt: *attempt }),
            Assignment::Leased(send) => Some(Self::Run(send.clone())),
            Assignment::Reserve(send) => Some(Self::Reserve(send.clone())),
            Assignment::Sequence(_)
            | Assignment::ServiceTick(_)
            | Assignment::Refused(..)
            | Assignment::Indeterminate => None,
        }
    }

    fn attempt(&self) -> u32 {
        match self {
            Self::Local { attempt, .. } | Self::Sequence { attempt } => *attempt,
            Self::Run(send) => send.attempt.attempt,
            Self::Reserve(send) => send.run.map_or(0, |run| run.attempt),
        }
    }

    /// Whether both are the same dispatch, such as a request that is resent to the same owner epoch.
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local { run, .. }, Self::Local { run: other, .. }) => run == other,
            (Self::Run(send), Self::Run(other)) => send.request == other.request,
            (Self::Reserve(send), Self::Reserve(other)) => send.request == other.request,
            (Self::Sequence { .. }, Self::Sequence { .. }) => true,
            _ => false,
        }
    }

    /// Converts the dispatch to its journal form.
    fn started(&self, context: &Context) -> Started {
        let (owner, epoch, request) = match self {
            Self::Local { .. } | Self::Sequence { .. } => (context.id(), context.epoch(), None),
            Self::Run(send) => {
                let message = v1::RunRequest { run: None, ..convert::run_message(send, v1::Activation::default()) };
                (&send.to, send.owner_epoch, Some(Request::Run(Bytes::from(message.encode_to_vec()))))
            }
            Self::Reserve(send) => {
                let message = convert::reserve_message(send, None);
                (&send.to, send.owner_epoch, Some(Request::Reserve(Bytes::from(message.encode_to_vec()))))
            }
        };
        Started { owner: owner.to_string(), epoch: epoch.0, attempt: self.attempt(), request }
    }
}

impl Invoker {
    /// Accepts an asynchronous activation. Returns `Ok` once its journal entry is on disk. The work runs in its own
    /// task and continues even if the caller disconnects.
    pub(crate) async fn accept(self: &Arc<Self>, activation: Arc<Activation>) -> Result<(), InvokeError> {
        self.may_promise()?;
        let (reply, replied) = oneshot::channel();
        self.context.lifecycle().track(boxed(|| self.clone().accept_and_run(activation, reply)));
        replied.await.unwrap_or(Err(InvokeError::Draining))
    }

    async fn accept_and_run(
        self: Arc<Self>,
        activation: Arc<Activation>,
        reply: oneshot::Sender<Result<(), InvokeError>>,
    ) {
        let first = self.ask(&activation, true);
        if let StepOutput::Now(Assignment::Refused(refusal, _)) = &first
            && let Err(error) = self.refused(&activation, *refusal, &[])
        {
            self.note_refusal(&activation, &error);
            self.context.step(Input::BodyDropped { activation: activation.id });
            reply.send(Err(error)).ok();
            return;
        }
        // If a slot is free now, the acceptance and the dispatch share one transaction.
        let dispatch = match &first {
            _ if activation.entry.service().is_some() => Some(Dispatch::Sequence { attempt: 0 }),
            StepOutput::Now(assignment) => Dispatch::by(assignment),
            StepOutput::Later(_) => None,
        };
        let started = dispatch.as_ref().map(|dispatch| dispatch.started(&self.context));
        let promise = self.journal_accept(activation.accepted(), started);
        let on_disk = if on(Mutation::PromisedBeforeDisk) {
            drop(tokio::spawn(promise));
            Ok(())
        } else {
            promise.await
        };
        if let Err(error) = on_disk {
            self.take_back(activation.id, first).await;
            self.context.step(Input::BodyDropped { activation: activation.id });
            reply.send(Err(not_durable(&activation, error))).ok();
            return;
        }
        if let Some(dispatch) = dispatch {
            activation.durability.note(dispatch);
        }
        self.promised(&activation);
        reply.send(Ok(())).ok();
        self.run_to_end(&activation, first).await.ok();
    }

    /// Converts a blocking call into an asynchronous activation. `rest` is not polled during the journal write, so no
    /// dispatch can happen meanwhile.
    pub(crate) async fn promise_rest(
        self: &Arc<Self>,
        activation: Arc<Activation>,
        rest: Rest,
        room: Option<Taken>,
    ) -> Result<(), InvokeError> {
        let (reply, replied) = oneshot::channel();
        let invoker = self.clone();
        self.context.lifecycle().track(async move {
            let durability = &activation.durability;
            let nowhere = || Started::nowhere(durability.attempt());
            let started =
                durability.dispatch().map_or_else(nowhere, |dispatch| Some(dispatch.started(&invoker.context)));
            let promised = match invoker.may_promise() {
                Ok(()) => {
                    // Notify the core before the write, so that a drain that begins meanwhile finishes this activation.
                    let (action, bytes) = (
                        invoker.actions.catalog().spec(&activation.entry).action.clone(),
                        activation.call.params.len(),
                    );
                    invoker.context.step(Input::BodyKept { activation: activation.id, action, bytes: bytes as u64 });
                    let on_disk = invoker.journal_accept(activation.accepted(), started).await;
                    if on_disk.is_err() {
                        invoker.context.step(Input::BodyDropped { activation: activation.id });
                    }
                    on_disk.map_err(|error| not_durable(&activation, error))
                }
                Err(error) => Err(error),
            };
            let activation_id = activation.hex.clone();
            let promised = promised.map_err(|error| match error {
                InvokeError::Unconfirmed { .. } => error,
                _ => InvokeError::NotPromised { activation_id, reason: error.to_string() },
            });
            if promised.is_ok() {
                invoker.promised(&activation);
                reply.send(promised).ok();
                drop(room);
                rest.await.ok();
            } else {
                // The entry may have reached the disk despite the error. A dispatch to a new target would make it
                // stale.
                activation.durability.give_up();
                drop(HangUp { driver: invoker.context.driver(), activation: &activation, rest: Some(rest), room });
                reply.send(promised).ok();
            }
        });
        replied.await.unwrap_or(Err(InvokeError::Draining))
    }

    /// Marks the activation as durable, just before the caller is acknowledged.
    pub(super) fn promised(&self, activation: &Activation) {
        self.context.record_history(Fact::Promised { activation: activation.id });
        activation.durability.promise();
    }

    /// Records the target before a dispatch: in the journal for an asynchronous activation, in memory for a blocking
    /// one.
    pub(crate) async fn note_dispatch(&self, activation: &Activation, dispatch: Dispatch) -> Result<(), InvokeError> {
        let durability = &activation.durability;
        match durability.state.load(Ordering::Acquire) {
            IN_MEMORY => {}
            // An abandoned activation may still resend the request that is already recorded.
            GIVEN_UP if durability.dispatch().is_some_and(|before| before.is(&dispatch)) => {}
            GIVEN_UP => {
                durability.attempt.store(dispatch.attempt(), Ordering::Relaxed);
                return Err(InvokeError::Cancelled);
            }
            _ => {
                if !durability.dispatch().is_some_and(|before| before.is(&dispatch)) {
                    durability.attempt.store(dispatch.attempt(), Ordering::Relaxed);
                    let noted = Box::pin(self.journal_dispatch(activation.id, dispatch.started(&self.context))).await;
                    if let Err(error) = noted {
                        // The failed write may have reached the disk, or may still do so.
                        self.clear_dispatch(activation);
                        return Err(not_durable(activation, error));
                    }
                }
            }
        }
        durability.note(dispatch);
        Ok(())
    }

    /// Discards the journal's note of a dispatch that certainly did not run, so that recovery does not query its
    /// target. The write is not awaited. If a crash loses it, recovery asks the target and learns the same, or at worst
    /// gets no answer.
    pub(crate) fn clear_dispatch(&self, activation: &Activation) {
        let durability = &activation.durability;
        durability.came_back();
        if durability.is_promised() {
            self.journal_came_back(activation.id, durability.attempt());
        }
    }

    async fn take_back(&self, id: ActivationId, next: Next) {
        match next {
            StepOutput::Now(assignment) => self.context.driver().withdraw(assignment),
            StepOutput::Later(mailbox) => {
                if !self.context.driver().cancel(id)
                    && let Ok(assignment) = mailbox.await
                {
                    self.context.driver().withdraw(assignment);
                }
            }
        }
    }

    /// Decides how to continue after `error` prevented a run. An accepted activation is retried after a transient
    /// error, and gets a failure record after any other.
    pub(crate) async fn after(&self, activation: &Activation, error: InvokeError) -> After {
        let may_have_run = activation.durability.attempt() > 0;
        if !activation.durability.is_promised() {
            return match error {
                // An earlier attempt may have run, and only this record will report it.
                InvokeError::Cancelled if may_have_run => self.lost(activation, LOST),
                error => After::Gone(error),
            };
        }
        if error == InvokeError::Draining && self.context.lifecycle().is_stopping()
            || !self.is_still_pending(activation.id).await
        {
            return After::Gone(error);
        }
        match &error {
            // The drain began before the activation was accepted. Resubmit it, since a drain finishes accepted
            // activations.
            InvokeError::Draining if !activation.durability.asked_again.swap(true, Ordering::Relaxed) => {}
            InvokeError::NotDurable { .. } => tokio::select! {
                () = self.journal.works() => {}
                () = self.context.lifecycle().stopped() => return After::Gone(error),
            },
            InvokeError::QueueFull { retry_after, .. } => tokio::select! {
                () = tokio::time::sleep((*retry_after).min(LONGEST_PAUSE)) => {}
                () = self.context.lifecycle().stopped() => return After::Gone(error),
            },
            _ => {
                if may_have_run {
                    return self.lost(activation, &error.to_string());
                }
                self.note_refusal(activation, &error);
                let outcome = Outcome::failed(ActivationStatus::InternalError, &error.to_string());
                return After::Ended(Box::new(Ended::without_run(activation, outcome)));
            }
        }
        After::Again(self.ask(activation, true))
    }

    /// Whether a stopping node leaves the activation in the journal, as a crash would. A recovery may still learn its
    /// outcome, or run it again. After a `leave` only a backup would recover it.
    pub(super) fn is_left_to_recovery(&self, activation: &Activation, ended: &Ended) -> bool {
        let lifecycle = self.context.lifecycle();
        ended.outcome.status == ActivationStatus::InternalError
            && activation.durability.is_promised()
            && lifecycle.is_stopping()
            && (ended.indeterminate || activation.entry.idempotent())
            && (lifecycle.leaving() != Some(Leaving::Asked) || self.replication.entry(activation.id).is_some())
    }

    /// An earlier attempt may have run, and there will be no other.
    fn lost(&self, activation: &Activation, why: &str) -> After {
        self.context.metrics().indeterminate();
        After::Ended(Box::new(Ended::indeterminate(activation, why)))
    }

    /// Makes the activation durable on as many nodes as `journal.copies` says, or by default as the mesh allows.
    pub(super) fn journal_accept(
        &self,
        accepted: Arc<AcceptedCall>,
        started: Option<Started>,
    ) -> BoxFuture<'static, Result<(), JournalError>> {
        if self.has_one_copy(accepted.id, &accepted.transaction_id) {
            return Box::pin(self.journal.accept(accepted, started));
        }
        let replication = self.replication.clone();
        Box::pin(async move { replication.accept_replicated(accepted, started).await })
    }

    /// Whether the activation is kept at this node alone, whatever peers there are. By default that holds for a tick and its
    /// follow-ups: the schedule's heir waits until a node that is cut off has ended the run, and a backup would not.
    pub(super) fn has_one_copy(&self, id: ActivationId, transaction: &str) -> bool {
        let is_of_tick = || transaction::tick_of(id, transaction).is_some();
        self.context.config().journal.copies.map_or_else(is_of_tick, |copies| copies == 1)
    }

    async fn journal_dispatch(&self, id: ActivationId, started: Started) -> Result<(), JournalError> {
        match self.replication.entry(id) {
            Some(entry) => entry.dispatch(started).await,
            None => self.journal.started(id, started).await,
        }
    }

    pub(crate) fn journal_came_back(&self, id: ActivationId, attempt: u32) {
        match self.replication.entry(id) {
            Some(entry) => entry.set(Progress::Pending(Started::nowhere(attempt))),
            None => drop(self.journal.came_back(id, attempt)),
        }
    }

    /// Waits for the verdict on a replicated entry, if one is due. Returns `false` if another node or the next
    /// incarnation resumes the activation.
    pub(crate) async fn may_continue(&self, id: ActivationId) -> bool {
        let Some(entry) = self.replication.entry(id) else { return true };
        tokio::select! {
            () = entry.settled() => !entry.is_released(),
            () = self.context.lifecycle().stopped() => false,
        }
    }

    /// Like `may_continue`, for a caller that drops the activation without a record on `false`.
    pub(crate) async fn is_still_pending(&self, id: ActivationId) -> bool {
        if self.may_continue(id).await {
            return true;
        }
        if let Some(entry) = self.replication.entry(id).filter(|entry| entry.is_released()) {
            entry.set(Progress::Withdrawn);
        }
        false
    }

    fn may_promise(&self) -> Result<(), InvokeError> {
        if self.journal.promises_no_more() {
            return Err(InvokeError::Draining);
        }
        match self.journal.trouble() {
            Some(reason) => Err(InvokeError::NotDurable { reason }),
            None => Ok(()),
        }
    }
}

impl Activation {
    pub(super) fn accepted(&self) -> Arc<AcceptedCall> {
        Arc::new(AcceptedCall {
            id: self.id,
            namespace: self.call.namespace.clone(),
            name: self.lasting_name(),
            version: self.entry.version.clone(),
            subject: self.call.subject.clone(),
            transaction_id: self.call.transaction_id.clone(),
            accepted_ms: self.arrived_ms,
            params: self.call.params.clone(),
        })
    }
}

fn not_durable(activation: &Activation, error: JournalError) -> InvokeError {
    match error {
        JournalError::Closed => InvokeError::Draining,
        JournalError::Unconfirmed => InvokeError::Unconfirmed { activation_id: activation.hex.clone() },
        other => InvokeError::NotDurable { reason: other.to_string() },
    }
}
