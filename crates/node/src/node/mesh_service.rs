//! The gRPC service `Mesh`. It checks a peer's request, and passes it to the core or to the part that answers it.

use std::sync::Arc;

use embermesh_core::input::Wake;
use embermesh_core::output::Output;
use embermesh_core::policy::VetoReason;
use embermesh_core::{Epoch, Input};
use embermesh_host::boxed::boxed;
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_proto::v1::mesh_server::Mesh;
use embermesh_store::code;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::Parts;
use crate::actions::registry::entity::{Action, Collected as _};
use crate::actions::registry::wire;
use crate::activations::records::Pieces;
use crate::containers::local_data;
use crate::containers::trials::TrialOptions;
use crate::leases::owner::{ReserveReplies, not_answered};
use crate::peers::convert;
use crate::security::peer_authorization::{Sender, authorized};
use crate::tenants::wire as quota_wire;
use crate::tenure::wire as tenure_wire;
use crate::volumes::mesh::down;

pub(super) struct Service {
    pub(super) node: Arc<Parts>,
}

impl Service {
    fn authorized<M: Sender>(&self, request: Request<M>) -> Result<M, Status> {
        authorized(self.node.keyring.as_deref(), request)
    }

    fn draft_in(&self, entry: &[u8]) -> Result<Arc<Action>, Status> {
        let bad = || convert::bad("entry", "an action");
        let entity = self.node.actions.registry().accepted(wire::decode(entry).map_err(|_| bad())?);
        let entity = entity.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Action::of(&entity).filter(|action| action.kind.has_containers()).cloned().ok_or_else(bad)
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Mesh for Service {
    type ReserveStream = ReserveReplies;
    type FetchCodeStream = BoxStream<'static, Result<v1::CodeChunk, Status>>;
    type RecordsStream = Pieces;

    async fn reserve(&self, request: Request<v1::ReserveRequest>) -> Reply<Self::ReserveStream> {
        let (reserve, body) = convert::reserve(self.authorized(request)?)?;
        self.node.leases.clone().answer_reserve(reserve, body).await.map(Response::new)
    }

    async fn run(&self, request: Request<v1::RunRequest>) -> Reply<v1::RunReply> {
        let (run, activation) = convert::run(self.authorized(request)?)?;
        Ok(Response::new(Detached::of(boxed(|| self.node.leases.clone().answer_run(run, activation))).await?))
    }

    async fn fetch_result(&self, request: Request<v1::FetchResultRequest>) -> Reply<v1::FetchResultReply> {
        self.node.leases.answer_fetch(request.get_ref()).map(Response::new)
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Reply<v1::Ack> {
        self.node.context.step(Input::ReleaseReceived(convert::release(self.authorized(request)?)?));
        Ok(Response::new(v1::Ack {}))
    }

    async fn recall(&self, request: Request<v1::RecallRequest>) -> Reply<v1::Ack> {
        self.node.context.step(Input::RecallReceived(convert::recall(&self.authorized(request)?)?));
        Ok(Response::new(v1::Ack {}))
    }

    async fn intent(&self, request: Request<v1::IntentRequest>) -> Reply<v1::Ack> {
        if let Some(notice) = convert::intent(self.authorized(request)?)? {
            self.node.context.step(Input::IntentReceived { notice });
        }
        Ok(Response::new(v1::Ack {}))
    }

    async fn veto(&self, request: Request<v1::VetoRequest>) -> Reply<v1::Ack> {
        let message = self.authorized(request)?;
        self.node.context.step(Input::VetoReceived {
            from: convert::node_id(&message.from, "from")?,
            container: convert::container(message.container)?,
            round: message.round,
            hold_us: message.hold_us,
            reason: VetoReason::named(&message.reason),
        });
        Ok(Response::new(v1::Ack {}))
    }

    async fn notice(&self, request: Request<v1::NoticeRequest>) -> Reply<v1::NoticeReply> {
        let input = Input::NoticeReceived(convert::notice(&self.authorized(request)?)?);
        let advice = self.node.context.driver().step_and_pick(input, |output| match output {
            Output::AnswerNotice { advice, .. } => Some(advice.clone()),
            _ => None,
        });
        let advice = advice.ok_or_else(|| not_answered("notice"))?;
        Ok(Response::new(convert::advice_message(advice)))
    }

    async fn demand(&self, request: Request<v1::DemandRequest>) -> Reply<v1::DemandReply> {
        let input = Input::DemandReceived(convert::demand(self.authorized(request)?)?);
        let more = self.node.context.driver().step_and_pick(input, |output| match output {
            Output::AnswerDemand { more, .. } => Some(*more),
            _ => None,
        });
        Ok(Response::new(v1::DemandReply { more: more.ok_or_else(|| not_answered("demand"))? }))
    }

    async fn start_ahead(&self, request: Request<v1::StartAheadRequest>) -> Reply<v1::Ack> {
        let (from, message) = convert::start_ahead(self.authorized(request)?)?;
        let entry = self.node.actions.known_at_least(&message.action, &message.revision, &from).await;
        let spec = entry.map(|entry| self.node.actions.catalog().spec(&entry));
        self.node.context.step(Input::StartAheadReceived { message: Box::new(message), spec });
        Ok(Response::new(v1::Ack {}))
    }

    async fn paused(&self, request: Request<v1::PausedRequest>) -> Reply<v1::Ack> {
        let v1::PausedRequest { server, clients } = self.authorized(request)?;
        let clients: Result<Vec<_>, _> = clients.into_iter().map(Some).map(convert::container).collect();
        self.node.containers.waker.note_pause(&convert::container(server)?, &clients?);
        Ok(Response::new(v1::Ack {}))
    }

    async fn wake(&self, request: Request<v1::WakeRequest>) -> Reply<v1::Ack> {
        let waker = &self.node.containers.waker;
        if let Some(container) = waker.own_number(&convert::container(self.authorized(request)?.server)?) {
            waker.wake(container, Wake::Request).await;
        }
        Ok(Response::new(v1::Ack {}))
    }

    async fn quota(&self, request: Request<v1::QuotaMessage>) -> Reply<v1::Ack> {
        self.node.context.step(Input::QuotaReceived(Box::new(quota_wire::decode(self.authorized(request)?)?)));
        Ok(Response::new(v1::Ack {}))
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Reply<v1::RenewReply> {
        let promise = self.node.tenures.on_renewal(&tenure_wire::renewal(self.authorized(request)?)?);
        let promise = promise.ok_or_else(|| Status::failed_precondition("the caller is no live member here"))?;
        Ok(Response::new(tenure_wire::renew_reply(&promise)))
    }

    async fn farewell(&self, request: Request<v1::FarewellRequest>) -> Reply<v1::FarewellReply> {
        let is_relied_on = self.node.tenures.on_farewell(&tenure_wire::farewell(&self.authorized(request)?)?);
        Ok(Response::new(v1::FarewellReply { is_dismissed: !is_relied_on }))
    }

    async fn takeover(&self, request: Request<v1::TakeoverRequest>) -> Reply<v1::TakeoverReply> {
        let takeover = tenure_wire::takeover(&self.authorized(request)?)?;
        if takeover.primary == *self.node.context.id() && self.node.tenures.right().until.is_some() {
            return Err(Status::aborted("the primary lives"));
        }
        let ballot = self.node.tenures.on_takeover(&takeover).await;
        let ballot = ballot.ok_or_else(|| Status::failed_precondition("the primary may still have its tenure"))?;
        Ok(Response::new(tenure_wire::takeover_reply(ballot)))
    }

    async fn nominate(&self, request: Request<v1::NominateRequest>) -> Reply<v1::Ack> {
        self.node.volumes.on_nomination(self.authorized(request)?).await?;
        Ok(Response::new(v1::Ack {}))
    }

    async fn lookup_action(&self, request: Request<v1::LookupActionRequest>) -> Reply<v1::LookupActionReply> {
        let message = request.into_inner();
        let entry = self.node.actions.registry().get_any(&message.namespace, &message.name);
        Ok(Response::new(v1::LookupActionReply { entry: entry.map_or_else(Vec::new, |e| wire::encode(&e)) }))
    }

    async fn sync_actions(&self, request: Request<v1::SyncActionsRequest>) -> Reply<v1::SyncActionsReply> {
        self.node.actions.on_sync_actions(request.into_inner()).await.map(Response::new)
    }

    async fn action_digests(&self, request: Request<v1::ActionDigestsRequest>) -> Reply<v1::ActionDigestsReply> {
        self.node.actions.on_action_digests(request.get_ref()).map(Response::new)
    }

    async fn fetch_code(&self, request: Request<v1::FetchCodeRequest>) -> Reply<Self::FetchCodeStream> {
        Ok(Response::new(self.node.actions.code_files().clone().serve(request.into_inner())))
    }

    async fn keep_code(&self, request: Request<v1::KeepCodeRequest>) -> Reply<v1::Ack> {
        let v1::KeepCodeRequest { hash, from } = self.authorized(request)?;
        if !code::is_hash(&hash) {
            return Err(Status::invalid_argument("`hash` is no code hash"));
        }
        self.node.actions.registry().keep_code(&hash);
        let kept = self.node.actions.code_files().keep(&hash, Some(convert::node_id(&from, "from")?)).await;
        kept.map_err(|error| Status::unavailable(format!("the code {error}")))?;
        Ok(Response::new(v1::Ack {}))
    }

    async fn keep_bundle(&self, request: Request<v1::KeepBundleRequest>) -> Reply<v1::KeepBundleReply> {
        self.node.actions.bundles().on_keep(self.authorized(request)?).await.map(Response::new)
    }

    async fn find_pieces(&self, request: Request<v1::FindPiecesRequest>) -> Reply<v1::FindPiecesReply> {
        self.node.actions.bundles().on_find(request.into_inner()).await.map(Response::new)
    }

    async fn trial(&self, request: Request<v1::TrialRequest>) -> Reply<v1::TrialReply> {
        let action = &self.draft_in(&request.get_ref().entry)?;
        let v1::TrialRequest { containers, releases, force, .. } = *request.get_ref();
        self.node
            .containers
            .clone()
            .try_revision(action, TrialOptions { containers, releases, force })
            .await
            .map(Response::new)
            // A broken link has other codes.
            .map_err(Status::aborted)
    }

    async fn inspect_image(&self, request: Request<v1::InspectImageRequest>) -> Reply<v1::InspectImageReply> {
        let action = self.draft_in(&request.get_ref().entry)?;
        let unkept_paths = Box::pin(self.node.containers.unkept_paths(&action)).await.map_err(Status::aborted)?;
        Ok(Response::new(v1::InspectImageReply { unkept_paths }))
    }

    async fn logs(&self, request: Request<v1::LogsRequest>) -> Reply<v1::LogsReply> {
        let id = convert::activation_id(&request.into_inner().activation_id)?;
        let lines = self.node.containers.logbook().fetch(&id.to_string()).await;
        Ok(Response::new(v1::LogsReply { lines }))
    }

    async fn records(&self, request: Request<v1::RecordsRequest>) -> Reply<Self::RecordsStream> {
        Ok(Response::new(self.node.records.records_for_peer(request.into_inner()).await?))
    }

    async fn keep_records(&self, request: Request<v1::KeepRecordsRequest>) -> Reply<v1::KeepRecordsReply> {
        self.node.records.on_keep_records(self.authorized(request)?).await.map(Response::new)
    }

    async fn standby(&self, request: Request<v1::StandbyRequest>) -> Reply<v1::StandbyReply> {
        self.node.replication.on_standby(self.authorized(request)?).map(Response::new)
    }

    async fn copy_journal(&self, request: Request<v1::CopyJournalRequest>) -> Reply<v1::Ack> {
        self.node.replication.on_copy_journal(self.authorized(request)?).await.map(|()| Response::new(v1::Ack {}))
    }

    async fn copy_cursors(&self, request: Request<v1::CopyCursorsRequest>) -> Reply<v1::Ack> {
        self.node.events.cursors.on_copy(self.authorized(request)?).await.map(|()| Response::new(v1::Ack {}))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Reply<v1::Vote> {
        self.node.replication.on_bid(self.authorized(request)?).await.map(Response::new)
    }

    async fn inspect(&self, request: Request<v1::InspectRequest>) -> Reply<v1::InspectReply> {
        let v1::InspectRequest { what, namespace, since_ms, scope } = request.into_inner();
        let json = match what.as_str() {
            "containers" => serde_json::to_vec(&self.node.operations.own_containers(&Default::default())),
            "use" => serde_json::to_vec(&self.node.operations.own_use(&namespace)),
            "usage" => {
                let usage = self.node.operations.own_usage(since_ms).await;
                serde_json::to_vec(&usage.map_err(|error| Status::unavailable(error.to_string()))?)
            }
            "overview" => {
                let scope = serde_json::from_slice(&scope).map_err(|_| convert::bad("scope", "a scope in JSON"))?;
                Ok(self
                    .node
                    .operations
                    .own_overview(scope)
                    .await
                    .ok_or_else(|| Status::unavailable("the node is going down"))?)
            }
            "schedules" => {
                let ids: Vec<_> =
                    serde_json::from_slice(&scope).map_err(|_| convert::bad("scope", "the ids of cursors in JSON"))?;
                serde_json::to_vec(&self.node.events.own_standings(&ids))
            }
            local_data::SUBJECT => {
                let search = serde_json::from_slice(&scope)
                    .map_err(|_| convert::bad("scope", "the services and a timeout in JSON"))?;
                serde_json::to_vec(&self.node.containers.search.search_services(&namespace, &search).await)
            }
            down::SUBJECT => serde_json::to_vec(&self.node.operations.down_services.copies_here()),
            "settings" => serde_json::to_vec(&self.node.operations.shared_settings()),
            "status" => serde_json::to_vec(&self.node.operations.status()),
            _ => {
                return Err(Status::invalid_argument(format!(
                    "`{what}` can't be inspected: try containers, copies, databases, overview, schedules, settings, status, use or usage"
                )));
            }
        };
        let json = json.map_err(|e| Status::unknown(e.to_string()))?;
        Ok(Response::new(v1::InspectReply { json }))
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> Reply<v1::IdentifyReply> {
        let node_id = request.into_inner().node_id;
        let own = node_id == self.node.context.id().as_str();
        let known =
            if own { Some((self.node.context.epoch(), None)) } else { self.node.membership.peers().known(&node_id) };
        let (epoch, at) = known.unwrap_or((Epoch(0), None));
        Ok(Response::new(v1::IdentifyReply {
            node_id: self.node.context.id().to_string(),
            cluster: self.node.context.config().node.cluster.clone(),
            instance: self.node.context.identity().instance().to_owned(),
            known_epoch: epoch.0,
            known_live: at.is_some(),
            known_at: at.map(|at| at.to_string()).unwrap_or_default(),
        }))
    }
}
