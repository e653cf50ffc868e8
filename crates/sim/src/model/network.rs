//! Messages in flight, and the part of the driver that sends, responds, and executes accepted runs once.
//!
//! A call has one request and its responses, in order. Losing any of them fails the call. Duplicate requests are
//! marked: a connection delivers once, so the caller must not see the response to a duplicate.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use embermesh_core::history::What;
use embermesh_core::input::RemoteEnd;
use embermesh_core::output::{Output, ReserveAnswer, RunAnswer};
use embermesh_core::{Epoch, Input, NodeId, RequestId, RunId};

use super::setting::Seen;
use super::state::{Op, State};

/// A message on its way to a host; kept in the order of `key`, so that the order of sending makes no difference.
#[derive(Debug, Clone)]
pub(super) struct Flying {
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
    pub(super) fn carry_out(&mut self, host: usize, outputs: Vec<Output>) {
        for output in outputs {
            self.carry_out_one(host, output);
        }
    }

    fn carry_out_one(&mut self, host: usize, output: Output) {
        let me = self.hosts[host].id.clone();
        match output {
            Output::RunLocal { run, container, .. } => self.begin_run(host, container, run),
            Output::SendRun(m) => {
                let (to, request) = (m.to.clone(), m.request.clone());
                self.call(host, &to, request, Input::RunReceived(m.message));
            }
            Output::SendReserve(m) => {
                let (to, request) = (m.to.clone(), m.request.clone());
                let spec = self.specs.iter().find(|s| s.action == m.action).cloned();
                self.call(host, &to, request, Input::ReserveReceived { reserve: m.message, spec });
            }
            Output::SendRelease { to, release } => self.send(&to, Input::ReleaseReceived(release)),
            Output::SendRecall { to, recall } => {
                self.send(&to, Input::RecallReceived(recall));
            }
            Output::SendIntent { to, gossip, notice } => {
                let ids: Vec<NodeId> = self.hosts.iter().map(|h| h.id.clone()).collect();
                for id in ids.iter().filter(|id| **id != me && (gossip || to.contains(id))) {
                    self.send(id, Input::IntentReceived { notice: notice.clone() });
                }
            }
            Output::SendVeto { to, container, round, hold_us } => {
                self.send(&to, Input::VetoReceived { from: me, container, round, hold_us });
            }
            Output::SendNotice { to, notice } => self.send(&to, Input::NoticeReceived(notice)),
            Output::AnswerNotice { to, hash, advice } => self.send(&to, Input::NoticeAnswered { hash, advice }),
            Output::AnswerReserve { request, answer } => self.answer_reserve(host, request, answer),
            Output::AnswerRun { request, answer } => self.answer_run(host, request, answer),
            Output::StartContainer { container, .. } => self.engine_has(host, container, Op::Start),
            Output::PauseContainer { container } => self.engine_has(host, container, Op::Pause),
            Output::ResumeContainer { container } => self.engine_has(host, container, Op::Resume),
            Output::RemoveContainer { container } => self.engine_has(host, container, Op::Remove),
            Output::PublishAdvert { slot, hash, advert } => {
                self.hosts[host].shows.insert(slot, (hash, advert));
            }
            // Containers end with their node.
            Output::AdoptContainer { .. }
            | Output::DiscardFound { .. }
            | Output::Refuse { .. }
            | Output::Indeterminate { .. }
            | Output::CameBack { .. }
            | Output::IntentAnswer { .. }
            | Output::Event(_)
            | Output::History(_)
            | Output::Drained { .. } => {}
        }
    }

    fn engine_has(&mut self, host: usize, container: u64, op: Op) {
        self.hosts[host].ops.insert((container, op), 0);
    }

    fn begin_run(&mut self, host: usize, container: u64, run: RunId) {
        self.engine_has(host, container, Op::Run(run));
        self.tell(host, What::Entered { container, run });
    }

    fn send(&mut self, to: &NodeId, input: Input) {
        if let Some(to) = self.host_of(to) {
            self.fly(to, Message::OneWay(input));
        }
    }

    fn call(&mut self, from: usize, to: &NodeId, request: RequestId, input: Input) {
        if let Some(to) = self.host_of(to) {
            self.fly(to, Message::Call { from, request, input, copy: false });
        }
    }

    pub(super) fn fly(&mut self, to: usize, message: Message) {
        let mut hasher = DefaultHasher::new();
        (to, &message).hash(&mut hasher);
        let key = hasher.finish();
        let at = self.flying.partition_point(|f| (f.key, f.lag) < (key, 0));
        self.flying.insert(at, Flying { to, message: Arc::new(message), key, lag: 0 });
    }

    fn answer_reserve(&mut self, host: usize, request: RequestId, answer: ReserveAnswer) {
        let listens = self.hosts[host].parked.remove(&request);
        match answer {
            ReserveAnswer::Denied(denial) => {
                if listens {
                    let input = Input::ReserveDenied { request: request.clone(), denial };
                    self.reply(request, input);
                }
            }
            ReserveAnswer::Granted { granted, run, first } => {
                let number = granted.container.number;
                if listens {
                    let input = Input::ReserveGranted { request: request.clone(), granted };
                    self.reply(request.clone(), input);
                }
                match run {
                    Some(run) if first => self.run_for_peer(host, number, run, request, 0, listens),
                    Some(run) => self.join(host, run, request, listens),
                    None => {}
                }
            }
        }
    }

