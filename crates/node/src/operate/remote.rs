//! Operators' commands for any member. The asked node runs a command itself, or passes it on over gRPC.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_core::NodeId;
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_proto::v1::operator_client::OperatorClient;
use embermesh_types::mesh_api::{self, DrainOutcome, DrainRequest, EventView, Forgotten};
use embermesh_types::volume::{Place, Volumes};
use futures::stream::{self, BoxStream, StreamExt as _};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::{INTENT_PATIENCE, Operations, OperatorError, events, service};
use crate::peers::channel::Channel;
use crate::volumes::mesh::Members;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait for a peer that drains by its own deadline.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(70);
pub(super) const CALLS_AT_ONCE: usize = 64;

/// The member that a command is for.
pub(crate) struct Member<'a> {
    operations: &'a Arc<Operations>,
    id: NodeId,
    /// `None` for this node.
    client: Option<OperatorClient<Channel>>,
}

impl<'a> Member<'a> {
    pub(crate) fn find(operations: &'a Arc<Operations>, name: &str) -> Result<Self, OperatorError> {
        let id = NodeId::new(name);
        if id == *operations.context.id() {
            return Ok(Self { operations, id, client: None });
        }
        let address = operations.membership.peers().mesh_addr(name).ok_or_else(|| unknown(name))?;
        Ok(Self { operations, client: Some(operations.membership.peers().operator_client(address, Some(&id))), id })
    }

    pub(crate) async fn status(&self) -> Result<mesh_api::Status, OperatorError> {
        if self.client.is_none() {
            return Ok(self.operations.status());
        }
        let mut client =
            self.operations.membership.peers().client(&self.id).ok_or_else(|| unknown(self.id.as_str()))?;
        let request = v1::InspectRequest { what: "status".to_owned(), ..Default::default() };
        self.parse(&self.reply(CALL_TIMEOUT, client.inspect(request)).await?.json)
    }

    pub(crate) async fn drain(&self, request: DrainRequest) -> Result<DrainOutcome, OperatorError> {
        let DrainRequest { deadline_ms, force } = request;
        let wait = deadline_ms.map_or(DRAIN_TIMEOUT, Duration::from_millis) + INTENT_PATIENCE + CALL_TIMEOUT;
        self.run(Command::Drain(v1::DrainCommand { deadline_ms, force }), wait).await
    }

    pub(crate) async fn pause(&self, container: &str) -> Result<mesh_api::IntentOutcome, OperatorError> {
        let wait = self.operations.context.config().protocol.window + INTENT_PATIENCE + CALL_TIMEOUT;
        self.run(Command::Pause(container.to_owned()), wait).await
    }

    pub(crate) async fn veto(&self, container: &str) -> Result<(), OperatorError> {
        self.run(Command::Veto(container.to_owned()), INTENT_PATIENCE + CALL_TIMEOUT).await
    }

    pub(crate) async fn undrain(&self) -> Result<(), OperatorError> {
        self.run(Command::Undrain(v1::UndrainCommand {}), CALL_TIMEOUT).await
    }

    pub(crate) async fn leave(&self, force: bool) -> Result<(), OperatorError> {
        self.run(Command::Leave(v1::LeaveCommand { force }), CALL_TIMEOUT).await
    }

