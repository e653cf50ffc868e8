//! The path of an activation at its origin, from the request to the record.
//!
//! The task that serves the request does all the work. It asks the core for an assignment and executes it, in a local
//! container or at a peer on a lease. It then reports the result to the core, and takes the next assignment unless the
//! activation has ended. The warm path takes the core's lock twice, briefly.
//!
//! `async_invoke` journals asynchronous activations. A blocking activation tracks its dispatch in memory only.

mod async_invoke;
pub mod invocation;
pub(crate) mod record;
mod recovery;
pub(crate) mod retry;
mod sequence;
mod service_tick;
pub(crate) mod system;
pub(crate) mod tick;
mod trace;

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::cause::ColdCause;
use embermesh_core::input::RemoteEnd;
use embermesh_core::output::{Refusal, SendReserve, SendRun, Served};
use embermesh_core::{ActivationId, Input, NodeId};
use embermesh_host::blocking::aside_if_large;
use embermesh_host::boxed::boxed;
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_store::{ActivationRecord, ActivationStatus, Journal};
use embermesh_types::action::Kind;
use embermesh_types::name;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::actions::target::Target;
use crate::activations::records::Records;
use crate::activations::replication::Replication;
use crate::containers::outcome::{Outcome, ResultLimit};
use crate::containers::{Containers, Job};
use crate::context::Context;
use crate::context::activation_id::hex;
use crate::driver::{Assignment, Driver, StepOutput};
use crate::invoke::async_invoke::{After, Dispatch, Durability, Source};
use crate::invoke::invocation::{Call, InvokeError, Invoked, Wait};
use crate::invoke::record::Ended;
use crate::invoke::system::SystemActions;
use crate::invoke::tick::{Watch, YIELDED};
use crate::leases::{Leases, owner_answers};
use crate::peers::membership::Membership;
use crate::tenants::shared_room::Taken;
use crate::tenants::{Tenant, Ticket};

pub(crate) const LOST: &str = "The node that ran this activation was lost: whether it ran is not known.";
const CANCELLED: &str = "The activation was cancelled before it ran.";
const GIVEN_UP: &str = "The node that had accepted this activation was drained by force: it did not run.";

/// Runs the calls that this node accepts.
pub(crate) struct Invoker {
    pub(crate) system: Weak<dyn SystemActions>,
    pub(crate) actions: Arc<Actions>,
    pub(crate) containers: Arc<Containers>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) records: Arc<Records>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) context: Arc<Context>,
}

/// An activation in progress.
pub(crate) struct Activation {
    pub(crate) id: ActivationId,
    pub(crate) hex: String,
    pub(crate) entry: Arc<Action>,
    pub(crate) call: Call,
    pub(crate) arrived: Instant,
    pub(crate) arrived_ms: u64,
    pub(crate) durability: Durability,
    /// The sequence that this activation is a component of.
    pub(crate) cause: Option<Arc<Activation>>,
    /// Set for a call that this node has admitted within its namespace's limits.
    pub(crate) ticket: Option<Ticket>,
    /// The action is another namespace's, and was reached because that shares it.
    pub(crate) is_borrowed: bool,
}

/// An assignment, or the channel on which it will arrive.
pub(crate) type Next = StepOutput<Assignment, oneshot::Receiver<Assignment>>;

/// The remaining work of a blocking activation.
pub(crate) type Rest = Detached<Result<Arc<ActivationRecord>, InvokeError>>;

/// Notifies the core if the caller disconnects before the activation ends.
pub(crate) struct HangUp<'a> {
    pub(crate) driver: &'a Driver,
    pub(crate) activation: &'a Activation,
    pub(crate) rest: Option<Rest>,
    /// The room of large parameters, which a run keeps after its caller has left.
    pub(crate) room: Option<Taken>,
}

enum Step {
    Ended(Ended),
    Again(Next),
}

