//! Messages in flight, and the part of the driver that sends, responds, and executes accepted runs once.
//!
//! A call has one request and its responses, in order. Losing any of them fails the call. Duplicate requests are
//! marked: a connection delivers once, so the caller must not see the response to a duplicate.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use embermesh_core::history::Fact;
use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::{Epoch, Input, NodeId, RequestId, RunId, StreamId};

use super::setting::Goal;
use super::state::{Driver, Op, State};
use crate::effect::{Effect, Execution, call_failure, remote_end};

/// A message on its way to a host; kept in the order of `key`, so that the order of sending makes no difference.
#[derive(Debug, Clone)]
pub(super) struct Envelope {
    pub(super) to: usize,
    pub(super) message: Arc<Message>,
    pub(super) key: u64,
    /// Deadlines that have passed since it was sent.
    pub(super) lag: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Message {
    OneWay(Input),
    /// A Reserve or a Run from another host. A `copy` is a duplicate whose response is discarded.
    Call {
        from: usize,
        request: RequestId,
        input: Input,
        copy: bool,
    },
    Reply {
        request: RequestId,
        for_epoch: Epoch,
        input: Input,
    },
}

/// A running or finished run for a peer. A duplicate request joins it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct PeerRun {
    pub(super) request: RequestId,
    renewed_us: u64,
    /// The caller is waiting for the response.
    waits: bool,
    pub(super) ended: Option<RemoteEnd>,
}

impl State {
    pub(super) fn apply_effect(&mut self, host: usize, effect: Effect) {
        match effect {
            Effect::Send(to, input) => self.send(&to, Message::OneWay(input)),
            Effect::StartAhead(to, message) => {
                let spec = self.specs.iter().find(|spec| spec.action == message.action).cloned();
                self.send(&to, Message::OneWay(Input::StartAheadReceived { message, spec }));
            }
            Effect::Prices { .. } => unreachable!("the model's starts have a fixed price"),
            Effect::Call(call) => {
                let (to, request) = (call.to.clone(), call.id.clone());
                let input = call.received(|action| self.specs.iter().find(|spec| spec.action == *action).cloned());
                self.send(&to, Message::Call { from: host, request, input, copy: false });
            }
            Effect::Respond(request, reply, execution) => self.respond(host, request, reply, execution),
            Effect::Intent { to, gossip, notice } => {
                for peer in 0..self.hosts.len() {
                    if peer != host && (gossip || to.contains(&self.hosts[peer].id)) {
                        self.enqueue(peer, Message::OneWay(Input::IntentReceived { notice: notice.clone() }));
                    }
                }
            }
            Effect::Advert { slot, hash, advert } => {
                self.hosts[host].adverts.insert(slot, (hash, advert));
            }
            Effect::List { page } => self.hosts[host].publish_page(page),
            Effect::Engine { container, call } => self.begin_op(host, container, Op::Call(call)),
            Effect::Cut(stream) => self.cut(host, stream),
            Effect::RunLocal { container, run, .. } => self.begin_run(host, container, run),
        }
    }

    fn begin_op(&mut self, host: usize, container: u64, op: Op) {
        self.hosts[host].driver.ops.insert((container, op), 0);
    }

    fn begin_run(&mut self, host: usize, container: u64, run: RunId) {
        self.begin_op(host, container, Op::Run(run));
        self.record(host, Fact::Entered { container, run });
    }

    /// The head of a response makes its run a stream: at the owner now, and at the origin when it arrives.
    pub(super) fn begin_stream(&mut self, host: usize, container: u64, run: RunId) {
        self.hosts[host].driver.ops.remove(&(container, Op::Run(run)));
        self.begin_op(host, container, Op::Stream(run));
        if let Some(PeerRun { request, waits: true, .. }) = self.hosts[host].driver.runs.get(&run).cloned() {
            let head = Input::Streamed(StreamId::Leased { request: request.number });
            self.reply(request, head);
        }
        self.step(host, Input::Streamed(StreamId::Local { container, run }));
    }

    fn cut(&mut self, host: usize, stream: StreamId) {
        match stream {
            StreamId::Local { container, run } => {
                if self.hosts[host].driver.runs.get(&run).is_some_and(|run| !run.waits) {
                    self.reached(Goal::AbandonedCut);
                }
                self.engine(host, container, Op::Stream(run), RunEnd::Answered);
            }
            StreamId::Leased { request: number } => {
                let request = RequestId { holder: self.hosts[host].id.clone(), epoch: self.hosts[host].epoch, number };
                let run = self.hosts[0].driver.runs.values().find(|run| run.request == request);
                let end = remote_end(RunEnd::Answered, run.map_or(0, |run| run.renewed_us));
                self.break_off(&request);
                self.step(host, Input::RunAnswered { request, end });
            }
        }
    }