    /// The member's events from now on. The stream ends when the connection does.
    pub(crate) async fn events(&self) -> Result<BoxStream<'static, Arc<EventView>>, OperatorError> {
        let Some(mut client) = self.client.clone() else { return Ok(events::of(&self.operations.context).boxed()) };
        let messages = self.reply(CALL_TIMEOUT, client.watch(v1::WatchRequest {})).await?;
        // The client keeps the connection open.
        let events = stream::unfold((messages, client), |(mut messages, client)| async move {
            let event = serde_json::from_slice(&messages.message().await.ok()??.json).ok()?;
            Some((event, (messages, client)))
        });
        Ok(events.boxed())
    }

    pub(super) async fn run<T: DeserializeOwned>(&self, command: Command, wait: Duration) -> Result<T, OperatorError> {
        let Some(mut client) = self.client.clone() else {
            return self.parse(&service::run(self.operations, command).await?);
        };
        let request = v1::OperateRequest { node_id: self.id.to_string(), command: Some(command) };
        self.parse(&self.reply(wait, client.operate(request)).await?.json)
    }

    async fn reply<T>(
        &self,
        wait: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, OperatorError> {
        let id = &self.id;
        let reply =
            timeout(wait, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("waited {wait:?}"))));
        reply.map(Response::into_inner).map_err(|status| match status.code() {
            Code::NotFound => OperatorError::NotFound(format!("node {id}: {}", status.message())),
            Code::FailedPrecondition => OperatorError::Conflict(format!("node {id} refuses: {}", status.message())),
            Code::Unimplemented => {
                OperatorError::Conflict(format!("the release of node {id} does not know this command: upgrade it"))
            }
            _ => OperatorError::Unavailable(format!(
                "node {id} did not answer ({}): see `embermesh members`; it is safe to repeat the command",
                status.message()
            )),
        })
    }

    fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, OperatorError> {
        serde_json::from_slice(json).map_err(|error| {
            OperatorError::Unavailable(format!(
                "the answer of node {} is unreadable ({error}): check its version",
                self.id
            ))
        })
    }
}

#[async_trait]
impl Members for Arc<Operations> {
    async fn list_volumes(&self, node: &NodeId, namespace: &str, only: Option<&str>) -> Result<Volumes, OperatorError> {
        let member = Member::find(self, node.as_str())?;
        if let Some(id) = only {
            let command = v1::FindVolumeCommand { namespace: namespace.to_owned(), id: id.to_owned() };
            match member.run(Command::FindVolume(command), CALL_TIMEOUT).await {
                // The previous release does not know that command.
                Err(OperatorError::Conflict(_)) => {}
                found => return found,
            }
        }
        member.run(Command::ListVolumes(namespace.to_owned()), CALL_TIMEOUT).await
    }

    async fn create_volume(
        &self,
        node: &NodeId,
        command: v1::CreateVolumeCommand,
        timeout: Duration,
    ) -> Result<Place, OperatorError> {
        Member::find(self, node.as_str())?.run(Command::CreateVolume(command), timeout).await
    }
}

/// Removes a dead node from the members of this node and of all live peers.
pub(crate) async fn forget_everywhere(operations: &Arc<Operations>, dead: &str) -> Result<Forgotten, OperatorError> {
    let mut was_known = service::forget(operations, dead)?;
    let answers = run_at_peers(operations, Command::Forget(dead.to_owned())).await;
    was_known |= answers.contains(&Ok(true));
    let errors: Vec<_> = answers.into_iter().filter_map(Result::err).map(|error| error.to_string()).collect();
    if !was_known && errors.is_empty() {
        return Err(unknown(dead));
    }
    let mut down = operations.down_services.list(|_| true).await;
    down.retain(|service| service.node == dead);
    Ok(Forgotten { node_id: dead.to_owned(), errors, down })
}

pub(super) async fn run_at_peers<T: DeserializeOwned>(
    operations: &Arc<Operations>,
    command: Command,
) -> Vec<Result<T, OperatorError>> {
    let command = &command;
    let ask =
        |peer: NodeId| async move { Member::find(operations, peer.as_str())?.run(command.clone(), CALL_TIMEOUT).await };
    let peers: Vec<NodeId> = operations.membership.peers().live().into_iter().map(|(id, _)| id).collect();
    stream::iter(peers).map(ask).buffered(CALLS_AT_ONCE).collect().await
}

fn unknown(name: &str) -> OperatorError {
    OperatorError::NotFound(format!("no node `{}` is known: see `embermesh members`", name.escape_debug()))
}
