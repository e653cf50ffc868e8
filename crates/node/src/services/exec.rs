//! The path of a command. It gets a slot as a request does, and goes on as a WebSocket would.
//!
//! A fresh container needs no lease: the node that would try a new revision starts it, and gives the command its slot.
//!
//! Clients may hold all slots for good, and then the operator has to get in to end that. So a command that has waited for a
//! moment becomes a *guest*: it runs in a warm container without a slot, at this node or at an owner that it asks.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{ActionId, ContainerId, Input, NodeId};
use embermesh_engine::EngineError;
use embermesh_http::Stream;
use embermesh_http::exec::{Command, Size, Terminal};
use embermesh_proto::v1;
use http::{Method, Response, StatusCode};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::holder::read_reply;
use super::pump::Tunnel;
use super::report::Report;
use super::slot::Slot;
use super::sticky::Tokens;
use super::wire::Sender;
use super::{Errand, Error, Offer, Rest, Sent, Services, queue};
use crate::actions::registry::entity::Action;
use crate::containers::UpSince;
use crate::containers::commands::{Guest, OneOff};
use crate::driver::Assignment;
use crate::invoke::invocation::InvokeError;
use crate::leases::run_patience;
use crate::tenants::Ticket;

/// What the list of a service's requests shows for a command.
const METHOD: &[u8] = b"EXEC";
/// How long a command waits for a slot before it tries to be a guest. That doubles with each try.
const SLOT_PATIENCE: Duration = Duration::from_millis(500);
const MOST_SLOT_PATIENCE: Duration = Duration::from_secs(4);
const MOST_OWNERS_ASKED: usize = 3;
/// How long an engine may take to begin a guest's command.
const GUEST_START: Duration = Duration::from_secs(30);

pub(crate) struct Exec {
    pub(crate) command: Command,
    /// The caller's, as the service's log names it.
    pub(crate) key: String,
    pub(crate) target: Target,
}

/// Where a command runs.
pub(crate) enum Target {
    Any,
    Container(ContainerId),
    Fresh,
}

/// A command that has begun. Dropping it hangs up.
pub(crate) struct Session {
    program: Tunnel,
    /// `None` for a guest, or if a peer has started a fresh container.
    slot: Option<Slot>,
    guest: Option<Guest>,
    _one_off: Option<Arc<OneOff>>,
    /// That of a fresh container or a guest. Otherwise the slot is charged.
    charge: Option<Charge>,
}

struct Charge {
    ticket: Arc<Ticket>,
    memory_mb: u64,
    since: Instant,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.ticket.charge(self.memory_mb, self.since.elapsed());
    }
}

impl Services {
    pub(crate) async fn exec(&self, action: &Arc<Action>, exec: Exec) -> Result<Session, Error> {
        let ticket = self.admit(action, 0).await?.map(Arc::new);
        let is_fresh = matches!(exec.target, Target::Fresh);
        let mut offer = Box::new(exec).offer();
        let mut session = if is_fresh {
            match self.node_for_one_off(action)? {
                node if node == *self.context.id() => self.exec_alone(action, &offer).await,
                node => self.exec_alone_at(&node, action, &offer).await,
            }?
        } else {
            let mut report = self.report(action, &mut offer.head);
            let entered = Box::pin(self.enter(action, &offer, ticket.clone(), &mut report)).await;
            let session = entered.inspect_err(|error| report.fail(error))?;
            report.answer(StatusCode::SWITCHING_PROTOCOLS);
            session
        };
        let memory_mb = action.limits.memory;
        let uncharged = ticket.filter(|_| is_fresh || session.slot.is_none());
        session.charge = uncharged.map(|ticket| Charge { ticket, memory_mb, since: Instant::now() });
        Ok(session)
    }

    /// Waits for a slot, which wakes or starts a container. If none comes soon, the command becomes a guest.
    async fn enter(
        &self,
        action: &Arc<Action>,
        offer: &Offer,
        ticket: Option<Arc<Ticket>>,
        report: &mut Report,
    ) -> Result<Session, Error> {
        let activation = report.activation;
        let mut dispatch = pin!(self.dispatch(action, offer, Tokens::default(), ticket, report));
        let mut patience = SLOT_PATIENCE;
        let dispatched = loop {
            if let Ok(dispatched) = timeout(patience, &mut dispatch).await {
                break dispatched;
            }
            patience = (2 * patience).min(MOST_SLOT_PATIENCE);
            // The dispatch is not polled meanwhile, so the command can't run twice.
            if self.context.driver().look(|core| core.activations().is_queued(activation))
                && let Some(session) = self.exec_as_guest(action, offer).await?
            {
                return Ok(session);
            }
        };
        match dispatched {
            Ok((response, slot)) => Session::new(Some(response), Some(slot), None),
            Err(
                error @ (Error::NoContainer(_)
                | Error::Refused(InvokeError::QueueFull { .. } | InvokeError::NoCapacity { .. })),
            ) => self.exec_as_guest(action, offer).await?.ok_or(error),
            Err(error) => Err(error),
        }
    }

