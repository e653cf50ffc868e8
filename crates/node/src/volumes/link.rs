//! The gRPC service `Volumes`, and its client. A link to this node itself needs no network.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::volume::Objection;
use embermesh_host::detached::Detached;
use embermesh_proto::v1::volume_request::Step;
use embermesh_proto::v1::volumes_client::VolumesClient;
use embermesh_proto::v1::volumes_server::{self, VolumesServer};
use embermesh_proto::v1::{VolumeReply, VolumeRequest};
use embermesh_store::volumes::MAX_LISTING_BYTES;
use prost::Message as _;
use serde_json::json;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::{Error, VolumeKey, Volumes};
use crate::peers::channel::Channel;
use crate::peers::predecessor;

/// For a call whose work does not grow with the volume.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Calls one node about one volume.
pub(crate) struct Link {
    pub(crate) node: NodeId,
    pub(crate) session: u64,
    key: VolumeKey,
    client: Option<VolumesClient<Channel>>,
    volumes: Arc<Volumes>,
}

pub(crate) struct Service(Arc<Volumes>);

pub(crate) fn server(volumes: Arc<Volumes>) -> VolumesServer<Service> {
    VolumesServer::new(Service(volumes)).max_decoding_message_size(MAX_LISTING_BYTES)
}

impl Link {
    pub(crate) async fn call(&self, step: Step, patience: Duration) -> Result<VolumeReply, Error> {
        let node = self.node.clone();
        let VolumeKey { namespace, id } = self.key.clone();
        let request =
            VolumeRequest { node_id: node.to_string(), namespace, id, session: self.session, step: Some(step) };
        let call = async {
            if node == *self.volumes.context.id() {
                return self.volumes.clone().serve(request).await;
            }
            let mut client = self.client.clone().ok_or_else(|| Status::unavailable("it is away"))?;
            self.volumes.context.metrics().volume_sent_bytes.increment(request.encoded_len() as u64);
            client.volume(request).await.map(Response::into_inner)
        };
        let reply = timeout(patience, Box::pin(call)).await;
        reply.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("waited {patience:.0?}")))).map_err(|status| {
            let why = status.message().to_owned();
            match status.code() {
                Code::FailedPrecondition | Code::Unimplemented => Error::Refused { node, why },
                Code::Aborted => Error::PeerDrains(node),
                _ => Error::Silent { node, why },
            }
        })
    }
}

#[tonic::async_trait]
impl volumes_server::Volumes for Service {
    async fn volume(&self, request: Request<VolumeRequest>) -> Result<Response<VolumeReply>, Status> {
        self.0.clone().serve(request.into_inner()).await.map(Response::new)
    }
}

impl Volumes {
    pub(crate) fn link(self: &Arc<Self>, node: &NodeId, key: VolumeKey) -> Link {
        let client =
            self.membership.peers().volumes_client(node).map(|it| it.max_decoding_message_size(MAX_LISTING_BYTES));
        Link { node: node.clone(), session: 0, key, client, volumes: self.clone() }
    }

    /// A step keeps its locks until it has ended, even if its caller goes away.
    fn serve(self: Arc<Self>, request: VolumeRequest) -> Detached<Result<VolumeReply, Status>> {
        Detached::new(async move {
            let VolumeRequest { node_id, namespace, id, session, step } = request;
            if node_id != self.context.id().as_str() {
                return Err(Status::not_found(format!("node {} has its address now", self.context.id())));
            }
            if !embermesh_types::volume::is_id(&id) {
                return Err(Status::failed_precondition("a volume's id has 32 hex digits"));
            }
            let step = step.ok_or_else(|| Status::unimplemented("this version does not know the step"))?;
            self.answer(&VolumeKey { namespace, id }, session, step).await.map_err(|error| match error {
                Error::Objection(Objection::Draining) => Status::aborted(error.to_string()),
                error => Status::failed_precondition(error.to_string()),
            })
        })
    }

    async fn answer(self: &Arc<Self>, key: &VolumeKey, session: u64, step: Step) -> Result<VolumeReply, Error> {
        let mut reply = VolumeReply { session, ..VolumeReply::default() };
        match step {
            Step::Begin(begin) => {
                (reply.session, reply.present) = self.on_begin(key, begin).await?;
                reply.reuses_pieces = predecessor::REUSES_PIECES;
            }
            Step::Pieces(sent) => self.on_pieces(key, session, sent.pieces).await?,
            Step::Commit(commit) => self.on_commit(key, session, commit).await?,
            Step::Intent(service) => Box::pin(self.on_intent(key, &service)).await?,
            Step::Gift(gift) => self.on_gift(key, gift).await?,
            Step::Inspect(_) => reply.data = json!(self.open(key).await?.title).to_string().into(),
            Step::MoveTo(node) => Box::pin(self.move_by_hand(key, &node)).await?,
            Step::Recover(generation) => Box::pin(self.recover(key, generation)).await?,
            Step::Delete(_) => self.delete(key).await?,
            Step::Save(_) => reply.session = self.begin_save(key).await?,
            Step::Read(offset) => reply.data = self.read_part(key, session, offset).await?.into(),
            Step::Write(part) => reply.session = self.write_part(key, session, part).await?,
            Step::Fill(checks) => Box::pin(self.fill(key, session, checks)).await?,
            Step::BeginFill(begin) => reply.session = self.begin_fill(key, begin).await?,
            Step::Pull(snapshot) => reply.session = self.begin_pull(key, snapshot).await?,
            Step::Known(hashes) => self.add_known(key, session, &hashes)?,
            Step::PullPart(number) => reply.data = self.pull_part(key, session, number).await?,
            Step::Snapshots(_) => reply.data = json!(self.snapshots(key).await?).to_string().into(),
            Step::Restore(from) => reply.data = json!(Box::pin(self.restore(key, from)).await?).to_string().into(),
            Step::HasCopy(as_of_ms) => self.on_has_copy(key, as_of_ms).await?,
            Step::Relieve(leaver) => self.relieve(key, NodeId::new(&leaver)).await?,
        }
        Ok(reply)
    }
}