impl Step {
    fn noting(self, peer: &NodeId, asked: &mut Vec<NodeId>) -> Self {
        if matches!(self, Self::Again(_)) {
            asked.retain(|earlier| earlier != peer);
            asked.push(peer.clone());
        }
        self
    }
}

impl Activation {
    pub(crate) fn new(
        id: ActivationId,
        target: Target,
        call: Call,
        arrived_ms: u64,
        durability: Durability,
        ticket: Option<Ticket>,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            hex: hex(id),
            is_borrowed: target.is_borrowed() || matches!(call.name.as_bytes(), [b'/', ..]),
            entry: target.action,
            call,
            arrived: Instant::now(),
            arrived_ms,
            durability,
            cause: None,
            ticket,
        })
    }

    /// `namespace/binding`, if the action was called through one.
    pub(crate) fn binding(&self) -> Option<String> {
        let (call, entry) = (&self.call, &self.entry);
        let package = name::split(&call.name).0.filter(|package| !package.is_empty())?;
        (call.namespace != entry.namespace || call.name != entry.name).then(|| format!("{}/{package}", call.namespace))
    }

    /// The activation that a user asked for: this one, or the outermost sequence around it.
    pub(crate) fn topmost(&self) -> &Self {
        self.cause.as_deref().map_or(self, Self::topmost)
    }

    /// The name by which to find the action again. The parameters of a shared package must not follow a binding that
    /// its caller has changed since.
    fn lasting_name(&self) -> String {
        if self.is_borrowed { format!("/{}/{}", self.entry.namespace, self.entry.name) } else { self.call.name.clone() }
    }

    /// This activation, or the one that it is a retry of.
    fn first_attempt(&self) -> &Self {
        match &self.durability.source {
            Source::RetryOf(earlier) => earlier.first_attempt(),
            _ => self,
        }
    }

    /// The ticket of this attempt, or of an earlier one.
    fn admission(&self) -> Option<&Ticket> {
        match &self.durability.source {
            Source::RetryOf(earlier) if self.ticket.is_none() => earlier.admission(),
            _ => self.ticket.as_ref(),
        }
    }

    /// Set for the attempts of a rule or a schedule, and for their steps.
    fn watch(&self) -> Option<&Watch> {
        match &self.topmost().first_attempt().durability.source {
            Source::Watched(_, watch) => Some(watch),
            _ => None,
        }
    }

    /// Whether it belongs to a tick that has had to make way for the next one.
    fn has_yielded(&self) -> bool {
        self.watch().is_some_and(|watch| watch.yielded.is_cancelled())
    }
}

