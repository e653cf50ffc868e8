//! gRPC between peers. This file sends requests, `server` handles them, and `convert` maps wire messages to the core's
//! types. Runs on held leases have a faster way, in the `run_*` modules. Every request has a deadline. The core decides
//! how to handle a lost response.

pub(crate) mod channel;
pub(crate) mod cluster;
pub(crate) mod convert;
pub(crate) mod peer_authorization;
pub(crate) mod recover_run;
pub(crate) mod run_client;
mod run_frame;
mod run_server;
pub(crate) mod runs_for_peers;
pub(crate) mod server;

use std::time::Duration;

use embermesh_core::input::RemoteEnd;
use embermesh_core::message::{Notice, Recall, Release};
use embermesh_core::output::{Denial, IntentNotice, RunRefusal, SendReserve, SendRun};
use embermesh_core::{ContainerId, Input, NodeId, RequestId};
use embermesh_proto::v1;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::node::Node;
use crate::outcome::Outcome;
use crate::peers::{Client, never_sent};

/// The timeout for requests that neither run an action nor wait for a slot.
const SHORT: Duration = Duration::from_secs(2);
/// How long the origin keeps waiting after the action's timeout has passed on the owner's clock.
const RUN_GRACE: Duration = Duration::from_secs(2);
/// The timeout for intent and veto messages, which are useless when late.
const PROMPT: Duration = Duration::from_secs(1);

/// A run's result from a peer.
#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) outcome: Outcome,
    /// The lease's ttl counted from the send, 0 if it was not renewed.
    pub(crate) renewed_us: u64,
}

impl Node {
    /// How long to wait for a remote run with this timeout. Allows for the worst drift between the two clocks.
    fn run_patience(&self, longest: Duration) -> Duration {
        longest.mul_f64(1.0 + 2.1 * self.config().protocol.clock_rate_bound) + RUN_GRACE
    }

    /// Runs on a held lease.
    pub(crate) async fn call_run(
        &self,
        send: &SendRun,
        run: impl Fn() -> v1::Activation,
    ) -> Result<Answered, RemoteEnd> {
        let owner = self.peers().run_client(&send.to).ok_or(RemoteEnd::NeverSent)?;
        let longest = self.run_patience(Duration::from_micros(send.timeout_us));
        let end = run_end(owner.run(send, run, longest).await?);
        if matches!(end, Err(RemoteEnd::Refused(RunRefusal::StaleRevision))) {
            self.spawn_exchange(send.to.clone());
        }
        end
    }

    /// Sends a Reserve that carries an activation, and passes the grant to the core as soon as it arrives. Returns the
    /// run's result, or the core input that describes the failure.
    pub(crate) async fn call_reserve_and_run(
        &self,
        send: &SendReserve,
        run: v1::Activation,
    ) -> Result<Answered, Input> {
        let request = send.request.clone();
        let Some(mut client) = self.peers().client(&send.to) else {
            return Err(Input::ReserveFailed { request, never_sent: true });
        };
        let longest = self.run_patience(Duration::from_micros(send.timeout_us));
        let message = convert::reserve_message(send, Some(run));
        let mut granted = false;
        let stale = |input: &Input| matches!(input, Input::ReserveDenied { denial: Denial::StaleRevision, .. });
        let conversation = async {
            let mut replies = match client.reserve(Request::new(message)).await {
                Ok(replies) => replies.into_inner(),
                Err(status) => {
                    return Err(Input::ReserveFailed { request: request.clone(), never_sent: never_sent(&status) });
                }
            };
            loop {
                match replies.message().await {
                    Ok(Some(v1::ReserveReply { reply: Some(v1::reserve_reply::Reply::Run(reply)) })) if granted => {
                        return run_end(reply).map_err(|end| Input::RunAnswered { request: request.clone(), end });
                    }
                    Ok(Some(reply)) => match reserve_input(&request, reply) {
                        Some(grant @ Input::ReserveGranted { .. }) => {
                            granted = true;
                            self.step(grant);
                        }
                        Some(denied) => {
                            if stale(&denied) {
                                self.spawn_exchange(send.to.clone());
                            }
                            return Err(denied);
                        }
                        None => return Err(Input::ReserveFailed { request: request.clone(), never_sent: false }),
                    },
                    Ok(None) | Err(_) => {
                        return Err(Input::ReserveFailed { request: request.clone(), never_sent: false });
                    }
                }
            }
        };
        match timeout(longest, conversation).await {
            Ok(end) => end,
            Err(_) => Err(Input::ReserveFailed { request, never_sent: false }),
        }
    }

