//! The gRPC server for peers. Each protocol request becomes one input to the core. A run that the core accepts is
//! executed to completion, even if the peer disconnects.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::message::Run;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::{Attempt, Output, ReserveAnswer, RunAnswer};
use embermesh_core::{Epoch, Input, RunId};
use embermesh_host::boxed::boxed;
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_proto::v1::mesh_server::{Mesh, MeshServer};
use embermesh_store::code;
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::codegen::http;
use tonic::service::InterceptorLayer;
use tonic::{Request, Response, Status};
use tower::util::MapResponseLayer;

use super::peer_authorization::{Sender, authorized};
use super::{cluster, convert, result_message};
use crate::activation_id::hex;
use crate::driver::StepOutput;
use crate::local_containers::Job;
use crate::logbook::ContainerLog;
use crate::net::{self, Accepted, Listener};
use crate::node::Node;
use crate::outcome::Outcome;
use crate::peers::MAX_MESSAGE_BYTES;
use crate::records::Pieces;
use crate::registry::wire;
use crate::trust::{Caller, acceptor};

const CODE_CHUNK_BYTES: u64 = 256 << 10;

/// Serves peers until `shutdown` ends.
pub(crate) async fn serve(
    node: Node,
    listener: Box<dyn Listener>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<MeshServer<Service>>().await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(embermesh_proto::DESCRIPTORS)
        .build_v1();
    let connections = match node.trust() {
        Some(trust) => acceptor::authenticated(trust.clone(), incoming(listener).boxed()),
        None => incoming(listener).map(|(stream, from)| Accepted::new(stream, Caller::Plaintext(from.ip()))).boxed(),
    };
    // Each connection's own task finds out what it carries, so that a silent one holds up no other.
    let (grpc, mut for_grpc) = mpsc::channel(1);
    let serving = node.clone();
    node.lifecycle().until_stopped(connections.for_each(move |connection| {
        serving.lifecycle().track(serving.clone().serve_connection(connection, grpc.clone()));
        std::future::ready(())
    }));
    let connections = stream::poll_fn(move |context| for_grpc.poll_recv(context));
    let counting = node.clone();
    let count_malformed = MapResponseLayer::new(move |response: http::Response<_>| {
        if is_malformed(response.headers()) {
            counting.metrics().malformed_calls.add();
        }
        response
    });
    let refuse_others = InterceptorLayer::new(cluster::refuse_others(&node.config().node.cluster));
    let operator = crate::operate::service::server(node.clone());
    let service = MeshServer::new(Service { node })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let mut router = tonic::transport::Server::builder()
        .layer(count_malformed)
        .layer(refuse_others)
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .add_service(service)
        .add_service(operator)
        .add_service(health_service);
    match reflection {
        Ok(reflection) => router = router.add_service(reflection),
        Err(error) => tracing::warn!(%error, "no gRPC reflection"),
    }
    router.serve_with_incoming_shutdown(connections.map(io::Result::Ok), shutdown).await
}

/// Whether a request was rejected for an invalid field, an undecodable or oversized message, an unknown method or a
/// wrong cluster.
fn is_malformed(headers: &http::HeaderMap) -> bool {
    let code = headers.get("grpc-status").map(|status| tonic::Code::from_bytes(status.as_bytes()));
    use tonic::Code::{Internal, InvalidArgument, OutOfRange, Unimplemented};
    matches!(code, Some(InvalidArgument | Internal | OutOfRange | Unimplemented))
}

