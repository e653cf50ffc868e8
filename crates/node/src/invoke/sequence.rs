//! Runs a sequence at the node that accepted the call.
//!
//! Each component is an ordinary activation of this node, so the core finds it a slot wherever the action is warm. The
//! core tracks the sequence itself only as a place and a retained body, which makes a drain wait for it. The journal has
//! one entry for the whole sequence.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::output::{Output, Refusal};
use embermesh_core::{ActionId, Input};
use embermesh_host::blocking::aside_if_large;
use embermesh_store::{ActivationRecord, ActivationStatus};
use embermesh_types::action::{Kind, Limits};
use embermesh_types::json::Json;
use embermesh_types::name::EntityName;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::async_invoke::Durability;
use super::invocation::{Call, InvokeError};
use super::record::Ended;
use super::{Activation, Invoker};
use crate::actions::registry::{MAX_SEQUENCE_ACTIONS, ReferenceError, RegistryError};
use crate::actions::target::Target;
use crate::containers::outcome::Outcome;
use crate::driver::{Assignment, Place};

/// How long and how often a sequence that has begun tries to get a component into a full queue.
const FULL_QUEUE_PATIENCE: Duration = Duration::from_secs(60);
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(200);

/// What the record of a sequence says about the components that ran.
#[derive(Debug, Default)]
pub(crate) struct Components {
    activation_ids: Vec<String>,
    duration_ms: u64,
    pub(crate) largest_memory_mb: Option<u64>,
    /// Why the next component did not run. The result has only OpenWhisk's message.
    failure: Option<String>,
}

/// One run of a topmost sequence.
struct Run<'a> {
    invoker: &'a Arc<Invoker>,
    /// Actions that have run, those of nested sequences included.
    actions: usize,
}

/// Why a component did not run.
enum Failure {
    Reference(ReferenceError),
    Refused(InvokeError),
    /// Unlike a refusal, this is not worth waiting out.
    NoFunction(InvokeError),
}

impl Invoker {
    /// Asks the core to admit a sequence, a system action or a service's tick.
    pub(crate) fn ask_for_place(&self, activation: &Activation, assign: fn(Place) -> Assignment) -> Assignment {
        let input = Input::SequenceRequested {
            activation: activation.id,
            action: ActionId::new(&activation.entry.namespace, &activation.entry.name),
            body_bytes: activation.call.params.len() as u64,
            promised: activation.durability.is_promised(),
        };
        let answer = |output: &Output| if let Output::SequenceAnswer(answer) = output { Some(*answer) } else { None };
        match self.context.driver().step_and_pick(input, answer).unwrap_or(Err(Refusal::Draining)) {
            Ok(number) => assign(Place::new(self.context.clone(), number)),
            Err(refusal) => Assignment::Refused(refusal, Vec::new()),
        }
    }

    /// Runs an admitted sequence. An error means that none of its components ran.
    pub(crate) fn run_sequence<'a>(
        self: &'a Arc<Self>,
        sequence: &'a Arc<Activation>,
        place: Place,
    ) -> BoxFuture<'a, Result<Ended, InvokeError>> {
        Box::pin(async move {
            let ended = Run { invoker: self, actions: 0 }.sequence(sequence, 1).await;
            drop(place);
            if ended.is_err() {
                self.clear_dispatch(sequence);
            }
            // The body of an asynchronous sequence is retained until its record is on disk.
            if !sequence.durability.is_promised() {
                self.context.step(Input::BodyDropped { activation: sequence.id });
            }
            ended
        })
    }

    pub(super) fn keep_body(&self, activation: &Activation) {
        let action = ActionId::new(&activation.entry.namespace, &activation.entry.name);
        self.context.step(Input::BodyKept {
            activation: activation.id,
            action,
            bytes: activation.call.params.len() as u64,
        });
    }
}

