//! A request's hold on its slot: tells the core when the run becomes a stream and when it ends, and obeys the core's cut.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::config::STREAM_REPORTS_US;
use embermesh_core::history::Fact;
use embermesh_core::input::{RemoteEnd, RunEnd, RunFailure};
use embermesh_core::output::{Cut, SendRun};
use embermesh_core::{ActivationId, Input, NodeId, RequestId, RunId, StreamId};
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::pump::Break;
use super::seats::Seat;
use super::{Error, Rest, Sent};
use crate::containers::UpSince;
use crate::containers::traffic::Attachment;
use crate::context::Context;
use crate::driver::StepOutput;
use crate::tenants::Ticket;

/// Dropping it ends the run.
pub(super) struct Slot {
    context: Arc<Context>,
    place: Place,
    is_held: bool,
    /// `None` once the program has answered without an error.
    failure: Option<RunFailure>,
    began: Instant,
    moved: Arc<Notify>,
    /// Of a stream: when the core last heard of it, and the core's cut.
    stream: Option<(Instant, oneshot::Receiver<Cut>)>,
    /// The response is a WebSocket, an event stream or a call of gRPC, which may last for ever.
    is_endless: bool,
    pub(super) runs_command: bool,
    /// With the action's memory in MB.
    ticket: Option<(Arc<Ticket>, u64)>,
    pub(super) seat: Option<Seat>,
    /// Of the connection that the run has opened in this node's container.
    pub(super) attachment: Option<Attachment>,
    pub(super) up_since: UpSince,
}

/// Where the run is, and how it ends if it ends now.
enum Place {
    /// `aborted` is set once the request has been passed to the engine.
    Local {
        container: u64,
        run: RunId,
        end: RunEnd,
        aborted: Option<watch::Receiver<Vec<RunId>>>,
    },
    Leased {
        owner: NodeId,
        request: RequestId,
        activation: ActivationId,
        end: RemoteEnd,
    },
}

impl Slot {
    pub(super) fn local(context: &Arc<Context>, container: u64, run: RunId) -> Self {
        Self::new(context, Place::Local { container, run, end: RunEnd::Answered, aborted: None })
    }

    pub(super) fn leased(context: &Arc<Context>, send: &SendRun) -> Self {
        let (request, activation) = (send.request.clone(), send.attempt.activation);
        Self::new(context, Place::Leased { owner: send.to.clone(), request, activation, end: RemoteEnd::Withdrawn })
    }

    fn new(context: &Arc<Context>, place: Place) -> Self {
        let (context, began) = (context.clone(), Instant::now());
        Self {
            context,
            place,
            is_held: true,
            failure: Some(RunFailure::Abandoned),
            began,
            moved: Arc::default(),
            stream: None,
            is_endless: false,
            runs_command: false,
            ticket: None,
            seat: None,
            attachment: None,
            up_since: UpSince::default(),
        }
    }

    pub(super) fn age(&self) -> Duration {
        self.began.elapsed()
    }

    /// To be notified whenever bytes pass, in either direction.
    pub(super) fn moved(&self) -> Arc<Notify> {
        self.moved.clone()
    }

    pub(super) fn charged_to(mut self, ticket: Option<Arc<Ticket>>, memory_mb: u64) -> Self {
        self.ticket = ticket.map(|ticket| (ticket, memory_mb));
        self
    }

    /// The request goes to its container, in which users may cancel runs.
    pub(super) fn enter(&mut self, cancelled: watch::Receiver<Vec<RunId>>) {
        if let Place::Local { container, run, aborted, .. } = &mut self.place {
            self.context.record_history(Fact::Entered { container: *container, run: *run });
            *aborted = Some(cancelled);
        }
    }

    /// Notes what is known by now of a run at a peer.
    pub(super) fn note(&mut self, known: RemoteEnd) {
        if let Place::Leased { end, .. } = &mut self.place {
            *end = known;
        }
    }

    /// The input that tells the core that the request did not run.
    pub(super) fn give_back(mut self) -> Input {
        if let Place::Local { end, .. } = &mut self.place {
            *end = RunEnd::NeverStarted;
        }
        self.ticket = None;
        self.release()
    }

    pub(super) fn blame_caller(&mut self) {
        self.failure = Some(RunFailure::Abandoned);
    }