/// The stream of accepted connections. A failed accept (too many open files, say) is retried after a pause.
fn incoming(listener: Box<dyn Listener>) -> impl Stream<Item = (Box<dyn net::Stream>, SocketAddr)> {
    stream::unfold(listener, |mut listener| async move {
        loop {
            match listener.accept().await {
                Ok(connection) => return Some((connection, listener)),
                Err(error) => {
                    tracing::warn!(%error, "a peer's connection could not be accepted");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    })
}

struct Service {
    node: Node,
}

impl Service {
    fn authorized<M: Sender>(&self, request: Request<M>) -> Result<M, Status> {
        authorized(self.node.keyring(), request)
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Mesh for Service {
    type ReserveStream = Pin<Box<dyn Stream<Item = Result<v1::ReserveReply, Status>> + Send>>;
    type FetchCodeStream = Pin<Box<dyn Stream<Item = Result<v1::CodeChunk, Status>> + Send>>;
    type RecordsStream = Pieces;

    async fn reserve(&self, request: Request<v1::ReserveRequest>) -> Reply<Self::ReserveStream> {
        let (reserve, body) = convert::reserve(self.authorized(request)?)?;
        let (id, run) = (reserve.request.clone(), reserve.run);
        let node = self.node.clone();
        let entry = node.known_at_least(&reserve.action, &reserve.revision, &id.holder).await;
        let spec = entry.as_ref().map(|e| node.catalog().spec(e));
        let input = Input::ReserveReceived { reserve, spec };
        // A grant starts its run even if the holder has disconnected, because the holder may retry.
        let answered = Detached::new(async move {
            let answer = match node.step_reserve(input, &id) {
                StepOutput::Now(answer) => answer,
                StepOutput::Later(later) => {
                    later.await.map_err(|_| Status::unavailable("this node is shutting down"))?
                }
            };
            Ok::<_, Status>(node.reserve_replies(answer, run, body))
        });
        Ok(Response::new(answered.await?))
    }

    async fn run(&self, request: Request<v1::RunRequest>) -> Reply<v1::RunReply> {
        let (run, activation) = convert::run(self.authorized(request)?)?;
        Ok(Response::new(Detached::of(boxed(|| self.node.clone().answer_run(run, activation))).await?))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Reply<v1::Ack> {
        self.node.step(Input::ReleaseReceived(convert::release(self.authorized(request)?)?));
        Ok(Response::new(v1::Ack {}))
    }

    async fn recall(&self, request: Request<v1::RecallRequest>) -> Reply<v1::Ack> {
        self.node.step(Input::RecallReceived(convert::recall(&self.authorized(request)?)?));
        Ok(Response::new(v1::Ack {}))
    }

    async fn intent(&self, request: Request<v1::IntentRequest>) -> Reply<v1::Ack> {
        if let Some(notice) = convert::intent(self.authorized(request)?)? {
            self.node.step(Input::IntentReceived { notice });
        }
        Ok(Response::new(v1::Ack {}))
    }

    async fn veto(&self, request: Request<v1::VetoRequest>) -> Reply<v1::Ack> {
        let message = self.authorized(request)?;
        self.node.step(Input::VetoReceived {
            from: convert::node_id(&message.from, "from")?,
            container: convert::container(message.container)?,
            round: message.round,
            hold_us: message.hold_us,
        });
        Ok(Response::new(v1::Ack {}))
    }

    async fn notice(&self, request: Request<v1::NoticeRequest>) -> Reply<v1::NoticeReply> {
        let input = Input::NoticeReceived(convert::notice(&self.authorized(request)?)?);
        let advice = self.node.step_and_pick(input, |output| match output {
            Output::AnswerNotice { advice, .. } => Some(advice.clone()),
            _ => None,
        });
        let advice = advice.ok_or_else(|| not_answered("notice"))?;
        Ok(Response::new(convert::advice_message(advice)))
    }

    async fn lookup_action(&self, request: Request<v1::LookupActionRequest>) -> Reply<v1::LookupActionReply> {
        let message = request.into_inner();
        let entry = self.node.registry().get_any(&message.namespace, &message.name);
        Ok(Response::new(v1::LookupActionReply { entry: entry.map_or_else(Vec::new, |e| wire::encode(&e)) }))
    }

    async fn sync_actions(&self, request: Request<v1::SyncActionsRequest>) -> Reply<v1::SyncActionsReply> {
        let (entries, wanted) = self.node.on_sync_actions(request.into_inner()).await;
        Ok(Response::new(v1::SyncActionsReply { entries, wanted }))
    }

    async fn fetch_code(&self, request: Request<v1::FetchCodeRequest>) -> Reply<Self::FetchCodeStream> {
        let (node, hash) = (self.node.clone(), request.into_inner().hash);
        // Read each chunk on demand, because many peers may fetch large code at once.
        let chunks = stream::try_unfold(Some(0), move |from: Option<u64>| {
            let (node, hash) = (node.clone(), hash.clone());
            async move {
                let Some(from) = from else { return Ok(None) };
                let data = node.catalog().code_chunk(&hash, from, CODE_CHUNK_BYTES).await;
                let data = data.ok_or_else(|| Status::not_found(format!("no code `{hash}` here")))?;
                let next = (data.len() as u64 == CODE_CHUNK_BYTES).then_some(from + CODE_CHUNK_BYTES);
                Ok(Some((v1::CodeChunk { data }, next)))
            }
        });
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn keep_code(&self, request: Request<v1::KeepCodeRequest>) -> Reply<v1::Ack> {
        let v1::KeepCodeRequest { hash, from } = self.authorized(request)?;
        if !code::is_hash(&hash) {
            return Err(Status::invalid_argument("`hash` is no code hash"));
        }
        self.node.on_keep_code(&hash, &convert::node_id(&from, "from")?).await?;
        Ok(Response::new(v1::Ack {}))
    }

    async fn logs(&self, request: Request<v1::LogsRequest>) -> Reply<v1::LogsReply> {
        let id = convert::activation_id(&request.into_inner().activation_id)?;
        let lines = self.node.local_containers().logbook().fetch(&id.to_string()).await;
        Ok(Response::new(v1::LogsReply { lines }))
    }

    async fn records(&self, request: Request<v1::RecordsRequest>) -> Reply<Self::RecordsStream> {
        Ok(Response::new(self.node.records_for_peer(request.into_inner()).await?))
    }

    async fn keep_records(&self, request: Request<v1::KeepRecordsRequest>) -> Reply<v1::KeepRecordsReply> {
        self.node.on_keep_records(self.authorized(request)?).await.map(Response::new)
    }

    async fn standby(&self, request: Request<v1::StandbyRequest>) -> Reply<v1::StandbyReply> {
        self.node.on_standby(self.authorized(request)?).map(Response::new)
    }

    async fn copy_journal(&self, request: Request<v1::CopyJournalRequest>) -> Reply<v1::Ack> {
        self.node.on_copy_journal(self.authorized(request)?).await.map(|()| Response::new(v1::Ack {}))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Reply<v1::Vote> {
        self.node.on_claim(self.authorized(request)?).await.map(Response::new)
    }

    async fn inspect(&self, request: Request<v1::InspectRequest>) -> Reply<v1::InspectReply> {
        let what = request.into_inner().what;
        let json = match what.as_str() {
            "containers" => serde_json::to_vec(&self.node.own_containers()),
            "status" => serde_json::to_vec(&self.node.status()),
            _ => {
                return Err(Status::invalid_argument(format!("`{what}` can't be inspected: use containers or status")));
            }
        };
        let json = json.map_err(|e| Status::unknown(e.to_string()))?;
        Ok(Response::new(v1::InspectReply { json }))
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> Reply<v1::IdentifyReply> {
        let node_id = request.into_inner().node_id;
        let own = node_id == self.node.id().as_str();
        let known = if own { Some((self.node.epoch(), None)) } else { self.node.peers().known(&node_id) };
        let (epoch, at) = known.unwrap_or((Epoch(0), None));
        Ok(Response::new(v1::IdentifyReply {
            node_id: self.node.id().to_string(),
            cluster: self.node.config().node.cluster.clone(),
            instance: self.node.identity().instance().to_owned(),
            known_epoch: epoch.0,
            known_live: at.is_some(),
            known_at: at.map(|at| at.to_string()).unwrap_or_default(),
        }))
    }
}

impl Node {
    /// Handles one copy of a Run, to the end of the run.
    pub(super) async fn answer_run(self, run: Run, activation: v1::Activation) -> Result<v1::RunReply, Status> {
        let attempt = run.attempt;
        let pick = |output: &Output| match output {
            Output::AnswerRun { answer, .. } => Some(answer.clone()),
            _ => None,
        };
        match self.step_and_pick(Input::RunReceived(run), pick) {
            Some(RunAnswer::Accepted { run, container, renewed_us }) => {
                self.run_for_peer(run, container, attempt, activation, renewed_us).await
            }
            Some(RunAnswer::Joined { run, .. }) => self.runs_for_peers().join(run).await,
            Some(RunAnswer::Refused(refusal)) => Ok(convert::refusal_message(refusal)),
            None => Err(not_answered("request")),
        }
    }

    /// The response stream of a Reserve: the denial or grant, then the outcome of the attached run, if any.
    fn reserve_replies(
        &self,
        answer: ReserveAnswer,
        attempt: Option<Attempt>,
        body: Option<v1::Activation>,
    ) -> <Service as Mesh>::ReserveStream {
        let (granted, run, is_first) = match answer {
            ReserveAnswer::Granted { granted, run, first } => (granted, run, first),
            ReserveAnswer::Denied(denial) => {
                let denied = v1::Denied { denial: convert::denial_message(denial).into() };
                return Box::pin(stream::iter([Ok(reply(v1::reserve_reply::Reply::Denied(denied)))]));
            }
        };
        let number = granted.container.number;
        let granted = convert::granted_message(&granted, run.is_some());
        let first = stream::iter([Ok(reply(v1::reserve_reply::Reply::Granted(granted)))]);
        let (Some(run), Some(attempt), Some(body)) = (run, attempt, body) else { return Box::pin(first) };
        let node = self.clone();
        let is_first = is_first || on(Mutation::JoinedRunsAgain);
        // The accepted run must finish even if the response stream is dropped.
        let end = Detached::new(async move {
            if is_first {
                node.run_for_peer(run, number, attempt, body, 0).await
            } else {
                node.runs_for_peers().join(run).await
            }
        });
        let second = stream::once(async move { end.await.map(|r| reply(v1::reserve_reply::Reply::Run(r))) });
        Box::pin(first.chain(second))
    }

    /// Executes a run that the core has accepted. Not called for duplicate requests.
    async fn run_for_peer(
        &self,
        run: RunId,
        container: u64,
        attempt: Attempt,
        body: v1::Activation,
        renewed_us: u64,
    ) -> Result<v1::RunReply, Status> {
        let running = self.runs_for_peers().begin(run);
        self.metrics().served_for_peers.add();
        let local = self.local_containers().get(container);
        let (activation, params, transaction_id) = (&hex(attempt.activation), &body.body, &body.transaction_id);
        let (began, started_ms) = (Instant::now(), self.wall_ms());
        let job = Job { container, run, activation, params, transaction_id, began, started_ms };
        let (mut outcome, run_end) = self.run_in(local.as_deref(), &job).await;
        if let (Some(outcome), Some(local)) = (&mut outcome, local) {
            self.leave_lines(activation, &local.log, outcome);
        }
        self.step(Input::RunFinished { container, run, end: run_end });
        let bytes = outcome.as_ref().map_or(0, |o| o.result.as_ref().map_or(0, |r| r.get().len()));
        let reply = match &outcome {
            Some(outcome) => result_message(outcome, renewed_us),
            None => convert::refusal_message(embermesh_core::output::RunRefusal::NotStarted),
        };
        running.end(&reply, bytes);
        Ok(reply)
    }

    /// Keeps a run's log lines until the origin fetches them. The origin skips the fetch if the outcome reports zero
    /// lines.
    fn leave_lines(&self, activation: &str, log: &Arc<ContainerLog>, outcome: &mut Outcome) {
        if !log.was_silent(activation, outcome.log_lines) {
            self.local_containers().logbook().leave(activation, log, outcome.log_lines);
            outcome.log_lines.take_if(|own| *own == 0);
        }
    }
}

/// Reports a fault of this node. Avoids `Internal`, which tonic uses for a caller's undecodable message.
fn not_answered(what: &str) -> Status {
    Status::unknown(format!("the {what} was not answered"))
}

fn reply(reply: v1::reserve_reply::Reply) -> v1::ReserveReply {
    v1::ReserveReply { reply: Some(reply) }
}
