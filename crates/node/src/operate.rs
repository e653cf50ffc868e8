//! Operator commands: intents, vetoes, releases, drain and leave. The core receives them as ordinary inputs.

pub(crate) mod departure;
mod events;
pub(crate) mod remote;
pub(crate) mod service;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_core::output::{DrainEnd, Event, IntentEnd, IntentKind, IntentProblem, Output};
use embermesh_core::{ContainerId, Input};
use embermesh_types::mesh_api;
use futures::future::BoxFuture;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use crate::faults::{Faults, LinkFault};
use crate::node::Node;
use crate::status::{end_words, kind_name, veto_views};

/// How long to wait for an intent's outcome beyond its window, since the engine may be busy.
const INTENT_PATIENCE: Duration = Duration::from_secs(30);

/// The limit of injected drift: the clock still runs at half speed or more.
const MAX_DRIFT_PPM: u64 = 500_000;

/// Why an operator command failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperatorError {
    #[error("{0}")]
    BadRequest(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Forbidden(String),
}

impl Node {
    /// Opens an intent on a local container and waits for its outcome. With `force`, a removal skips the round and a
    /// pause ignores vetoes.
    pub async fn open_intent(
        &self,
        container: &str,
        kind: IntentKind,
        force: bool,
    ) -> Result<mesh_api::IntentOutcome, OperatorError> {
        let id: ContainerId = parse(container)?;
        if id.owner != *self.id() {
            return Err(OperatorError::Conflict(format!(
                "container {id} belongs to node {}: only its owner may {} it; ask there",
                id.owner,
                kind_name(kind)
            )));
        }
        let not_found =
            || OperatorError::NotFound(format!("no container {container} on this node: see `embermesh containers`"));
        if !self.driver().look(|core| core.owns(&id)) {
            return Err(not_found());
        }
        let retires = force && kind == IntentKind::Remove;
        let mut events = self.telemetry().core_events();
        let input = Input::IntentRequested { container: id.number, kind, force };
        let answer = self.step_and_pick(input, |output| match output {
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
        let Ok(Some(end)) = timeout(self.config().protocol.window + INTENT_PATIENCE, ended).await else {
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

    /// The faults currently injected at this node.
    pub fn injected_faults(&self) -> Result<mesh_api::FaultsView, OperatorError> {
        let faults = self.fault_injection()?;
        let links = faults.link_faults().into_iter().map(|(peer, fault)| mesh_api::LinkFaultView {
            peer: peer.to_string(),
            send: fault.send,
            receive: fault.receive,
        });
        Ok(mesh_api::FaultsView {
            links: links.collect(),
            engine_stalled: faults.engine_stalled(),
            clock_drift_ppm: faults.drift_ppm(),
        })
    }

    /// Injects all requested faults, or none if any of them is invalid.
    pub fn change_faults(&self, request: mesh_api::FaultsRequest) -> Result<(), OperatorError> {
        let faults = self.fault_injection()?;
        let mut links = Vec::new();
        for link in request.links {
            for direction in [link.send, link.receive] {
                direction.check().map_err(OperatorError::BadRequest)?;
            }
            if link.receive.delay_ms > 0 || link.receive.duplicate > 0.0 {
                let said = "`receive` takes `cut` and `loss`: set delay and duplication in the sender's `send`";
                return Err(OperatorError::BadRequest(said.to_owned()));
            }
            links.push((self.link_to(&link.peer)?, LinkFault { send: link.send, receive: link.receive }));
        }
        if let Some(ppm) = request.clock_drift_ppm.filter(|ppm| ppm.unsigned_abs() > MAX_DRIFT_PPM) {
            return Err(OperatorError::BadRequest(format!("`clock_drift_ppm` {ppm} is beyond \u{b1}{MAX_DRIFT_PPM}")));
        }
        for (peer, fault) in links {
            faults.set_link(peer, fault);
        }
        if let Some(stalled) = request.engine_stalled {
            faults.stall_engine(stalled);
        }
        if let Some(ppm) = request.clock_drift_ppm {
            faults.set_drift(ppm);
            self.driver().clock_changed();
        }
        tracing::warn!(faults = ?self.injected_faults()?, "the injected faults were changed");
        Ok(())
    }

    pub fn heal_faults(&self) -> Result<(), OperatorError> {
        self.fault_injection()?.heal();
        self.driver().clock_changed();
        tracing::warn!("all injected faults are healed");
        Ok(())
    }

    fn fault_injection(&self) -> Result<&Arc<Faults>, OperatorError> {
        let refused =
            "fault injection is disabled: start the agent with --enable-fault-injection, but never in production";
        self.faults().ok_or_else(|| OperatorError::Forbidden(refused.to_owned()))
    }

    /// Resolves a node id or an address to the peer's mesh address.
    fn link_to(&self, peer: &str) -> Result<SocketAddr, OperatorError> {
        if let Ok(address) = peer.parse() {
            return Ok(address);
        }
        self.peers().mesh_addr(peer).ok_or_else(|| {
            OperatorError::NotFound(format!(
                "no peer `{peer}` is known here: give a node id of `embermesh members`, or its mesh address"
            ))
        })
    }

    /// Vetoes an intent on behalf of this node.
    pub async fn veto(&self, intent: &str, hold: Option<Duration>) -> Result<(), OperatorError> {
        let id: IntentId = parse(intent)?;
        let known = self.look_now(|core| {
            core.intents().iter().any(|i| i.notice.container == id.container && i.notice.round == id.round)
        });
        if !known {
            return Err(OperatorError::NotFound(format!(
                "no open intent {intent} is known here: it may have ended; see `embermesh intents`"
            )));
        }
        let hold_us = hold.map(|h| u64::try_from(h.as_micros()).unwrap_or(u64::MAX));
        let mut events = self.telemetry().core_events();
        self.step(Input::VetoRequested { container: id.container.clone(), round: id.round, hold_us });
        // For a local container, the step above has already counted or ignored the veto.
        while let Ok(event) = events.try_recv() {
            if matches!(&event, Event::VetoIgnored { container, round, .. } if (container, *round) == (&id.container, id.round))
            {
                return Err(OperatorError::Conflict(format!(
                    "intent {intent} takes no veto: it was forced, follows too many cancelled rounds, or its window has closed"
                )));
            }
        }
        Ok(())
    }

    /// Releases a held lease. Runs in progress on it continue.
    pub async fn release(&self, lease: &str) -> Result<(), OperatorError> {
        let id: LeaseId = parse(lease)?;
        let (held, holder) = self.look_now(|core| {
            let held = core.held_leases().any(|l| l.owner == id.owner && l.fence == id.fence);
            let mut granted = core.granted_leases().filter(|l| l.owner == id.owner && l.fence == id.fence);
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
        self.step(Input::ReleaseRequested { owner: id.owner, fence: id.fence });
        Ok(())
    }

    /// Stops accepting work, finishes running and pending activations, and removes all containers.
    pub fn drain(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> BoxFuture<'_, Result<mesh_api::DrainOutcome, OperatorError>> {
        Box::pin(self.drain_all(deadline, force))
    }

    async fn drain_all(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> Result<mesh_api::DrainOutcome, OperatorError> {
        let deadline = deadline.unwrap_or(self.config().protocol.drain_deadline);
        let deadline_us = u64::try_from(deadline.as_micros()).unwrap_or(u64::MAX);
        match self.drain_with(Input::DrainRequested { deadline_us, force }, deadline).await {
            Some(_) if !self.driver().look(|core| core.draining()) => {
                Err(OperatorError::Conflict(format!("`undrain` ended the drain: node {} serves again", self.id())))
            }
            Some(end) => Ok(mesh_api::DrainOutcome {
                drained: end.is_empty(),
                left: end.containers.iter().map(|n| self.identity().container_id(*n).to_string()).collect(),
                at_peers: end.at_peers,
                owed: end.owed,
                killed: end.killed,
                given_up: end.given_up,
            }),
            None => Err(OperatorError::Unavailable("the drain did not end; see `embermesh status`".to_owned())),
        }
    }

    /// Starts a drain with `input`. Returns the work that remains when it ends, or `None` if the core does not report
    /// in time.
    pub(crate) async fn drain_with(&self, input: Input, deadline: Duration) -> Option<DrainEnd> {
        let mut drained = self.lifecycle().drained();
        drained.mark_unchanged();
        self.step(input);
        self.publish_status();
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
    pub fn leave(&self, force: bool) {
        self.lifecycle().departure().begin(self, force);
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