    /// Waits for the response's head. `expiry` begins its `timeout`, and again at each piece of the request.
    pub(super) async fn until_head<F: Future<Output = ()>>(
        &mut self,
        timeout: Duration,
        expiry: impl Fn(Duration) -> F,
        head: impl Future<Output = Sent>,
    ) -> Sent {
        let mut head = pin!(head);
        let mut deadline = pin!(expiry(timeout));
        let moved = self.moved();
        let sent = loop {
            tokio::select! {
                biased;
                sent = &mut head => break sent,
                why = self.cut() => return Err(Error::Failed(why)),
                () = moved.notified() => {
                    deadline.set(expiry(timeout));
                    if self.age() >= self.context.config().protocol.ttl {
                        self.report_stream();
                    }
                }
                () = &mut deadline => break Err(Error::Timeout { after: timeout, stalled: Duration::ZERO }),
            }
        };
        self.failure = match &sent {
            Ok(Some(response)) if response.status().is_server_error() => Some(RunFailure::Error),
            Ok(Some(response)) if response.status() == StatusCode::TOO_MANY_REQUESTS => Some(RunFailure::Throttled),
            Ok(Some(_)) => None,
            Ok(None) | Err(_) => Some(RunFailure::NoAnswer),
        };
        if let Ok(Some(response)) = &sent {
            self.is_endless = opens_stream(response) || has_type(response, "application/grpc");
            if opens_stream(response) {
                self.report_stream();
            }
        }
        sent
    }

    /// Holds the slot until the rest of the exchange is over, or drops that rest at a cut. Returns why it broke off.
    pub(super) async fn until_end(mut self, rest: impl Future<Output = Result<(), Break>>) -> Option<Break> {
        let (mut rest, moved) = (Box::pin(rest), self.moved());
        let lasts_at = self.began + self.context.config().protocol.ttl;
        let ended = loop {
            let is_stream = self.stream.is_some();
            tokio::select! {
                biased;
                why = self.cut() => break Err(Break::Cut(why)),
                () = moved.notified(), if is_stream => self.report_stream(),
                () = sleep_until(lasts_at), if !is_stream => self.report_stream(),
                ended = &mut rest => break ended,
            }
        };
        let why = ended.err()?;
        tracing::debug!(%why, "a service's response broke off");
        match (&self.place, &why) {
            (Place::Leased { owner, .. }, _) => self.context.step(Input::PeerSuspected { peer: owner.clone() }),
            (Place::Local { .. }, Break::Source(_)) if !self.is_endless => self.failure = Some(RunFailure::Error),
            _ => {}
        }
        Some(why)
    }

    fn report_stream(&mut self) {
        let (id, now) = (self.stream_id(), Instant::now());
        match &mut self.stream {
            Some((reported, _)) if now - *reported < Duration::from_micros(STREAM_REPORTS_US) => return,
            Some((reported, _)) => *reported = now,
            None => self.stream = Some((now, self.context.driver().watch_stream(id))),
        }
        self.context.step(match (self.runs_command, self.is_endless) {
            (true, _) => Input::CommandRuns(id),
            (false, true) => Input::Streamed(id),
            (false, false) => Input::Transferred(id),
        });
    }

    /// Returns why the run has to end. It must not be called again after that.
    async fn cut(&mut self) -> String {
        let by_core = async { self.stream.as_mut().map(|(_, cut)| cut)?.await.ok() };
        let by_user = async {
            let Place::Local { run, aborted: Some(aborted), .. } = &mut self.place else { return false };
            aborted.wait_for(|runs| runs.contains(run)).await.is_ok()
        };
        tokio::select! {
            biased;
            Some(why) = by_core => why.to_string(),
            true = by_user => "it was cancelled".to_owned(),
            else => pending().await,
        }
    }

    fn stream_id(&self) -> StreamId {
        match &self.place {
            Place::Local { container, run, .. } => StreamId::Local { container: *container, run: *run },
            Place::Leased { request, .. } => StreamId::Leased { request: request.number },
        }
    }

    fn release(&mut self) -> Input {
        self.is_held = false;
        if self.stream.is_some() {
            self.context.driver().forget_stream(self.stream_id());
        }
        match self.place {
            Place::Local { container, run, end, ref aborted } => {
                if aborted.is_some() {
                    self.context.record_history(Fact::Left { container, run });
                }
                if let Some(failure) = self.failure {
                    self.context.step(Input::RunFailed { container, run, failure });
                }
                Input::RunFinished { container, run, end }
            }
            Place::Leased { ref request, end, .. } => Input::RunAnswered { request: request.clone(), end },
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some((ticket, memory_mb)) = &self.ticket {
            ticket.charge(*memory_mb, self.age());
        }
        if !self.is_held {
            return;
        }
        let (input, driver) = (self.release(), self.context.driver());
        match self.place {
            Place::Local { .. } | Place::Leased { end: RemoteEnd::Answered { .. } | RemoteEnd::Withdrawn, .. } => {
                driver.step(input);
            }
            // Once cancelled, the activation is not queued again.
            Place::Leased { activation, .. } => {
                driver.cancel(activation);
                // The core would send it again if its action has become a function.
                if let StepOutput::Now(assignment) = driver.step_for(input, activation) {
                    driver.withdraw(assignment);
                }
            }
        }
    }
}

pub(super) fn opens_stream(response: &Response<Rest>) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS || has_type(response, "text/event-stream")
}

fn has_type(response: &Response<Rest>, wanted: &str) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(wanted.as_bytes()))
}