    fn answer_run(&mut self, host: usize, request: RequestId, answer: RunAnswer) {
        let listens = self.hosts[host].parked.remove(&request);
        match answer {
            RunAnswer::Accepted { run, container, renewed_us } => {
                self.run_for_peer(host, container, run, request, renewed_us, listens);
            }
            RunAnswer::Joined { run } => self.join(host, run, request, listens),
            RunAnswer::Refused(refusal) if listens => {
                let end = RemoteEnd::Refused(refusal);
                self.reply(request.clone(), Input::RunAnswered { request, end });
            }
            RunAnswer::Refused(_) => {}
        }
    }

    fn run_for_peer(
        &mut self,
        host: usize,
        container: u64,
        run: RunId,
        request: RequestId,
        renewed_us: u64,
        waits: bool,
    ) {
        self.hosts[host].runs.insert(run, PeerRun { request, renewed_us, waits, ended: None });
        self.begin_run(host, container, run);
    }

    fn join(&mut self, host: usize, run: RunId, request: RequestId, listens: bool) {
        let Some(joined) = self.hosts[host].runs.get_mut(&run).filter(|_| listens) else { return };
        match joined.ended {
            Some(end) => self.reply(request.clone(), Input::RunAnswered { request, end }),
            None => joined.waits = true,
        }
    }

    /// The container has ended a run for a peer; the node knows already.
    pub(super) fn peer_run_ended(&mut self, host: usize, run: RunId, never_started: bool) {
        let Some(ended) = self.hosts[host].runs.get_mut(&run) else { return };
        let end = if never_started {
            RemoteEnd::Refused(embermesh_core::output::RunRefusal::NotStarted)
        } else {
            RemoteEnd::Answered { renewed_us: ended.renewed_us }
        };
        ended.ended = Some(end);
        let request = ended.request.clone();
        if std::mem::take(&mut ended.waits) {
            self.reply(request.clone(), Input::RunAnswered { request, end });
        }
    }

    fn reply(&mut self, request: RequestId, input: Input) {
        if let Some(to) = self.host_of(&request.holder) {
            let for_epoch = request.epoch;
            self.fly(to, Message::Reply { request, for_epoch, input });
        }
    }

    /// Answers of one call arrive in order: the grant first.
    pub(super) fn may_arrive(&self, flying: &Flying) -> bool {
        match &*flying.message {
            Message::Reply { request, input: Input::RunAnswered { .. }, .. } => !self.flying.iter().any(|f| {
                matches!(&*f.message, Message::Reply { request: r, input: Input::ReserveGranted { .. }, .. } if r == request)
            }),
            _ => true,
        }
    }

    pub(super) fn arrive(&mut self, flying: Flying) {
        let Flying { to, message, .. } = flying;
        match Arc::unwrap_or_clone(message) {
            Message::OneWay(input) => self.step(to, input),
            Message::Call { request, input, copy, .. } => {
                if self.hosts[to].node.is_none() {
                    if !copy {
                        self.fails(&request, &input, true);
                    }
                    return;
                }
                if !copy {
                    self.hosts[to].parked.insert(request);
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
    pub(super) fn lose(&mut self, flying: Flying) {
        let (request, input) = match Arc::unwrap_or_clone(flying.message) {
            Message::Call { request, input, .. } | Message::Reply { request, input, .. } => (request, input),
            Message::OneWay(_) => return,
        };
        self.break_off(&request);
        self.fails(&request, &input, false);
    }

    /// Discards all outstanding responses to this request.
    fn break_off(&mut self, request: &RequestId) {
        self.flying.retain(|f| !matches!(&*f.message, Message::Reply { request: r, .. } if r == request));
        for host in &mut self.hosts {
            host.parked.remove(request);
            for run in host.runs.values_mut().filter(|run| run.request == *request) {
                run.waits = false;
            }
        }
    }

    /// Tells the caller that its call has failed.
    fn fails(&mut self, request: &RequestId, input: &Input, never_sent: bool) {
        let request = request.clone();
        let end = if never_sent { RemoteEnd::NeverSent } else { RemoteEnd::Unknown };
        let failure = match input {
            Input::ReserveReceived { .. } | Input::ReserveGranted { .. } | Input::ReserveDenied { .. } => {
                Input::ReserveFailed { request: request.clone(), never_sent }
            }
            _ => Input::RunAnswered { request: request.clone(), end },
        };
        self.reply(request, failure);
    }

    pub(super) fn crash(&mut self, host: usize) {
        let here = &mut self.hosts[host];
        let Some(node) = here.node.take() else { return };
        here.ops.clear();
        here.shows.clear();
        here.sees.clear();
        let parked = std::mem::take(&mut here.parked);
        let runs = std::mem::take(&mut here.runs);
        if node.granted_leases().next().is_some() {
            self.reached(Seen::RestartWithLease);
        }
        let waiting = runs.into_values().filter(|run| run.waits).map(|run| run.request);
        // One failure serves both kinds of call: an end without a grant also fails a Reserve.
        for request in parked.into_iter().chain(waiting) {
            let failure = Input::RunAnswered { request: request.clone(), end: RemoteEnd::Unknown };
            self.reply(request, failure);
        }
    }

    pub(super) fn host_of(&self, id: &NodeId) -> Option<usize> {
        self.hosts.iter().position(|h| h.id == *id)
    }
}
