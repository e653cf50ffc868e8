//! The gRPC service `Operator`: runs operators' commands at this node, and answers probes.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::input::Calls;
use embermesh_core::output::IntentKind;
use embermesh_core::trust::Identity;
use embermesh_core::{ActionId, Input, NodeId};
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_proto::v1::operator_server::{Operator, OperatorServer};
use futures::stream::{BoxStream, StreamExt as _};
use serde_json::json;
use tonic::{Request, Response, Status};

use super::{Operations, OperatorError, events};
use crate::peers::convert;
use crate::security::peer_authorization::{Sender, authorized};

const MAX_REQUEST_BYTES: usize = 33 << 10;

pub(crate) struct Service {
    operations: Arc<Operations>,
}

pub(crate) fn server(operations: Arc<Operations>) -> OperatorServer<Service> {
    OperatorServer::new(Service { operations }).max_decoding_message_size(MAX_REQUEST_BYTES)
}

#[tonic::async_trait]
impl Operator for Service {
    type WatchStream = BoxStream<'static, Result<v1::WatchEvent, Status>>;

    async fn operate(&self, request: Request<v1::OperateRequest>) -> Result<Response<v1::OperateReply>, Status> {
        let (v1::OperateRequest { node_id, command }, own) = (request.into_inner(), self.operations.context.id());
        if node_id != own.as_str() {
            return Err(Status::not_found(format!("node {node_id} is gone, and node {own} now has its address")));
        }
        let command = command.ok_or_else(|| Status::unimplemented("this version does not know the command"))?;
        if !matches!(
            command,
            Command::Tail(_)
                | Command::ServiceLog(_)
                | Command::Requests(_)
                | Command::ListVolumes(_)
                | Command::FindVolume(_)
                | Command::Releasing(_)
        ) {
            tracing::info!(?command, "a peer passed on an operator's command");
        }
        match run(&self.operations, command).await {
            Ok(json) => Ok(Response::new(v1::OperateReply { json })),
            Err(OperatorError::Conflict(why)) => Err(Status::failed_precondition(why)),
            Err(OperatorError::NotFound(why) | OperatorError::BadRequest(why)) => Err(Status::not_found(why)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let operations = self.operations.clone();
        let events =
            events::of(&operations.context).map(|event| Ok(v1::WatchEvent { json: json!(event).to_string().into() }));
        Ok(Response::new(events.take_until(async move { operations.context.lifecycle().stopped().await }).boxed()))
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeReply>, Status> {
        let request = authorized(self.operations.keyring.as_deref(), request)?;
        self.operations.membership.answer_probe(request).map(Response::new)
    }
}

impl Sender for v1::ProbeRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.node_id == caller.node
    }
}

/// Runs a command at this node. Returns its outcome as JSON.
pub(super) async fn run(operations: &Arc<Operations>, command: Command) -> Result<Vec<u8>, OperatorError> {
    let id_of =
        |id: &[u8]| convert::activation_id(id).map_err(|why| OperatorError::BadRequest(why.message().to_owned()));
    let outcome = match command {
        Command::Drain(v1::DrainCommand { deadline_ms, force }) => {
            let (operations, deadline) = (operations.clone(), deadline_ms.map(Duration::from_millis));
            // The drain continues if its caller goes away.
            json!(Detached::new(async move { operations.drain(deadline, force).await }).await?)
        }
        Command::Undrain(_) => {
            operations.departure.cancel(operations)?;
            json!(null)
        }
        Command::Leave(v1::LeaveCommand { force }) => {
            if !force {
                operations.check_leaves_no_volume().await?;
            }
            operations.leave(force);
            json!(null)
        }
        Command::Cancel(v1::CancelCommand { namespace, activation_id, action }) => {
            let calls =
                if activation_id.is_empty() { Calls::Backlog(action) } else { Calls::One(id_of(&activation_id)?) };
            json!(operations.cancel_here(&namespace, calls))
        }
        Command::Tail(v1::TailCommand { namespace, activation_id, skip }) => {
            json!(operations.tail_here(&namespace, id_of(&activation_id)?, skip as usize))
        }
        Command::ServiceLog(v1::ServiceLogCommand { namespace, action, after_us }) => {
            json!(operations.containers.table.service_logs().after(&ActionId::new(&namespace, &action), after_us))
        }
        Command::ListVolumes(namespace) => json!(operations.mesh_volumes().volumes_here(&namespace, None).await?),
        Command::FindVolume(v1::FindVolumeCommand { namespace, id }) => {
            json!(operations.mesh_volumes().volumes_here(&namespace, Some(id)).await?)
        }
        Command::CreateVolume(command) => json!(operations.mesh_volumes().create_volume_here(command).await?),
        Command::PrepareUpdate(command) => {
            json!(Box::pin(operations.volumes.mounter.prepare_update(command)).await.err().map(|why| why.to_string()))
        }
        Command::Releasing(v1::ReleasingCommand { namespace, service }) => {
            json!(operations.is_releasing(&ActionId::new(&namespace, &service)))
        }
        Command::SeedVolume(command) => {
            let seeder = operations.volumes.seeder.clone();
            // A copy that has begun has to be noted, even if its caller goes away.
            let seeded = Detached::new(async move { seeder.begin_seeding(command).await }).await;
            json!(seeded.map_err(|error| {
                OperatorError::Conflict(format!("the container's files can't be copied to its new volume: {error}"))
            })?)
        }
        Command::CancelSeeding(command) => {
            let seeder = operations.volumes.seeder.clone();
            let cancelled = Detached::new(async move { seeder.cancel_seeding(command).await }).await;
            json!(cancelled.map_err(|error| OperatorError::Conflict(error.to_string()))?)
        }
        Command::Requests(command) => json!(operations.requests_here(command)),
        Command::Pause(container) => json!(operations.open_intent(&container, IntentKind::Pause, false).await?),
        Command::Veto(container) => json!(operations.veto_next(&container).await?),
        Command::Forget(dead) => json!(forget(operations, &dead)?),
    };
    Ok(outcome.to_string().into())
}

/// Removes a dead node from this node's members. Returns whether it was one.
pub(super) fn forget(operations: &Operations, dead: &str) -> Result<bool, OperatorError> {
    let forgotten = operations.membership.peers().forget(&NodeId::new(dead));
    if dead == operations.context.id().as_str() || operations.membership.peers().known(dead).is_some() {
        return Err(OperatorError::Conflict(format!(
            "node {dead} is live at {}, and only dead nodes can be forgotten: use `embermesh leave --node {dead}` first",
            operations.context.id()
        )));
    }
    // After a restart, only the core knows of a node that has been dead since.
    let peer = NodeId::new(dead);
    let was_member =
        operations.context.driver().look(|core| core.quotas().members().peers().any(|member| *member == peer));
    operations.context.step(Input::PeerLeft { peer, epoch: None, for_good: true });
    Ok(forgotten || was_member)
}