    /// Sends a Reserve without an activation in the background, and passes the response to the core.
    pub(crate) fn spawn_reserve(&self, send: SendReserve) {
        let node = self.clone();
        tokio::spawn(async move {
            let request = send.request.clone();
            let input = node.call_reserve(&send).await;
            if matches!(input, Ok(Input::ReserveDenied { denial: Denial::StaleRevision, .. })) {
                // The peer has a newer revision. Fetch it, so that the action can be resolved again.
                node.spawn_exchange(send.to.clone());
            }
            node.step(input.unwrap_or_else(|never_sent| Input::ReserveFailed { request, never_sent }));
        });
    }

    async fn call_reserve(&self, send: &SendReserve) -> Result<Input, bool> {
        let mut client = self.peers().client(&send.to).ok_or(true)?;
        let message = convert::reserve_message(send, None);
        let answer = async {
            let mut replies = client.reserve(Request::new(message)).await.map_err(|s| never_sent(&s))?.into_inner();
            let first = replies.message().await.map_err(|_| false)?.ok_or(false)?;
            reserve_input(&send.request, first).ok_or(false)
        };
        timeout(Duration::from_micros(send.timeout_us), answer).await.unwrap_or(Err(false))
    }

    pub(crate) fn spawn_release(&self, to: NodeId, release: &Release) {
        let message = convert::release_message(release);
        self.spawn_call(to, SHORT, "release", |mut c| async move { c.release(message).await.map(drop) });
    }

    pub(crate) fn spawn_recall(&self, to: NodeId, recall: &Recall) {
        let message = convert::recall_message(recall);
        self.spawn_call(to, SHORT, "recall", |mut c| async move { c.recall(message).await.map(drop) });
    }

    pub(crate) fn spawn_intent(&self, to: NodeId, notice: &IntentNotice) {
        let message = convert::intent_message(notice);
        self.spawn_call(to, PROMPT, "intent", |mut c| async move { c.intent(message).await.map(drop) });
    }

    pub(crate) fn spawn_veto(&self, to: NodeId, container: ContainerId, round: u32, hold_us: u64) {
        let message = v1::VetoRequest {
            from: self.id().to_string(),
            container: Some(convert::container_message(&container)),
            round,
            hold_us,
        };
        self.spawn_call(to, PROMPT, "veto", |mut c| async move { c.veto(message).await.map(drop) });
    }

    pub(crate) fn spawn_notice(&self, to: NodeId, notice: &Notice) {
        let (message, hash) = (convert::notice_message(notice), notice.hash);
        let node = self.clone();
        self.spawn_call(to, SHORT, "notice", move |mut c| async move {
            let reply = c.notice(message).await?.into_inner();
            node.step(Input::NoticeAnswered { hash, advice: convert::advice(&reply) });
            Ok(())
        });
    }

    /// Fetches the log lines of an activation that ran at a peer. Returns `None` if the request fails.
    pub(crate) async fn call_logs(&self, peer: &NodeId, activation: &str) -> Option<Vec<String>> {
        let mut client = self.peers().client(peer)?;
        let id = u128::from_str_radix(activation, 16).unwrap_or_default();
        let message = v1::LogsRequest { activation_id: id.to_be_bytes().to_vec() };
        match timeout(SHORT * 2, client.logs(message)).await {
            Ok(Ok(reply)) => Some(reply.into_inner().lines),
            _ => None,
        }
    }

    /// Fetches a peer's containers or status as JSON. Returns `None` on an error or a timeout.
    pub(crate) async fn call_inspect(&self, mut client: Client, what: &str) -> Option<Vec<u8>> {
        let message = v1::InspectRequest { what: what.to_owned() };
        match timeout(SHORT, client.inspect(message)).await {
            Ok(Ok(reply)) => Some(reply.into_inner().json),
            _ => None,
        }
    }