    fn send(&mut self, to: &NodeId, message: Message) {
        if let Some(to) = self.hosts.iter().position(|host| host.id == *to) {
            self.enqueue(to, message);
        }
    }

    pub(super) fn enqueue(&mut self, to: usize, message: Message) {
        let mut hasher = DefaultHasher::new();
        (to, &message).hash(&mut hasher);
        let key = hasher.finish();
        let at = self.in_flight.partition_point(|f| (f.key, f.lag) < (key, 0));
        self.in_flight.insert(at, Envelope { to, message: Arc::new(message), key, lag: 0 });
    }

    fn respond(&mut self, host: usize, request: RequestId, reply: Option<Input>, execution: Option<Execution>) {
        let waits = self.hosts[host].driver.parked.remove(&request);
        if waits && let Some(reply) = reply {
            self.reply(request.clone(), reply);
        }
        match execution {
            Some(Execution::Start { container, run, renewed_us }) => {
                self.hosts[host].driver.runs.insert(run, PeerRun { request, renewed_us, waits, ended: None });
                self.begin_run(host, container, run);
            }
            Some(Execution::Join(run)) if waits => self.join(host, run, request),
            _ => {}
        }
    }

    fn join(&mut self, host: usize, run: RunId, request: RequestId) {
        let Some(joined) = self.hosts[host].driver.runs.get_mut(&run) else { return };
        match joined.ended {
            Some(end) => self.reply(request.clone(), Input::RunAnswered { request, end }),
            None => joined.waits = true,
        }
    }

    /// The container has ended a run for a peer; the node knows already.
    pub(super) fn peer_run_ended(&mut self, host: usize, run: RunId, end: RunEnd) {
        let Some(ended) = self.hosts[host].driver.runs.get_mut(&run) else { return };
        let end = remote_end(end, ended.renewed_us);
        ended.ended = Some(end);
        let request = ended.request.clone();
        if std::mem::take(&mut ended.waits) {
            self.reply(request.clone(), Input::RunAnswered { request, end });
        }
    }

    fn reply(&mut self, request: RequestId, input: Input) {
        self.send(&request.holder.clone(), Message::Reply { for_epoch: request.epoch, request, input });
    }

    /// Answers of one call arrive in order: the grant or the head first.
    pub(super) fn may_arrive(&self, envelope: &Envelope) -> bool {
        match &*envelope.message {
            Message::Reply { request, input: Input::RunAnswered { .. }, .. } => !self.in_flight.iter().any(|f| {
                let Message::Reply { request: other, input, .. } = &*f.message else { return false };
                other == request && matches!(input, Input::ReserveGranted { .. } | Input::Streamed(_))
            }),
            _ => true,
        }
    }

    pub(super) fn arrive(&mut self, envelope: Envelope) {
        let Envelope { to, message, .. } = envelope;
        match Arc::unwrap_or_clone(message) {
            Message::OneWay(input) => self.step(to, input),
            Message::Call { request, input, copy, .. } => {
                if self.hosts[to].node.is_none() {
                    if !copy {
                        self.reply(request.clone(), call_failure(request, &input, true));
                    }
                    return;
                }
                if !copy {
                    self.hosts[to].driver.parked.insert(request);
                }
                self.step(to, input);
            }
            Message::Reply { for_epoch, input, .. } => {
                if self.hosts[to].epoch == for_epoch {
                    self.step(to, input);
                }
            }
        }
    }

    /// Loses a message. If it belongs to a call, the call fails. A one-way message is lost silently.
    pub(super) fn lose(&mut self, envelope: Envelope) {
        let (request, input) = match Arc::unwrap_or_clone(envelope.message) {
            Message::Call { request, input, .. } | Message::Reply { request, input, .. } => (request, input),
            Message::OneWay(_) => return,
        };
        self.break_off(&request);
        self.reply(request.clone(), call_failure(request, &input, false));
    }

    /// Discards all outstanding responses to this request.
    fn break_off(&mut self, request: &RequestId) {
        self.in_flight.retain(|f| !matches!(&*f.message, Message::Reply { request: r, .. } if r == request));
        for host in &mut self.hosts {
            host.driver.parked.remove(request);
            for run in host.driver.runs.values_mut().filter(|run| run.request == *request) {
                run.waits = false;
            }
        }
    }

    pub(super) fn crash(&mut self, host: usize) {
        let Some((node, Driver { parked, runs, .. })) = self.hosts[host].crash() else { return };
        if node.inventory().granted_leases().next().is_some() {
            self.reached(Goal::RestartWithLease);
        }
        let waiting = runs.into_values().filter(|run| run.waits).map(|run| run.request);
        // One failure serves both kinds of call: an end without a grant also fails a Reserve.
        for request in parked.into_iter().chain(waiting) {
            let failure = Input::RunAnswered { request: request.clone(), end: RemoteEnd::Unknown };
            self.reply(request, failure);
        }
    }
}