impl Invoker {
    /// Runs an action. Dropping the future of a blocking call counts as a disconnect: a queued activation is cancelled,
    /// and a running one continues.
    pub(crate) fn invoke(self: &Arc<Self>, call: Call, wait: Wait) -> BoxFuture<'_, Result<Invoked, InvokeError>> {
        Box::pin(async move {
            match self.actions.resolve(&call.namespace, &call.name).await {
                Ok(target) => self.run_call(target, call, wait, None, None).await,
                Err(_) => Err(InvokeError::NotFound { namespace: call.namespace, name: call.name }),
            }
        })
    }

    /// Asks whether a call is within the limits of its namespace.
    pub(crate) async fn admit(&self, tenant: Arc<Tenant>, name: &str, bytes: u64) -> Result<Ticket, InvokeError> {
        tenant.admit(bytes).await.map_err(|refusal| {
            // A large call is refused before its name is looked up.
            let name = self
                .actions
                .registry()
                .get_called(&refusal.namespace, name)
                .filter(|_| !name.starts_with('/'))
                .map_or("", |_| name);
            self.context.telemetry().refused(&refusal.namespace, name, refusal.throttle.limit.name(), &refusal);
            refusal.into()
        })
    }

    /// Like `invoke`, for a call whose name is already resolved. `room` is held until the call has ended or is journaled.
    /// `ticket` is that of a call which was admitted before its body was read.
    pub(crate) async fn run_call(
        self: &Arc<Self>,
        target: Target,
        mut call: Call,
        wait: Wait,
        room: Option<Taken>,
        mut ticket: Option<Ticket>,
    ) -> Result<Invoked, InvokeError> {
        call.params = argument(&target, call.params)?;
        if let Some(tenant) = self.actions.tenants().get(&call.namespace).filter(|_| ticket.is_none()) {
            ticket = Some(self.admit(tenant, &call.name, call.params.len() as u64).await?);
        }
        let id = self.context.identity().new_activation_id();
        if call.trace.is_none() {
            call.trace = self.sample(id);
        }
        let activation = Activation::new(id, target, call, self.context.wall_ms(), Durability::default(), ticket);
        let accepted = || Invoked::Accepted { activation_id: activation.hex.clone() };
        let Wait::For(longest) = wait else {
            self.accept(activation.clone()).await?;
            return Ok(accepted());
        };
        let (invoker, own) = (self.clone(), activation.clone());
        let run = Detached::of(boxed(|| async move {
            let first = invoker.ask(&own, false);
            invoker.run_to_end(&own, first).await
        }));
        let mut caller = HangUp { driver: self.context.driver(), activation: &activation, rest: Some(run), room };
        let ended = match caller.rest.as_mut() {
            Some(run) => timeout_at(activation.arrived + longest, run).await,
            None => return Ok(accepted()),
        };
        match (ended, caller.rest.take()) {
            (Ok(ended), _) => Ok(Invoked::Ended(ended?)),
            (Err(_), Some(rest)) => {
                Box::pin(self.promise_rest(activation.clone(), rest, caller.room.take())).await?;
                Ok(accepted())
            }
            (Err(_), None) => Ok(accepted()),
        }
    }

    /// Admits a call, if its namespace has limits.
    async fn ticket_for(&self, call: &Call) -> Result<Option<Ticket>, InvokeError> {
        let Some(tenant) = self.actions.tenants().get(&call.namespace) else { return Ok(None) };
        self.admit(tenant, &call.name, call.params.len() as u64).await.map(Some)
    }

    /// Asks the core for the first assignment.
    pub(crate) fn ask(&self, activation: &Activation, journaled: bool) -> Next {
        match activation.entry.kind {
            Kind::Sequence | Kind::System => {
                return StepOutput::Now(self.ask_for_place(activation, Assignment::Sequence));
            }
            Kind::Service => return StepOutput::Now(self.ask_for_place(activation, Assignment::ServiceTick)),
            _ => {}
        }
        let input = Input::InvokeRequested {
            activation: activation.id,
            spec: self.actions.catalog().spec(&activation.entry),
            body_bytes: activation.call.params.len() as u64,
            attempt: activation.durability.attempt(),
            journaled,
            container: None,
        };
        self.context.driver().step_for(input, activation.id)
    }

    /// Executes the core's assignments until the activation has ended, and creates its record.
    pub(crate) async fn run_to_end(
        self: &Arc<Self>,
        activation: &Arc<Activation>,
        first: Next,
    ) -> Result<Arc<ActivationRecord>, InvokeError> {
        let mut next = first;
        let Call { namespace, name, transaction_id, .. } = &activation.call;
        let span = tracing::debug_span!("activation", id = activation.hex, namespace, name, transaction_id);
        if let Some(watch) = activation.watch() {
            watch.note(activation);
        }
        let mut ended = loop {
            let result = pin!(self.carry_out_all(activation, next)).instrument(span.clone()).await;
            match result {
                Ok(ended) => break ended,
                Err(error) => match Box::pin(self.after(activation, error)).await {
                    After::Again(again) => next = again,
                    After::Ended(ended) => break *ended,
                    After::Gone(error) => return Err(error),
                },
            }
        };
        if ended.outcome.status != ActivationStatus::Success && activation.has_yielded() {
            ended.outcome = Outcome { took: ended.outcome.took, ..Outcome::interrupted(YIELDED) };
            ended.indeterminate = true;
        }
        if self.is_left_to_recovery(activation, &ended) {
            return Err(InvokeError::Draining);
        }
        tracing::debug!(parent: &span, status = ?ended.outcome.status, served = ?ended.served, "activation ended");
        // A request to a service has been counted already.
        if activation.entry.kind != Kind::Service {
            self.count(activation, &ended);
        }
        Ok(self.record(activation, ended))
    }

    async fn carry_out_all(self: &Arc<Self>, activation: &Arc<Activation>, first: Next) -> Result<Ended, InvokeError> {
        // The peers that did not bring the activation to an end, the latest last.
        let (mut next, mut asked) = (first, Vec::new());
        let mut last_request = None;
        loop {
            let assignment = match next {
                StepOutput::Now(assignment) => assignment,
                // The channel closes if the node shuts down while the activation is still queued.
                StepOutput::Later(mailbox) => mailbox.await.map_err(|_| InvokeError::Draining)?,
            };
            if let Some(dispatch) = Dispatch::by(&assignment)
                && let Err(error) = self.note_start(activation, dispatch).await
            {
                self.context.driver().withdraw(assignment);
                return Err(error);
            }
            // The repeat of a doubtful send has the number of the first, which may have arrived.
            let request = request_number(&assignment);
            let is_repeat = request.is_some() && std::mem::replace(&mut last_request, request) == request;
            if request.is_some()
                && !is_repeat
                && activation.topmost().durability.is_promised()
                && let Some(input) = boxed(|| self.unsent_if_silent(&assignment)).await
            {
                next = self.next_after(activation, input);
                continue;
            }
            if !is_repeat && activation.has_yielded() {
                self.context.driver().withdraw(assignment);
                return Ok(Ended::indeterminate(activation, YIELDED));
            }
            // The large futures are boxed, because every call pays for the size of this one.
            let step = match assignment {
                Assignment::Local { run, container, served, cold, .. } => {
                    self.run_local(activation, run, container, served, cold).await
                }
                Assignment::Leased(send) => self.run_leased(activation, &send).await.noting(&send.to, &mut asked),
                Assignment::Reserve(send) => {
                    Box::pin(self.reserve_and_run(activation, &send)).await.noting(&send.to, &mut asked)
                }
                Assignment::ServiceTick(place) => {
                    return Box::pin(self.run_service_tick(activation, place)).await;
                }
                Assignment::Sequence(place) => return Box::pin(self.run_sequence(activation, place)).await,
                Assignment::Refused(refusal, mut peers) => {
                    peers.retain(|peer| !asked.contains(peer));
                    peers.extend(asked);
                    return self.refused(activation, refusal, &peers).inspect_err(|error| {
                        // An accepted asynchronous activation may be retried, so it does not count as refused yet.
                        if !activation.durability.is_promised() {
                            self.note_refusal(activation, error);
                        }
                    });
                }
                Assignment::Indeterminate => {
                    self.context.metrics().indeterminate();
                    let peer =
                        asked.last().map(|peer| format!(" It was last sent to node {peer}.")).unwrap_or_default();
                    Step::Ended(Ended::indeterminate(activation, &format!("{LOST}{peer}")))
                }
            };
            match step {
                Step::Ended(ended) => return Ok(ended),
                Step::Again(again) => next = again,
            }
        }
    }

    /// Records a dispatch. A sequence has a single journal entry, which starts when its first component is dispatched.
    async fn note_start(&self, activation: &Activation, dispatch: Dispatch) -> Result<(), InvokeError> {
        if activation.cause.is_none() {
            return self.note_dispatch(activation, dispatch).await;
        }
        let sequence = activation.topmost();
        self.note_dispatch(sequence, Dispatch::Sequence { attempt: sequence.durability.attempt() }).await
    }

    /// Asks the owner of an assignment for a sign of life. Without one, returns the input that says that nothing was sent.
    async fn unsent_if_silent(&self, assignment: &Assignment) -> Option<Input> {
        let (owner, epoch, unsent) = match assignment {
            Assignment::Leased(send) => (
                &send.to,
                send.owner_epoch,
                Input::RunAnswered { request: send.request.clone(), end: RemoteEnd::NeverSent },
            ),
            Assignment::Reserve(send) => {
                (&send.to, send.owner_epoch, Input::ReserveFailed { request: send.request.clone(), never_sent: true })
            }
            _ => return None,
        };
        (!owner_answers(self.membership.peers(), owner, epoch).await).then_some(unsent)
    }

    async fn run_local(
        &self,
        activation: &Activation,
        run: embermesh_core::RunId,
        container: u64,
        served: Served,
        cold: Option<Arc<ColdCause>>,
    ) -> Step {
        let (local, Call { params, transaction_id, .. }) = (self.containers.get(container), &activation.call);
        let (began, started_ms) = (Instant::now(), self.context.wall_ms());
        let waited = began - activation.arrived;
        let (hex, result_limit) = (&activation.hex, ResultLimit::own(self.context.limits()));
        let traceparent = &self.traceparent(activation);
        let job = Job {
            container,
            run,
            activation: hex,
            params,
            transaction_id,
            traceparent,
            result_limit,
            began,
            started_ms,
        };
        let (outcome, end) = self.containers.run_in(local.as_deref(), &job).await;
        let input = Input::RunFinished { container, run, end };
        // No outcome means that the run never started, so the activation returns to the queue.
        let Some(outcome) = outcome else { return self.not_run(activation, input) };
        if !local.as_ref().is_some_and(|local| local.is_handed_over()) {
            self.context.step(input);
        }
        let init_ms = local.as_ref().filter(|_| served == Served::Cold).and_then(|local| local.init_ms());
        Step::Ended(Ended {
            indeterminate: outcome.is_interrupted,
            outcome,
            served: Some(served),
            started_ms,
            waited,
            init_ms,
            cold,
            ran_at: None,
            revision: local.as_ref().map(|local| local.entry.clone()),
            log: local.map(|local| local.log.clone()),
            components: None,
        })
    }

    async fn run_leased(&self, activation: &Activation, send: &SendRun) -> Step {
        let started_ms = self.context.wall_ms();
        let waited = activation.arrived.elapsed();
        let message = || self.activation_message(activation, send.attempt.attempt);
        let answer = self.leases.call_run(send, message, activation.call.params.len()).await;
        let request = send.request.clone();
        match answer {
            Ok(outcome) => {
                self.context.step(Input::RunAnswered {
                    request,
                    end: outcome.end(activation.arrived.elapsed().saturating_sub(waited)),
                });
                let ended = Ended::remote(outcome.outcome, send.served, started_ms, waited, send.to.clone());
                let revision = self.actions.other_revision(&activation.entry, &send.revision);
                Step::Ended(Ended { cold: send.cold.clone(), revision, ..ended })
            }
            Err(end) => self.not_run(activation, Input::RunAnswered { request, end }),
        }
    }

    async fn reserve_and_run(&self, activation: &Activation, send: &SendReserve) -> Step {
        let started_ms = self.context.wall_ms();
        let waited = activation.arrived.elapsed();
        // A wait in the owner's line is no time on the link.
        let in_line = Duration::from_micros(send.wait_us);
        let attempt = send.run.map_or(0, |r| r.attempt);
        let message = self.activation_message(activation, attempt);
        let request = send.request.clone();
        match self.leases.call_reserve_and_run(send, message).await {
            Ok(outcome) => {
                self.context.step(Input::RunAnswered {
                    request,
                    end: outcome.end(activation.arrived.elapsed().saturating_sub(waited + in_line)),
                });
                let ended = Ended::remote(outcome.outcome, Served::NewLease, started_ms, waited, send.to.clone());
                Step::Ended(Ended { revision: self.actions.other_revision(&activation.entry, &send.revision), ..ended })
            }
            Err(input) => self.not_run(activation, input),
        }
    }

    /// Reports a dispatch that produced no result. The core decides whether to retry the activation or end it.
    fn not_run(&self, activation: &Activation, input: Input) -> Step {
        Step::Again(self.next_after(activation, input))
    }

    fn next_after(&self, activation: &Activation, input: Input) -> Next {
        let (next, came_back) = self.context.driver().step_run_end(input, activation.id);
        if came_back {
            self.clear_dispatch(activation);
        }
        next
    }

    fn activation_message(&self, activation: &Activation, attempt: u32) -> v1::Activation {
        v1::Activation {
            activation_id: activation.id.0.to_be_bytes().to_vec(),
            attempt,
            body: activation.call.params.clone(),
            transaction_id: activation.call.transaction_id.clone(),
            traceparent: self.traceparent(activation),
            max_result_bytes: self.context.limits().json_bytes() as u32,
        }
    }

    pub(crate) fn note_refusal(&self, activation: &Activation, error: &InvokeError) {
        self.context.telemetry().refused(&activation.call.namespace, &activation.call.name, error.reason(), error);
    }

    /// Maps a refusal to a failed activation if its container can't start or a forced drain aborted it. Any other
    /// refusal becomes an error without a record.
    pub(crate) fn refused(
        &self,
        activation: &Activation,
        refusal: Refusal,
        asked: &[NodeId],
    ) -> Result<Ended, InvokeError> {
        if let Some(error) = InvokeError::of(refusal, &activation.call.namespace, &activation.call.name) {
            return Err(error);
        }
        let outcome = match refusal {
            Refusal::Aborted => Outcome::failed(ActivationStatus::ApplicationError, CANCELLED),
            Refusal::GivenUp => Outcome::failed(ActivationStatus::InternalError, GIVEN_UP),
            Refusal::InitFailed => {
                self.containers.start_errors.outcome(&activation.entry, ActivationStatus::DeveloperError, asked)
            }
            Refusal::TooLarge { needs_mb } => {
                let has_mb = self.context.identity().memory_mb();
                let cause = format!(
                    "The action needs {needs_mb} MB; all containers of this node may take {has_mb} MB (its `--memory`), \
                     and there is no peer that could start it."
                );
                Outcome::failed(ActivationStatus::InternalError, &cause)
            }
            _ => self.containers.start_errors.outcome(&activation.entry, ActivationStatus::InternalError, asked),
        };
        Ok(Ended::without_run(activation, outcome))
    }
}

