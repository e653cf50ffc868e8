//! Recovers a run that was dispatched to a peer before a restart, by resending the same request with the same owner
//! epoch.
//!
//! If the run exists, the request joins it. Otherwise the owner refuses the request or starts the run now. The owner
//! never starts it after accepting a request from this node's new epoch. Recovery is therefore safe regardless of this
//! node's earlier requests to that owner.

use std::time::Duration;

use bytes::Bytes;
use embermesh_core::input::RemoteEnd;
use embermesh_core::output::{Attempt, Denial, RunRefusal};
use embermesh_core::{Epoch, Input, NodeId, RequestId, Revision};
use embermesh_proto::v1;
use embermesh_store::journal::{AcceptedCall, Request, Started};
use prost::Message as _;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::holder::reserve_input;
use super::{Leases, run_patience};
use crate::containers::outcome::Outcome;
use crate::peers::{Client, convert, never_sent, run_client, transfer_time};

/// How long to wait for the owner to appear in the membership.
const OWNER_PATIENCE: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A request whose response was lost is retried once.
const MOST_TRIES: u32 = 2;
/// How long to retry an owner that is live but unreachable, since the link may recover.
const LINK_PATIENCE: Duration = Duration::from_secs(30);
const REACH_EVERY: Duration = Duration::from_millis(500);

/// The result of a recovery attempt.
pub(crate) enum RecoveredRun {
    Answered(Outcome),
    /// The activation certainly did not run, and this request will not start it.
    NotRun,
    Unknown,
    /// This node is shutting down. Recovery is retried at the next start.
    Stopped,
}

/// The revision for which a run was sent to a peer.
pub(crate) fn revision_of(started: &Started) -> Option<Revision> {
    let action = match started.request.clone()? {
        Request::Run(message) => v1::RunRequest::decode(message).ok()?.action,
        Request::Reserve(message) => v1::ReserveRequest::decode(message).ok()?.action,
    };
    Some(convert::action(action).ok()?.1)
}

impl Leases {
    pub(crate) async fn recover_run(
        &self,
        accepted: &AcceptedCall,
        started: &Started,
        run_timeout: Duration,
    ) -> RecoveredRun {
        let (owner, epoch) = (NodeId::new(&started.owner), Epoch(started.epoch));
        let client = tokio::select! {
            client = self.owner_at(&owner, epoch, accepted.params.len()) => client,
            () = self.context.lifecycle().stopped() => return RecoveredRun::Stopped,
        };
        let Some(client) = client else { return RecoveredRun::Unknown };
        let longest_us = self.context.driver().look(|core| core.longest_run_us(&owner, run_timeout.as_micros() as u64));
        let longest =
            run_patience(&self.context, Duration::from_micros(longest_us)) + transfer_time(accepted.params.len());
        let asking = async {
            let body = v1::Activation {
                activation_id: accepted.id.0.to_be_bytes().to_vec(),
                attempt: started.attempt,
                body: accepted.params.clone(),
                transaction_id: accepted.transaction_id.clone(),
                traceparent: String::new(),
                max_result_bytes: self.context.limits().json_bytes() as u32,
            };
            let attempt = Attempt { activation: accepted.id, attempt: started.attempt };
            let (mut tries, mut unreached_since) = (0, None);
            while tries < MOST_TRIES {
                let reply = match &started.request {
                    Some(Request::Run(message)) => run(client.clone(), message, body.clone(), longest).await,
                    Some(Request::Reserve(message)) => reserve(client.clone(), message, body.clone(), longest).await,
                    None => return RecoveredRun::Unknown,
                };
                match async { self.whole_end(&owner, attempt, reply?).await }.await {
                    Ok(answered) => return RecoveredRun::Answered(answered.outcome),
                    Err(RemoteEnd::Refused(RunRefusal::WrongEpoch | RunRefusal::StaleRequest)) => {
                        return RecoveredRun::Unknown;
                    }
                    Err(RemoteEnd::Refused(_)) => return RecoveredRun::NotRun,
                    Err(RemoteEnd::NeverSent) => {
                        let unreached = unreached_since.get_or_insert_with(Instant::now).elapsed();
                        if unreached >= LINK_PATIENCE || !self.sees(&owner, epoch) {
                            return RecoveredRun::Unknown;
                        }
                        tokio::time::sleep(REACH_EVERY).await;
                    }
                    Err(_) => (tries, unreached_since) = (tries + 1, None),
                }
            }
            RecoveredRun::Unknown
        };
        tokio::select! {
            asked = asking => asked,
            () = self.context.lifecycle().stopped() => RecoveredRun::Stopped,
        }
    }

    fn sees(&self, owner: &NodeId, epoch: Epoch) -> bool {
        self.membership.peers().known(owner.as_str()).is_some_and(|(seen, live_at)| seen == epoch && live_at.is_some())
    }

    /// Waits for the owner at this epoch and returns its client. Returns `None` on a newer epoch or a timeout.
    async fn owner_at(&self, owner: &NodeId, epoch: Epoch, bytes: usize) -> Option<Client> {
        if owner == self.context.id() {
            return self.client_for(owner, bytes).filter(|_| epoch == self.context.epoch());
        }
        let until = Instant::now() + OWNER_PATIENCE;
        loop {
            match self.membership.peers().epoch(owner) {
                Some(seen) if seen == epoch => return self.client_for(owner, bytes),
                Some(seen) if seen > epoch => return None,
                _ if Instant::now() >= until => return None,
                _ => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }
}

async fn run(
    client: Client,
    message: &Bytes,
    body: v1::Activation,
    longest: Duration,
) -> Result<v1::RunReply, RemoteEnd> {
    let Ok(message) = v1::RunRequest::decode(message.clone()) else { return Err(RemoteEnd::Unknown) };
    run_client::call(client, v1::RunRequest { run: Some(body), ..message }, longest).await
}

async fn reserve(
    mut client: Client,
    message: &Bytes,
    body: v1::Activation,
    longest: Duration,
) -> Result<v1::RunReply, RemoteEnd> {
    let Ok(message) = v1::ReserveRequest::decode(message.clone()) else { return Err(RemoteEnd::Unknown) };
    let request: RequestId = convert::request_id(message.request.clone()).map_err(|_: Status| RemoteEnd::Unknown)?;
    // Recovery needs only one slot.
    let message = v1::ReserveRequest { run: Some(body), slots: 1, ..message };
    let conversation = async {
        let mut replies = client.reserve(message).await.map_err(|status| lost(&status))?.into_inner();
        while let Ok(Some(reply)) = replies.message().await {
            if let Some(v1::reserve_reply::Reply::Run(reply)) = reply.reply {
                return Ok(reply);
            }
            match reserve_input(&request, reply) {
                // The lease belongs to the previous epoch and will expire.
                Some(Input::ReserveGranted { .. }) => {}
                Some(Input::ReserveDenied { denial: Denial::WrongEpoch, .. }) => {
                    return Err(RemoteEnd::Refused(RunRefusal::WrongEpoch));
                }
                Some(Input::ReserveDenied { denial: Denial::StaleRequest, .. }) => {
                    return Err(RemoteEnd::Refused(RunRefusal::StaleRequest));
                }
                Some(Input::ReserveDenied { .. }) => return Err(RemoteEnd::Refused(RunRefusal::NotStarted)),
                _ => break,
            }
        }
        Err(RemoteEnd::Unknown)
    };
    timeout(longest, conversation).await.unwrap_or(Err(RemoteEnd::Unknown))
}

fn lost(status: &Status) -> RemoteEnd {
    if never_sent(status) { RemoteEnd::NeverSent } else { RemoteEnd::Unknown }
}