impl Run<'_> {
    /// Passes each component's result to the next, until one fails.
    fn sequence<'a>(
        &'a mut self,
        sequence: &'a Arc<Activation>,
        depth: usize,
    ) -> BoxFuture<'a, Result<Ended, InvokeError>> {
        Box::pin(async move {
            if sequence.entry.kind == Kind::System {
                self.actions += 1;
                // Such actions wait for nothing, so a sequence of them would keep its thread.
                tokio::task::yield_now().await;
                return self.invoker.run_system(sequence).await;
            }
            let (began, started_ms, waited) =
                (Instant::now(), self.invoker.context.wall_ms(), sequence.arrived.elapsed());
            let mut components = Box::<Components>::default();
            let mut outcome = Failure::Reference(ReferenceError::SequenceEmpty).outcome();
            let mut indeterminate = false;
            for (position, name) in sequence.entry.components().iter().enumerate() {
                let input = if position == 0 { sequence.call.params.clone() } else { outcome.take_body() };
                if let Some(next) = sequence.entry.components().get(position + 1) {
                    self.expect(sequence, name, next);
                }
                match self.component(sequence, name, input, depth).await {
                    Ok(record) => {
                        components.add(&record);
                        indeterminate = record.annotations.value("indeterminate").is_some();
                        (outcome.status, outcome.result) = (record.response.status, record.response.result.clone());
                    }
                    Err(Failure::Refused(error)) if self.actions == 0 => return Err(error),
                    Err(failure) => (outcome, components.failure) = (failure.outcome(), failure.detail()),
                }
                if outcome.status != ActivationStatus::Success {
                    break;
                }
            }
            outcome.took = began.elapsed();
            Ok(Ended {
                started_ms,
                waited,
                indeterminate,
                components: Some(components),
                ..Ended::without_run(sequence, outcome)
            })
        })
    }

    /// Tells the core of the step after this one, if its action is of the sequence's own namespace.
    fn expect(&self, sequence: &Activation, step: &EntityName, next: &EntityName) {
        let actions = &self.invoker.actions;
        let entry = actions.registry().get_called(&next.namespace, &next.name);
        if let Some(entry) =
            entry.filter(|entry| entry.kind.has_containers() && entry.namespace == sequence.entry.namespace)
        {
            let after = ActionId::new(&step.namespace, &step.name);
            self.invoker.context.step(Input::StepExpected { after, next: actions.catalog().spec(&entry) });
        }
    }

    async fn component(
        &mut self,
        sequence: &Arc<Activation>,
        name: &EntityName,
        input: Bytes,
        depth: usize,
    ) -> Result<Arc<ActivationRecord>, Failure> {
        // Nested sequences may have grown since this one was made, and changes at two nodes may have formed a cycle.
        if self.actions >= MAX_SEQUENCE_ACTIONS || depth > MAX_SEQUENCE_ACTIONS {
            return Err(Failure::Reference(ReferenceError::SequenceTooLong));
        }
        let missing = || Failure::Reference(ReferenceError::ComponentMissing(name.clone()));
        let target = self.resolve(sequence, name).await.map_err(|error| match error {
            RegistryError::Reference(error @ ReferenceError::NotShared(_)) => Failure::Reference(error),
            _ => missing(),
        })?;
        super::check_function(&target.action).map_err(Failure::NoFunction)?;
        let id = self.invoker.context.identity().new_activation_id();
        let EntityName { namespace, name } = name.clone();
        let params = aside_if_large(input.len() + target.parameter_bytes(), || target.with_inherited(input));
        let component = Arc::new(Activation {
            id,
            hex: id.to_string(),
            is_borrowed: sequence.is_borrowed
                || target.is_borrowed()
                || namespace != sequence.entry.namespace && sequence.entry.borrows,
            call: Call {
                namespace,
                name,
                params,
                trace: self.invoker.parent_within(sequence).map(Box::new),
                ..sequence.call.clone()
            },
            entry: target.action,
            arrived: Instant::now(),
            arrived_ms: self.invoker.context.wall_ms(),
            durability: Durability::default(),
            cause: Some(sequence.clone()),
            ticket: None,
        });
        let record = match component.entry.kind {
            Kind::Sequence | Kind::System => {
                self.sequence(&component, depth + 1).await.map(|ended| self.invoker.record(&component, ended))
            }
            _ => self.action(&component).await,
        };
        record.map_err(|error| match error {
            InvokeError::Deleted { .. } => missing(),
            other => Failure::Refused(other),
        })
    }

    /// The caller gets the records of all components, so those of a shared sequence have to be shared too.
    async fn resolve(&self, sequence: &Activation, component: &EntityName) -> Result<Target, RegistryError> {
        let (actions, entry) = (&self.invoker.actions, &sequence.entry);
        if sequence.is_borrowed {
            actions.registry().check_shared(&component.namespace, &component.name)?;
        }
        if entry.borrows {
            actions.check_borrowed(&entry.namespace, component)?;
        }
        actions.resolve(&component.namespace, &component.name).await
    }

    async fn action(&mut self, component: &Arc<Activation>) -> Result<Arc<ActivationRecord>, InvokeError> {
        let (invoker, has_begun) = (self.invoker, self.actions > 0);
        let sequence = component.topmost();
        if sequence.durability.is_promised() && !invoker.may_continue(sequence.id).await {
            return Err(InvokeError::Draining);
        }
        // With a retained body, the component may queue as long as an asynchronous activation, and a drain lets it run.
        let must_finish = has_begun || sequence.durability.is_promised();
        if must_finish {
            invoker.keep_body(component);
        }
        let record = loop {
            match invoker.run_to_end(component, invoker.ask(component, false)).await {
                Err(InvokeError::QueueFull { .. })
                    if has_begun && component.arrived.elapsed() < FULL_QUEUE_PATIENCE =>
                {
                    sleep(FULL_QUEUE_PAUSE).await;
                }
                ended => break ended,
            }
        };
        if must_finish {
            invoker.context.step(Input::BodyDropped { activation: component.id });
        }
        self.actions += usize::from(record.is_ok());
        record
    }
}

impl Failure {
    fn outcome(&self) -> Outcome {
        match self {
            Self::Reference(error) => Outcome::failed(ActivationStatus::ApplicationError, &error.to_string()),
            Self::NoFunction(error) => Outcome::failed(ActivationStatus::ApplicationError, &error.to_string()),
            Self::Refused(_) => Outcome::failed(ActivationStatus::InternalError, "Sequence failed."),
        }
    }

    fn detail(&self) -> Option<String> {
        match self {
            Self::Reference(error) => error.detail(),
            Self::Refused(error) | Self::NoFunction(error) => Some(error.to_string()),
        }
    }
}

impl Components {
    fn add(&mut self, record: &ActivationRecord) {
        self.activation_ids.push(record.activation_id.clone());
        self.duration_ms += record.duration_ms;
        let limits = record.annotations.value("limits").and_then(Json::read::<Limits>);
        self.largest_memory_mb = self.largest_memory_mb.max(limits.map(|limits| limits.memory));
    }
}

/// Adds the record fields that are specific to sequences and their components.
pub(crate) fn complete_record(record: &mut ActivationRecord, activation: &Activation, components: Option<&Components>) {
    if activation.cause.is_some() {
        record.annotations.add("causedBy", "sequence");
    }
    if activation.entry.kind == Kind::Sequence {
        record.annotations.add("topmost", activation.cause.is_none());
    }
    let Some(components) = components else { return };
    if let Some(detail) = &components.failure {
        record.annotations.add("detail", detail);
    }
    record.logs.clone_from(&components.activation_ids);
    record.duration_ms = components.duration_ms;
}