    /// `None` if the command has not run, since no node has taken it.
    async fn exec_as_guest(&self, action: &Arc<Action>, offer: &Offer) -> Result<Option<Session>, Error> {
        let spec = self.actions.catalog().spec(action);
        let Some(exec) = offer.exec() else { return Ok(None) };
        if let Some(session) = self.host_guest(&spec.action, exec).await? {
            return Ok(Some(session));
        }
        let owners = match exec.container() {
            Some(wanted) => vec![wanted.owner.clone()],
            None => {
                let owners = self.context.driver().look(|core| core.owners_with_data(&spec));
                owners.into_iter().map(|(node, _)| node).collect()
            }
        };
        let guest_of = format!("{}/{}", action.namespace, action.name);
        let container = exec.container().map(ToString::to_string).unwrap_or_default();
        let command = v1::ProxyCommand { guest_of, container, ..exec.to_message() };
        for node in owners.iter().filter(|node| self.membership.peers().is_live(node)).take(MOST_OWNERS_ASKED) {
            if let Some(session) = self.exec_at(node, command.clone(), offer, GUEST_START).await? {
                return Ok(Some(session));
            }
        }
        Ok(None)
    }

    /// Runs the command in one of this node's containers, without a slot.
    pub(super) async fn host_guest(&self, service: &ActionId, exec: &Exec) -> Result<Option<Session>, Error> {
        let Some(guest) = self.containers.admit_guest(service, exec.container()) else { return Ok(None) };
        let begun = timeout(GUEST_START, self.exec_in(guest.container, exec)).await;
        let begun = begun.map_err(|_| Error::Failed(format!("its container did not answer within {GUEST_START:?}")))?;
        let Some(response) = begun? else { return Ok(None) };
        Ok(Some(Session { guest: Some(guest), ..Session::new(Some(response), None, None)? }))
    }

    /// The core prefers the container that a command names, but gives it another once that has gone.
    pub(super) fn check_assignment(&self, exec: &Exec, assignment: &Assignment) -> Result<(), Error> {
        let container = match assignment {
            Assignment::Local { container, .. } => self.context.identity().container_id(*container),
            Assignment::Leased(send) => send.container.clone(),
            _ => return Ok(()),
        };
        match exec.container() {
            Some(wanted) if *wanted != container => Err(Error::NoContainer(wanted.clone())),
            _ => Ok(()),
        }
    }

    /// The command has a slot in this node's container.
    pub(super) async fn exec_in(&self, container: u64, exec: &Exec) -> Sent {
        let connection = match self.containers.exec(container, &exec.command, &exec.key).await {
            Ok(connection) => connection,
            Err(EngineError::Unknown(_)) => return Ok(None),
            Err(EngineError::Closed(why)) => return Err(Error::NotRun(why)),
            Err(error) => return Err(Error::Failed(error.to_string())),
        };
        Ok(Some(Rest::upgrade(connection)))
    }

    /// Starts a container at this node for the offer's command.
    pub(super) async fn exec_alone(&self, action: &Arc<Action>, offer: &Offer) -> Result<Session, Error> {
        let command = offer.exec().map(|exec| exec.command.clone()).unwrap_or_default();
        let one_off = Arc::new(self.containers.clone().start_one_off(action, command).await.map_err(Error::NotRun)?);
        let activation = self.context.identity().new_activation_id();
        let spec = one_off.spec.clone();
        let input =
            Input::InvokeRequested { activation, spec, body_bytes: 0, attempt: 0, journaled: false, container: None };
        let driver = self.context.driver();
        match queue::wait(&self.context, activation, driver.step_for(input, activation)).await {
            Assignment::Local { run, container, .. } => {
                let mut slot = Slot::local(&self.context, container, run);
                self.containers.keep_for_command(container, &one_off);
                let response = self.send_local(container, offer, &mut slot).await?;
                Session::new(response, Some(slot), Some(one_off))
            }
            other => {
                driver.withdraw(other);
                Err(container_ended())
            }
        }
    }

