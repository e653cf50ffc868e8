//! Operator commands: intents, vetoes, releases, drain and leave. The core receives them as ordinary inputs.

mod calls;
mod departure;
mod deploy;
mod evacuation;
mod events;
pub mod faults;
mod incidents;
mod inject;
mod instances;
mod limits;
mod local_data;
pub(crate) mod overview;
pub mod own_view;
pub(crate) mod remote;
pub(crate) mod service;
mod service_logs;
mod settings;
mod status;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_core::output::{DrainEnd, Event, IntentEnd, IntentKind, IntentProblem, Output};
use embermesh_core::{ContainerId, Input};
use embermesh_store::Journal;
use embermesh_types::mesh_api;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout};

use self::departure::Departure;
pub(crate) use self::deploy::Trial;
pub(crate) use self::local_data::Seed;
pub(crate) use self::usage::UsageBook;
use crate::actions::Actions;
use crate::activations::records::Records;
use crate::activations::replication::Replication;
use crate::certificates::Certificates;
use crate::containers::Containers;
use crate::context::Context;
pub use crate::context::OperatorError;
use crate::events::Events;
use crate::operate::faults::Faults;
use crate::operate::status::veto_views;
use crate::peers::membership::Membership;
use crate::security::trust::Keyring;
use crate::services::Services;
use crate::telemetry::event_view::{end_words, kind_name};
use crate::volumes::Volumes;
use crate::volumes::mesh::MeshVolumes;
use crate::volumes::mesh::down::DownServices;

/// How long to wait for an intent's outcome beyond its window, since the engine may be busy.
const INTENT_PATIENCE: Duration = Duration::from_secs(30);

/// What operators ask of this node, and what it shows them.
pub(crate) struct Operations {
    pub(crate) departure: Departure,
    pub(crate) releases: deploy::Releases,
    pub(crate) usage: UsageBook,
    pub(crate) faults: Option<Arc<Faults>>,
    pub(crate) events: Arc<Events>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) down_services: Arc<DownServices>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) actions: Arc<Actions>,
    pub(crate) containers: Arc<Containers>,
    pub(crate) services: Arc<Services>,
    pub(crate) records: Arc<Records>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) context: Arc<Context>,
}

