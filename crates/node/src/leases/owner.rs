//! The owner's side of a lease. A run that the core accepts is executed to completion, even if the peer disconnects.

use std::sync::Arc;

use embermesh_core::message::{Reserve, Run};
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::{Attempt, Output, ReserveAnswer, RunAnswer, RunRefusal};
use embermesh_core::{ActivationId, Input, RunId};
use embermesh_host::blocking::LARGE_BYTES;
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::time::Instant;
use tonic::Status;

use super::Leases;
use crate::containers::Job;
use crate::containers::logbook::ContainerLog;
use crate::containers::outcome::{Outcome, ResultLimit};
use crate::context::activation_id::hex;
use crate::context::transaction;
use crate::driver::StepOutput;
use crate::peers::convert;

pub(crate) type ReserveReplies = BoxStream<'static, Result<v1::ReserveReply, Status>>;

impl Leases {
    /// Handles one copy of a Reserve.
    pub(crate) async fn answer_reserve(
        self: Arc<Self>,
        reserve: Reserve,
        body: Option<v1::Activation>,
    ) -> Result<ReserveReplies, Status> {
        let (id, run) = (reserve.request.clone(), reserve.run);
        let entry = self.actions.known_at_least(&reserve.action, &reserve.revision, &id.holder).await;
        let spec = entry.as_ref().map(|e| self.actions.catalog().spec(e));
        let input = Input::ReserveReceived { reserve, spec };
        // A grant starts its run even if the holder has disconnected, because the holder may retry.
        let answered = Detached::new(async move {
            let answer = match self.context.driver().step_reserve(input, &id) {
                StepOutput::Now(answer) => answer,
                StepOutput::Later(later) => {
                    later.await.map_err(|_| Status::unavailable("this node is shutting down"))?
                }
            };
            Ok::<_, Status>(self.reserve_replies(answer, run, body))
        });
        answered.await
    }

    /// Handles one copy of a Run, to the end of the run.
    pub(crate) async fn answer_run(
        self: Arc<Self>,
        run: Run,
        activation: v1::Activation,
    ) -> Result<v1::RunReply, Status> {
        let attempt = run.attempt;
        let pick = |output: &Output| match output {
            Output::AnswerRun { answer, .. } => Some(answer.clone()),
            _ => None,
        };
        match self.context.driver().step_and_pick(Input::RunReceived(run), pick) {
            Some(RunAnswer::Accepted { run, container, renewed_us }) => {
                self.run_for_peer(run, container, attempt, activation, renewed_us).await
            }
            Some(RunAnswer::Joined { run, .. }) => Box::pin(self.runs_for_peers.join(run)).await,
            Some(RunAnswer::Refused(refusal)) => Ok(convert::refusal_message(refusal)),
            None => Err(not_answered("request")),
        }
    }

    /// The response stream of a Reserve: the denial or grant, then the outcome of the attached run, if any.
    fn reserve_replies(
        self: &Arc<Self>,
        answer: ReserveAnswer,
        attempt: Option<Attempt>,
        body: Option<v1::Activation>,
    ) -> ReserveReplies {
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
        let leases = self.clone();
        let is_first = is_first || on(Mutation::JoinedRunsAgain);
        // The accepted run must finish even if the response stream is dropped.
        let end = Detached::new(async move {
            if is_first {
                leases.run_for_peer(run, number, attempt, body, 0).await
            } else {
                leases.runs_for_peers.join(run).await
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
        let running = self.runs_for_peers.begin(run, transaction::holds_up(&body.transaction_id));
        self.context.metrics().served_for_peers.add();
        let local = self.containers.get(container);
        let (activation, params, transaction_id) = (&hex(attempt.activation), &body.body, &body.transaction_id);
        let (began, started_ms) = (Instant::now(), self.context.wall_ms());
        let result_limit = ResultLimit::own(self.context.limits()).for_peer(body.max_result_bytes);
        let job = Job {
            container,
            run,
            activation,
            params,
            transaction_id,
            traceparent: &body.traceparent,
            result_limit,
            began,
            started_ms,
        };
        let (mut outcome, run_end) = self.containers.run_in(local.as_deref(), &job).await;
        if outcome.as_ref().is_some_and(|outcome| outcome.is_interrupted) {
            if !local.is_some_and(|local| local.is_handed_over()) {
                self.context.step(Input::RunFinished { container, run, end: run_end });
            }
            // The holder takes this for an unknown outcome, as if this node had crashed.
            let reply = v1::RunReply { end: None };
            running.end(&reply, 0);
            return Ok(reply);
        }
        if let (Some(outcome), Some(local)) = (&mut outcome, local) {
            self.leave_lines(activation, &local.log, outcome);
        }
        let mut result = outcome.map(|outcome| result_message(outcome, renewed_us));
        // Before the run ends in the core, since that may let the node stop.
        if let Some(large) = result.as_mut().filter(|r| r.body.len() >= LARGE_BYTES) {
            large.large_body_bytes = large.body.len() as u32;
            self.large_results.keep(attempt, std::mem::take(&mut large.body));
        }
        self.context.step(Input::RunFinished { container, run, end: run_end });
        let Some(result) = result else {
            let reply = convert::refusal_message(RunRefusal::NotStarted);
            running.end(&reply, 0);
            return Ok(reply);
        };
        let (bytes, reply) = (result.body.len(), v1::RunReply { end: Some(v1::run_reply::End::Result(result)) });
        running.end(&reply, bytes);
        Ok(reply)
    }

    /// Whether a container of this node runs the tick for a peer, or a retry or a step of it.
    pub(crate) fn runs_tick(&self, tick: ActivationId) -> bool {
        self.runs_for_peers.has_run_of(&hex(tick))
    }

    pub(crate) fn answer_fetch(&self, request: &v1::FetchResultRequest) -> Result<v1::FetchResultReply, Status> {
        let attempt = Attempt { activation: convert::activation_id(&request.activation_id)?, attempt: request.attempt };
        Ok(v1::FetchResultReply { body: self.large_results.fetch(attempt)? })
    }

    /// Keeps a run's log lines until the origin fetches them. The origin skips the fetch if the outcome reports zero
    /// lines.
    fn leave_lines(&self, activation: &str, log: &Arc<ContainerLog>, outcome: &mut Outcome) {
        if !log.was_silent(activation, outcome.log_lines) {
            self.containers.logbook().leave(activation, log, outcome.log_lines);
            outcome.log_lines.take_if(|own| *own == 0);
        }
    }
}

/// Reports a fault of this node. Avoids `Internal`, which tonic uses for a caller's undecodable message.
pub(crate) fn not_answered(what: &str) -> Status {
    Status::unknown(format!("the {what} was not answered"))
}

fn reply(reply: v1::reserve_reply::Reply) -> v1::ReserveReply {
    v1::ReserveReply { reply: Some(reply) }
}

/// Converts an outcome to its wire message.
fn result_message(mut outcome: Outcome, renewed_us: u64) -> v1::RunResult {
    v1::RunResult {
        status: outcome.status.code().into(),
        body: outcome.take_body(),
        large_body_bytes: 0,
        took_us: u64::try_from(outcome.took.as_micros()).unwrap_or(u64::MAX),
        renewed_us,
        log_lines: outcome.log_lines_message(),
        timed_out: outcome.timed_out,
        start: outcome.start.map(|start| *start),
        woken: outcome.has_woken,
        memory_used_mb: outcome.memory_used_mb.unwrap_or(0),
    }
}