    async fn exec_alone_at(&self, node: &NodeId, action: &Arc<Action>, offer: &Offer) -> Result<Session, Error> {
        let fresh_of = format!("{}/{}", action.namespace, action.name);
        let command = v1::ProxyCommand { fresh_of, ..offer.exec().map(Exec::to_message).unwrap_or_default() };
        match self.exec_at(node, command, offer, self.containers.trial_patience(action)).await {
            Err(Error::Failed(why)) => Err(Error::NotRun(format!("on node {node}, {why}"))),
            session => session?.ok_or_else(|| Error::NotRun(format!("node {node} can't be reached"))),
        }
    }

    /// Sends a command that needs no lease. `None` if the node can't be reached, or refuses it.
    async fn exec_at(
        &self,
        node: &NodeId,
        command: v1::ProxyCommand,
        offer: &Offer,
        patience: Duration,
    ) -> Result<Option<Session>, Error> {
        let Some(peer) = self.membership.peers().proxy_client(node) else { return Ok(None) };
        let Ok((response, stream)) = peer.open_stream().await else { return Ok(None) };
        let mut sender = Sender(stream);
        if sender.message(&v1::ProxyRequest { command: Some(command), ..Default::default() }, None).is_err() {
            return Ok(None);
        }
        let mut up_since = UpSince::default();
        let reply = read_reply(response, sender, offer, Arc::default(), &mut up_since);
        match timeout(run_patience(&self.context, patience), reply).await {
            Ok(Ok((_, sent))) => sent?.map(|response| Session::new(Some(response), None, None)).transpose(),
            _ => Err(Error::NodeGone),
        }
    }

    fn node_for_one_off(&self, action: &Arc<Action>) -> Result<NodeId, Error> {
        let spec = self.actions.catalog().spec(action);
        let nodes = self.context.driver().look(|core| core.placement().trial_nodes(&spec));
        nodes
            .into_iter()
            .next()
            .ok_or_else(|| Error::NotRun("no node that may run the service is up and undrained".to_owned()))
    }
}

impl Exec {
    pub(super) fn container(&self) -> Option<&ContainerId> {
        if let Target::Container(container) = &self.target { Some(container) } else { None }
    }

    pub(super) fn offer(self: Box<Self>) -> Offer {
        Offer::of(Method::from_bytes(METHOD).unwrap_or_default(), Errand::Command(self))
    }

    pub(super) fn to_message(&self) -> v1::ProxyCommand {
        let Command { words, terminal, member } = self.command.clone();
        let terminal = terminal.map(|Terminal { name, size }| v1::ProxyTerminal {
            name,
            rows: size.rows.into(),
            columns: size.columns.into(),
        });
        v1::ProxyCommand {
            words,
            terminal,
            member: member.unwrap_or_default(),
            key: self.key.clone(),
            ..Default::default()
        }
    }

    pub(super) fn from_message(
        v1::ProxyCommand { words, terminal, key, fresh_of, container, member, .. }: v1::ProxyCommand,
    ) -> Self {
        let terminal = terminal.map(|v1::ProxyTerminal { name, rows, columns }| Terminal {
            name,
            size: Size { rows: rows.try_into().unwrap_or(0), columns: columns.try_into().unwrap_or(0) },
        });
        let target =
            if fresh_of.is_empty() { container.parse().map_or(Target::Any, Target::Container) } else { Target::Fresh };
        let member = Some(member).filter(|member| !member.is_empty());
        Self { command: Command { words, terminal, member }, key, target }
    }
}

impl Session {
    fn new(response: Option<Response<Rest>>, slot: Option<Slot>, one_off: Option<Arc<OneOff>>) -> Result<Self, Error> {
        match response.map(Response::into_body) {
            Some(Rest::Tunnel(program)) => Ok(Self { program, slot, guest: None, _one_off: one_off, charge: None }),
            _ => Err(container_ended()),
        }
    }

    /// Returns when either side has hung up, or the core has cut the stream.
    pub(crate) async fn attend(self, caller: Box<dyn Stream>) {
        self.join(Tunnel::of(caller)).await;
    }

    pub(super) async fn join(self, caller: Tunnel) {
        match (self.slot, self.guest) {
            (Some(slot), _) => {
                let moved = slot.moved();
                slot.until_end(caller.join(self.program, &moved)).await;
            }
            (None, Some(guest)) => {
                let moved = Notify::new();
                tokio::select! {
                    _ = caller.join(self.program, &moved) => {}
                    () = guest.dismissal() => {}
                }
            }
            (None, None) => drop(caller.join(self.program, &Notify::new()).await),
        }
    }
}

fn container_ended() -> Error {
    Error::NotRun("its container has ended".to_owned())
}
