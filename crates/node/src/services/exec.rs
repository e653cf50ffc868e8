//! The path of a command. It gets a slot as a request does, and goes on as a WebSocket would.
//!
//! A fresh container needs no lease: the node that would try a new revision starts it, and gives the command its slot.

use std::sync::Arc;

use embermesh_core::{ContainerId, Input, NodeId};
use embermesh_engine::EngineError;
use embermesh_http::Stream;
use embermesh_http::exec::{Command, Size, Terminal};
use embermesh_proto::v1;
use http::{Method, Response};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::holder::read_reply;
use super::pump::Tunnel;
use super::slot::Slot;
use super::sticky::Tokens;
use super::wire::Sender;
use super::{Errand, Error, Offer, Rest, Sent, Services, queue};
use crate::actions::registry::entity::Action;
use crate::containers::UpSince;
use crate::containers::commands::OneOff;
use crate::driver::Assignment;
use crate::leases::run_patience;
use crate::tenants::Ticket;

/// What the list of a service's requests shows for a command.
const METHOD: &[u8] = b"EXEC";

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
    /// `None` if a peer has started a fresh container.
    slot: Option<Slot>,
    _one_off: Option<Arc<OneOff>>,
    /// That of a fresh container. In any other the slot is charged.
    charge: Option<Charge>,
}

struct Charge {
    ticket: Ticket,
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
        let ticket = self.admit(action, 0).await?;
        let is_fresh = matches!(exec.target, Target::Fresh);
        let mut offer = Box::new(exec).offer();
        if is_fresh {
            let mut session = match self.node_for_one_off(action)? {
                node if node == *self.context.id() => self.exec_alone(action, &offer).await,
                node => self.exec_alone_at(&node, action, &offer).await,
            }?;
            let memory_mb = action.limits.memory;
            session.charge = ticket.map(|ticket| Charge { ticket, memory_mb, since: Instant::now() });
            return Ok(session);
        }
        let mut report = self.report(action, &mut offer.head);
        let dispatched = self.dispatch(action, &offer, Tokens::default(), ticket.map(Arc::new), &mut report).await;
        let (response, slot) = dispatched.inspect_err(|error| report.fail(error))?;
        report.answer(response.status());
        Session::new(Some(response), Some(slot), None)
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
        let unreachable = || Error::NotRun(format!("node {node} can't be reached"));
        let peer = self.membership.peers().proxy_client(node).ok_or_else(unreachable)?;
        let (response, stream) = peer.open_stream().await.map_err(|_| unreachable())?;
        let fresh_of = format!("{}/{}", action.namespace, action.name);
        let command = offer.exec().map(|exec| v1::ProxyCommand { fresh_of, ..exec.to_message() });
        let mut sender = Sender(stream);
        sender.message(&v1::ProxyRequest { command, ..Default::default() }, None).map_err(|_| unreachable())?;
        let patience = run_patience(&self.context, self.containers.trial_patience(action));
        let mut up_since = UpSince::default();
        match timeout(patience, read_reply(response, sender, offer, Arc::default(), &mut up_since)).await {
            Ok(Ok((_, Err(Error::Failed(why))))) => Err(Error::NotRun(format!("on node {node}, {why}"))),
            Ok(Ok((_, sent))) => Session::new(sent?, None, None),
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
        let Command { words, terminal } = self.command.clone();
        let terminal = terminal.map(|Terminal { name, size }| v1::ProxyTerminal {
            name,
            rows: size.rows.into(),
            columns: size.columns.into(),
        });
        v1::ProxyCommand { words, terminal, key: self.key.clone(), fresh_of: String::new() }
    }

    pub(super) fn from_message(v1::ProxyCommand { words, terminal, key, .. }: v1::ProxyCommand) -> Self {
        let terminal = terminal.map(|v1::ProxyTerminal { name, rows, columns }| Terminal {
            name,
            size: Size { rows: rows.try_into().unwrap_or(0), columns: columns.try_into().unwrap_or(0) },
        });
        Self { command: Command { words, terminal }, key, target: Target::Any }
    }
}

impl Session {
    fn new(response: Option<Response<Rest>>, slot: Option<Slot>, one_off: Option<Arc<OneOff>>) -> Result<Self, Error> {
        match response.map(Response::into_body) {
            Some(Rest::Tunnel(program)) => Ok(Self { program, slot, _one_off: one_off, charge: None }),
            _ => Err(container_ended()),
        }
    }

    /// Returns when either side has hung up, or the core has cut the stream.
    pub(crate) async fn attend(self, caller: Box<dyn Stream>) {
        self.join(Tunnel::of(caller)).await;
    }

    pub(super) async fn join(self, caller: Tunnel) {
        match self.slot {
            Some(slot) => {
                let moved = slot.moved();
                slot.until_end(caller.join(self.program, &moved)).await;
            }
            None => drop(caller.join(self.program, &Notify::new()).await),
        }
    }
}

fn container_ended() -> Error {
    Error::NotRun("its container has ended".to_owned())
}