impl Operations {
    pub(crate) fn mesh_volumes(self: &Arc<Self>) -> MeshVolumes<'_> {
        let Self { volumes, actions, containers, membership, context, .. } = &**self;
        MeshVolumes { members: self, volumes, actions, containers, membership, context }
    }

    /// Opens an intent on a local container and waits for its outcome. With `force`, a removal skips the round and a
    /// pause ignores vetoes.
    pub(crate) async fn open_intent(
        &self,
        container: &str,
        kind: IntentKind,
        force: bool,
    ) -> Result<mesh_api::IntentOutcome, OperatorError> {
        let id: ContainerId = parse(container)?;
        if id.owner != *self.context.id() {
            return Err(OperatorError::Conflict(format!(
                "container {id} belongs to node {}: only its owner may {} it; ask there",
                id.owner,
                kind_name(kind)
            )));
        }
        let not_found =
            || OperatorError::NotFound(format!("no container {container} on this node: see `embermesh containers`"));
        if !self.context.driver().look(|core| core.owns(&id)) {
            return Err(not_found());
        }
        let retires = force && kind == IntentKind::Remove;
        let mut events = self.context.telemetry().core_events();
        let input = Input::IntentRequested { container: id.number, kind, force };
        let answer = self.context.driver().step_and_pick(input, |output| match output {
            Output::IntentAnswer { answer, .. } => Some(answer.clone()),
            _ => None,
        });
        let mut intent = match answer {
            Some(Ok(intent)) => intent,
            Some(Err(IntentProblem::UnknownContainer)) | None => return Err(not_found()),
            Some(Err(problem)) => return Err(OperatorError::Conflict(problem.to_string())),
        };
        let ended = async {
            if retires { removed(&mut events, id.number).await } else { closed(&mut events, &mut intent).await }
        };
        let Ok(Some(end)) = timeout(self.context.config().protocol.window + INTENT_PATIENCE, ended).await else {
            return Err(OperatorError::Unavailable(match retires {
                true => {
                    format!("container {id} takes no new runs, and will be removed when its current runs have ended")
                }
                false => format!("intent {intent} has not ended yet: see `embermesh intents`"),
            }));
        };
        let (outcome, reason) = match retires {
            true => ("retired", "removed without asking".to_owned()),
            false => end_words(&end),
        };
        let vetoes = match &end {
            IntentEnd::Vetoed { by } => veto_views(by),
            _ => Vec::new(),
        };
        Ok(mesh_api::IntentOutcome {
            intent_id: intent.to_string(),
            container_id: id.to_string(),
            kind: kind_name(kind).to_owned(),
            outcome: outcome.to_owned(),
            reason,
            vetoes,
        })
    }

    /// Vetoes an intent on behalf of this node.
    pub(crate) async fn veto(&self, intent: &str, hold: Option<Duration>) -> Result<(), OperatorError> {
        let id: IntentId = parse(intent)?;
        let known = self.context.driver().look_now(|core| {
            core.inventory().intents().iter().any(|i| i.notice.container == id.container && i.notice.round == id.round)
        });
        if !known {
            return Err(OperatorError::NotFound(format!(
                "no open intent {intent} is known here: it may have ended; see `embermesh intents`"
            )));
        }
        let hold_us = hold.map(|h| u64::try_from(h.as_micros()).unwrap_or(u64::MAX));
        let veto = Input::VetoRequested { container: id.container, round: id.round, hold_us };
        if self
            .context
            .driver()
            .step_and_pick(veto, |output| matches!(output, Output::VetoRefused).then_some(()))
            .is_some()
        {
            return Err(OperatorError::Conflict(format!(
                "intent {intent} takes no veto: it was forced, follows too many cancelled rounds, or its window has closed"
            )));
        }
        Ok(())
    }

    /// Vetoes a local container's open round, or its next one. A window is too short for a person.
    async fn veto_next(&self, container: &str) -> Result<(), OperatorError> {
        let (id, mut events): (ContainerId, _) = (parse(container)?, self.context.telemetry().core_events());
        let opened = async {
            loop {
                let (is_here, intents) =
                    self.context.driver().look_now(|core| (core.owns(&id), core.inventory().intents()));
                match intents.into_iter().find(|intent| intent.notice.container == id) {
                    _ if !is_here => return Err(OperatorError::NotFound(format!("container {id} is not here"))),
                    Some(open) => return Ok(IntentId { container: id.clone(), round: open.notice.round }),
                    None => {}
                }
                let is_other = |event| !matches!(event, Event::IntentOpened { intent, .. } if intent.container == id);
                while events.recv().await.is_ok_and(is_other) {}
            }
        };
        let none =
            |_| OperatorError::Conflict(format!("nobody proposed to pause or remove {id} within {INTENT_PATIENCE:?}"));
        self.veto(&timeout(INTENT_PATIENCE, opened).await.map_err(none)??.to_string(), None).await
    }

    /// Releases a held lease. Runs in progress on it continue.
    pub(crate) async fn release(&self, lease: &str) -> Result<(), OperatorError> {
        let id: LeaseId = parse(lease)?;
        let (held, holder) = self.context.driver().look_now(|core| {
            let held = core.inventory().held_leases().any(|l| l.owner == id.owner && l.fence == id.fence);
            let mut granted = core.inventory().granted_leases().filter(|l| l.owner == id.owner && l.fence == id.fence);
            (held, granted.next().map(|l| l.holder))
        });
        match holder {
            _ if held => {}
            Some(holder) => {
                return Err(OperatorError::Conflict(format!(
                    "lease {lease} was granted to node {holder}: only its holder can release it; ask there"
                )));
            }
            None => {
                return Err(OperatorError::NotFound(format!(
                    "this node holds no lease {lease}: it may have ended; see `embermesh leases`"
                )));
            }
        }
        self.context.step(Input::ReleaseRequested { owner: id.owner, fence: id.fence });
        Ok(())
    }

    /// Moves the volumes away. Then it stops accepting work, finishes running and pending activations, and removes all containers.
    pub(crate) async fn drain(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> Result<mesh_api::DrainOutcome, OperatorError> {
        let usual = self.context.config().protocol.drain_deadline;
        let began = Instant::now();
        // Calls that arrive during the moves need time before they are killed.
        let for_moves = if force { Some(deadline.unwrap_or(usual) / 2) } else { deadline };
        let volumes = self.move_volumes_for_drain(for_moves, force).await?;
        let deadline = deadline.map_or(usual, |given| given.saturating_sub(began.elapsed()));
        let deadline_us = u64::try_from(deadline.as_micros()).unwrap_or(u64::MAX);
        match self.drain_with(Input::DrainRequested { deadline_us, force }, deadline).await {
            Some(_) if !self.context.driver().look(|core| core.draining()) => Err(OperatorError::Conflict(format!(
                "`undrain` ended the drain: node {} serves again",
                self.context.id()
            ))),
            Some(end) => Ok(mesh_api::DrainOutcome {
                drained: end.is_empty(),
                left: end.containers.iter().map(|n| self.context.identity().container_id(*n).to_string()).collect(),
                at_peers: end.at_peers,
                owed: end.owed,
                killed: end.killed,
                given_up: end.given_up,
                volumes,
            }),
            None => Err(OperatorError::Unavailable("the drain did not end; see `embermesh status`".to_owned())),
        }
    }

    /// Starts a drain with `input`. Returns the work that remains when it ends, or `None` if the core does not report
    /// in time.
    pub(crate) async fn drain_with(&self, input: Input, deadline: Duration) -> Option<DrainEnd> {
        let mut drained = self.context.lifecycle().drained();
        drained.mark_unchanged();
        self.context.step(input);
        self.membership.publish_facts();
        // The core reports at the deadline. A forced drain also needs time for the engine to remove containers.
        let ended = timeout(deadline + INTENT_PATIENCE, async {
            loop {
                drained.changed().await.ok()?;
                let end = drained.borrow_and_update().clone();
                if end.is_some() {
                    return end;
                }
            }
        });
        ended.await.ok().flatten()
    }

    /// Asks the process to drain, leave the mesh and exit. Without `force`, the node first finishes its pending
    /// activations and transfers its code and records to peers. Returns immediately.
    pub(crate) fn leave(self: &Arc<Self>, force: bool) {
        self.departure.begin(self, force);
    }

    pub(crate) fn leaves_by_force(&self) -> bool {
        self.departure.is_by_force()
    }
}

/// Waits for an intent's outcome. If a stalled owner misses the round, `intent` is updated to the round that replaces
/// it.
async fn closed(events: &mut Receiver<Event>, intent: &mut IntentId) -> Option<IntentEnd> {
    let mut missed = false;
    loop {
        match events.recv().await {
            Ok(Event::IntentClosed { intent: closed, end, .. }) if closed == *intent => match end {
                IntentEnd::Late => missed = true,
                end => return Some(end),
            },
            Ok(Event::IntentOpened { intent: opened, .. }) if missed && opened.container == intent.container => {
                (*intent, missed) = (opened, false);
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

/// Waits for a forced removal to finish. It has no round, so there is no commit event to wait for.
async fn removed(events: &mut Receiver<Event>, number: u64) -> Option<IntentEnd> {
    loop {
        match events.recv().await {
            Ok(Event::ContainerRemoved { container, .. }) if container == number => return Some(IntentEnd::Committed),
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

fn parse<T: std::str::FromStr<Err = embermesh_core::ids::BadId>>(text: &str) -> Result<T, OperatorError> {
    text.parse().map_err(|e: embermesh_core::ids::BadId| OperatorError::BadRequest(e.to_string()))
}