    /// Sends a best-effort message in the background. The protocol tolerates its loss.
    fn spawn_call<F>(
        &self,
        to: NodeId,
        longest: Duration,
        what: &'static str,
        call: impl FnOnce(Client) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), Status>> + Send,
    {
        let Some(client) = self.peers().client(&to) else { return };
        tokio::spawn(async move {
            match timeout(longest, call(client)).await {
                Ok(Ok(())) => {}
                Ok(Err(status)) => tracing::debug!(peer = %to, what, %status, "a peer did not take a message"),
                Err(_) => tracing::debug!(peer = %to, what, "a peer did not answer in time"),
            }
        });
    }
}

fn run_end(reply: v1::RunReply) -> Result<Answered, RemoteEnd> {
    match reply.end {
        Some(v1::run_reply::End::Result(result)) => {
            let log_lines = (result.log_lines != u32::MAX).then_some(result.log_lines);
            let took = Duration::from_micros(result.took_us);
            Ok(Answered {
                outcome: Outcome {
                    timed_out: result.timed_out,
                    memory_used_mb: Some(result.memory_used_mb).filter(|mb| *mb > 0),
                    ..Outcome::of_parts(result.status, &result.body, took, log_lines)
                },
                renewed_us: result.renewed_us,
            })
        }
        Some(v1::run_reply::End::Refusal(reason)) => {
            Err(convert::refusal(v1::RunRefusal::try_from(reason).unwrap_or_default()))
        }
        // A newer version sent a kind of outcome that this version does not know.
        None => Err(RemoteEnd::Unknown),
    }
}

fn reserve_input(request: &RequestId, reply: v1::ReserveReply) -> Option<Input> {
    match reply.reply? {
        v1::reserve_reply::Reply::Granted(granted) => {
            Some(Input::ReserveGranted { request: request.clone(), granted: convert::granted(granted).ok()? })
        }
        v1::reserve_reply::Reply::Denied(denied) => {
            Some(Input::ReserveDenied { request: request.clone(), denial: convert::denial(denied.denial()) })
        }
        v1::reserve_reply::Reply::Run(_) => None,
    }
}

/// Converts an outcome to its wire message.
pub(crate) fn result_message(outcome: &Outcome, renewed_us: u64) -> v1::RunReply {
    v1::RunReply {
        end: Some(v1::run_reply::End::Result(v1::RunResult {
            status: outcome.status.code().into(),
            body: outcome.body(),
            took_us: u64::try_from(outcome.took.as_micros()).unwrap_or(u64::MAX),
            renewed_us,
            log_lines: outcome.log_lines_message(),
            timed_out: outcome.timed_out,
            memory_used_mb: outcome.memory_used_mb.unwrap_or(0),
        })),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use embermesh_store::ActivationStatus;
    use v1::reserve_reply::Reply;
    use v1::run_reply::End;

    fn request() -> RequestId {
        RequestId { holder: NodeId::new("n1"), epoch: embermesh_core::Epoch(7), number: 1 }
    }

    fn ended(end: Option<End>) -> Result<Answered, RemoteEnd> {
        run_end(v1::RunReply { end })
    }

    #[test]
    fn an_end_that_this_version_has_no_name_for_is_unknown_and_a_refusal_is_one() {
        assert_eq!(ended(None).unwrap_err(), RemoteEnd::Unknown);
        assert_eq!(ended(Some(End::Refusal(99))).unwrap_err(), RemoteEnd::Refused(RunRefusal::UnknownLease));
        let status = ended(Some(End::Result(v1::RunResult { status: 99, ..Default::default() }))).unwrap();
        assert_eq!(status.outcome.status, ActivationStatus::InternalError, "never told as a success");
    }

    #[test]
    fn a_run_reply_with_nothing_but_its_result_renews_no_lease() {
        let answered = ended(Some(End::Result(v1::RunResult { body: "{}".into(), ..Default::default() }))).unwrap();
        assert_eq!((answered.outcome.status, answered.renewed_us), (ActivationStatus::Success, 0));
    }

    #[test]
    fn an_answer_to_a_reserve_that_can_not_be_read_is_no_answer() {
        let read = |reply| reserve_input(&request(), v1::ReserveReply { reply });
        assert_eq!(read(None), None, "a newer version's way of answering");
        assert_eq!(read(Some(Reply::Granted(v1::Granted { slots: 1, ..Default::default() }))), None, "of what?");
        let denied = Input::ReserveDenied { request: request(), denial: Denial::NoCapacity };
        assert_eq!(read(Some(Reply::Denied(v1::Denied { denial: 99 }))), Some(denied));
    }
}