/// The number of the request that carries the body to a peer.
fn request_number(assignment: &Assignment) -> Option<u64> {
    match assignment {
        Assignment::Leased(send) => Some(send.request.number),
        Assignment::Reserve(send) => Some(send.request.number),
        _ => None,
    }
}

fn argument(target: &Target, params: Bytes) -> Result<Bytes, InvokeError> {
    check_function(&target.action)?;
    aside_if_large(params.len() + target.parameter_bytes(), || match target.protected_in(&params) {
        Some(key) => Err(InvokeError::ProtectedParameter { key }),
        None => Ok(target.with_inherited(params)),
    })
}

fn check_function(action: &Action) -> Result<(), InvokeError> {
    if action.kind == Kind::Service { Err(InvokeError::Service { name: action.name.clone() }) } else { Ok(()) }
}

impl Drop for HangUp<'_> {
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take() {
            // The core queues only a sequence's components, so it can't cancel the sequence. A sequence that has not
            // begun ends when its first component gets a slot.
            if !self.activation.entry.kind.has_containers() {
                self.activation.durability.give_up();
            }
            if self.driver.cancel(self.activation.id) {
                rest.abandon();
            } else {
                let room = self.room.take();
                drop(Detached::new(async move { drop((rest.await, room)) }));
            }
        }
    }
}
