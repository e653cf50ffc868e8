//! Calls between nodes. Models the part of the driver that sends requests, executes accepted runs once, and responds.
//!
//! A call carries one request and its responses, in order. The request may be lost, delayed or duplicated, and
//! responses may be lost. A call gives the guarantees of a connection. The caller never sees a refusal that only a
//! duplicate got, from another incarnation of the node or after the request was closed. It also receives nothing on an
//! abandoned call.

use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::message::Granted;
use embermesh_core::output::{
    Attempt, Denial, Event as Noted, Output, ReserveAnswer, RunAnswer, RunRefusal, SendReserve, SendRun,
};
use embermesh_core::time::MS;
use embermesh_core::{ActivationId, Epoch, Input, NodeId, RequestId, RunId};

use super::world::{Event, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(u64);

pub(crate) struct Call {
    pub(crate) from: usize,
    from_epoch: Epoch,
    pub(crate) to: usize,
    message: Message,
    /// Copies of the request that reached the intended incarnation.
    reached: u32,
    /// Its connection broke on the way back.
    broken: bool,
    /// The caller has received the final response or the failure.
    done: bool,
    /// When the previous response arrives.
    answered_at: u64,
}

#[derive(Clone)]
enum Message {
    Reserve(SendReserve),
    Run(SendRun),
}

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    Granted(Granted),
    Denied(Denial),
    Run(RemoteEnd),
}

/// A running or finished run for a peer. A duplicate request joins it.
pub(crate) struct PeerRun {
    pub(crate) attempt: Attempt,
    renewed_us: u64,
    calls: Vec<CallId>,
    ended: Option<RemoteEnd>,
}

impl Message {
    fn request(&self) -> &RequestId {
        match self {
            Message::Reserve(m) => &m.request,
            Message::Run(m) => &m.request,
        }
    }

    fn attempt(&self) -> Option<Attempt> {
        match self {
            Message::Reserve(m) => m.run,
            Message::Run(m) => Some(m.attempt),
        }
    }

    fn owner_epoch(&self) -> Epoch {
        match self {
            Message::Reserve(m) => m.owner_epoch,
            Message::Run(m) => m.owner_epoch,
        }
    }
}

impl World {
    pub(crate) fn carry_out(&mut self, host: usize, outputs: Vec<Output>) {
        for output in outputs {
            self.carry_out_one(host, output);
        }
    }

    /// Occasionally the driver fails to record a dispatch and withdraws the activation.
    ///
    /// `sent`: how often the body has been dispatched, including this time.
    fn withdraws(&mut self, id: ActivationId, sent: i32) -> bool {
        let may = self.wanted(id).is_some() && self.unsettled(id) <= sent;
        may && self.chance(20)
    }

    fn ask_again(&mut self, host: usize, activation: ActivationId, attempt: u32) {
        self.note("withdrawn");
        let Some(action) = self.wanted(activation).cloned() else { return };
        let Some(spec) = self.hosts[host].registry.iter().find(|spec| spec.action == action).cloned() else { return };
        self.ask(host, activation, spec, 100, attempt);
    }

    fn carry_out_one(&mut self, host: usize, output: Output) {
        let me = self.hosts[host].id.clone();
        match output {
            Output::RunLocal { activation, run, container, attempt, .. } if self.withdraws(activation, 0) => {
                self.deliver(host, Input::RunFinished { container, run, end: RunEnd::Withdrawn });
                self.ask_again(host, activation, attempt);
            }
            Output::RunLocal { activation, run, container, .. } => {
                self.start_run(host, container, run, Attempt { activation, attempt: u32::MAX });
            }
            Output::SendRun(send) if self.withdraws(send.attempt.activation, 1) => {
                self.deliver(host, Input::RunAnswered { request: send.message.request, end: RemoteEnd::Withdrawn });
                self.ask_again(host, send.message.attempt.activation, send.message.attempt.attempt);
            }
            Output::SendRun(send) => self.call(host, Message::Run(send)),
            Output::SendReserve(send) => self.call(host, Message::Reserve(send)),
            Output::Refuse { .. } => self.note("refused"),
            Output::Indeterminate { .. } => self.note("indeterminate"),
            Output::SendRelease { to, release } => self.send(host, &to, Input::ReleaseReceived(release)),
            Output::SendRecall { to, recall } => {
                self.note("recall");
                self.send(host, &to, Input::RecallReceived(recall));
            }
            Output::SendIntent { to, gossip, notice } => {
                for peer in to {
                    self.send(host, &peer, Input::IntentReceived { notice: notice.clone() });
                }
                for peer in (0..self.hosts.len()).filter(|p| gossip && *p != host) {
                    let delay = self.below(100 * MS);
                    self.after(
                        delay,
                        Event::Input { to: peer, input: Input::IntentReceived { notice: notice.clone() } },
                    );
                }
            }
            Output::SendVeto { to, container, round, hold_us } => {
                self.send(host, &to, Input::VetoReceived { from: me, container, round, hold_us });
            }
            Output::SendNotice { to, notice } => self.send(host, &to, Input::NoticeReceived(notice)),
            Output::AnswerNotice { to, hash, advice } => self.send(host, &to, Input::NoticeAnswered { hash, advice }),
            Output::AnswerReserve { request, answer } => self.answer_reserve(host, &request, answer),
            Output::AnswerRun { request, answer } => self.answer_run(host, &request, answer),
            Output::StartContainer { container, .. } => self.engine_start(host, container),
            Output::PauseContainer { container } => self.engine_pause(host, container),
            Output::ResumeContainer { container } => self.engine_resume(host, container),
            Output::RemoveContainer { container } => self.engine_remove(host, container),
            Output::PublishAdvert { slot, hash, advert } => {
                self.hosts[host].adverts.insert(slot, (hash, advert));
            }
            Output::Event(Noted::HomeAsked { .. }) => self.note("home asked"),
            // The process engine's containers end with their node.
            Output::AdoptContainer { .. } | Output::DiscardFound { .. } => {}
            Output::CameBack { .. } => self.note("came back"),
            Output::IntentAnswer { .. } | Output::Event(_) | Output::History(_) | Output::Drained { .. } => {}
        }
    }

    /// Sends a one-way message, which may be lost, delayed or duplicated.
    fn send(&mut self, from: usize, to: &NodeId, input: Input) {
        let Some(to) = self.host_of(to) else { return };
        for _ in 0..self.copies(from, to) {
            let delay = self.delay();
            self.after(delay, Event::Input { to, input: input.clone() });
        }
    }

    fn copies(&mut self, from: usize, to: usize) -> usize {
        if self.is_cut(from, to) || self.chance(60) { 0 } else { 1 + usize::from(self.chance(40)) }
    }

    fn delay(&mut self) -> u64 {
        let usual = 200 + self.below(2 * MS);
        if self.chance(100) {
            usual + self.below(60 * MS)
        } else if self.chance(30) {
            usual + self.below(900 * MS)
        } else {
            usual
        }
    }

    pub(crate) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cuts.iter().any(|(x, y, until)| *until > self.now && ((*x, *y) == (a, b) || (*x, *y) == (b, a)))
    }

    fn call(&mut self, from: usize, message: Message) {
        let (to, patience) = match &message {
            Message::Reserve(m) => (m.to.clone(), m.timeout_us),
            Message::Run(m) => (m.to.clone(), m.timeout_us),
        };
        let Some(to) = self.host_of(&to) else { return };
        let id = CallId(self.calls.len() as u64);
        let call = Call {
            from,
            from_epoch: self.hosts[from].epoch,
            to,
            message,
            reached: 0,
            broken: false,
            done: false,
            answered_at: 0,
        };
        self.calls.insert(id, call);
        let unreachable = self.hosts[to].node.is_none() || self.is_cut(from, to);
        let refused = if unreachable { self.below(3) > 0 } else { self.chance(10) };
        if refused {
            let delay = self.delay();
            return self.after(delay, Event::Fails { call: id, never_sent: true });
        }
        for _ in 0..self.copies(from, to) {
            let delay = self.delay();
            self.after(delay, Event::Arrives { call: id });
        }
        self.after(patience + 50 * MS, Event::Fails { call: id, never_sent: false });
    }

    /// Fails the calls to a host that went down. Most callers notice soon, and the rest time out.
    pub(crate) fn break_calls_to(&mut self, host: usize) {
        let open: Vec<CallId> =
            self.calls.iter().filter(|(_, c)| c.to == host && c.reached > 0 && !c.done).map(|(id, _)| *id).collect();
        for call in open {
            let soon = self.below(4 * MS);
            if self.below(4) > 0 {
                self.after(soon, Event::Fails { call, never_sent: false });
            }
        }
    }

    pub(crate) fn call_arrives(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let (to, message) = (call.to, call.message.clone());
        if self.hosts[to].node.is_none() {
            return;
        }
        call.reached += u32::from(self.hosts[to].epoch == message.owner_epoch());
        self.hosts[to].parked.entry(message.request().clone()).or_default().push(id);
        let input = match message {
            Message::Reserve(m) => {
                let spec = self.hosts[to].registry.iter().find(|s| s.action == m.action).cloned();
                Input::ReserveReceived { reserve: m.message, spec }
            }
            Message::Run(m) => Input::RunReceived(m.message),
        };
        self.deliver(to, input);
    }

    fn answer_reserve(&mut self, host: usize, request: &RequestId, answer: ReserveAnswer) {
        let calls = self.hosts[host].parked.remove(request).unwrap_or_default();
        match answer {
            ReserveAnswer::Denied(denial) => {
                for call in calls {
                    self.reply(call, Reply::Denied(denial));
                }
            }
            ReserveAnswer::Granted { granted, run, first } => {
                for call in &calls {
                    let reply = Reply::Granted(granted.clone());
                    self.reply(*call, reply);
                }
                let Some(run) = run else { return };
                let attempt = calls.first().and_then(|c| self.calls.get(c)).and_then(|c| c.message.attempt());
                let Some(attempt) = attempt else { return };
                if first {
                    self.carry_out_run(host, granted.container.number, run, attempt, 0, calls);
                } else {
                    self.join_run(host, run, attempt, calls);
                }
            }
        }
    }

    fn answer_run(&mut self, host: usize, request: &RequestId, answer: RunAnswer) {
        let calls = self.hosts[host].parked.remove(request).unwrap_or_default();
        let attempt = calls.first().and_then(|c| self.calls.get(c)).and_then(|c| c.message.attempt());
        let Some(attempt) = attempt else { return };
        match answer {
            RunAnswer::Accepted { run, container, renewed_us } => {
                self.carry_out_run(host, container, run, attempt, renewed_us, calls);
            }
            RunAnswer::Joined { run, .. } => self.join_run(host, run, attempt, calls),
            RunAnswer::Refused(refusal) => {
                for call in calls {
                    self.reply(call, Reply::Run(RemoteEnd::Refused(refusal)));
                }
            }
        }
    }

    fn carry_out_run(
        &mut self,
        host: usize,
        container: u64,
        run: RunId,
        attempt: Attempt,
        renewed_us: u64,
        calls: Vec<CallId>,
    ) {
        let peer_run = PeerRun { attempt, renewed_us, calls, ended: None };
        self.hosts[host].runs_for_peers.insert(run, peer_run);
        self.start_run(host, container, run, attempt);
    }

    fn join_run(&mut self, host: usize, run: RunId, attempt: Attempt, calls: Vec<CallId>) {
        self.note("run joined");
        let Some(joined) = self.hosts[host].runs_for_peers.get_mut(&run) else { return };
        if joined.attempt != attempt {
            // The judge checks this case.
            return;
        }
        if let Some(end) = joined.ended {
            for call in calls {
                self.reply(call, Reply::Run(end));
            }
        } else {
            joined.calls.extend(calls);
        }
    }

    /// Reports the end of a run to the node, then to the waiting callers.
    pub(crate) fn run_ends(&mut self, host: usize, container: u64, run: RunId, end: RunEnd) {
        self.deliver(host, Input::RunFinished { container, run, end });
        let Some(peer_run) = self.hosts[host].runs_for_peers.get_mut(&run) else {
            if end != RunEnd::NeverStarted {
                self.note("answered here");
            }
            return;
        };
        let end = match end {
            RunEnd::NeverStarted => RemoteEnd::Refused(RunRefusal::NotStarted),
            _ => RemoteEnd::Answered { renewed_us: peer_run.renewed_us },
        };
        peer_run.ended = Some(end);
        for call in std::mem::take(&mut peer_run.calls) {
            self.reply(call, Reply::Run(end));
        }
    }

    fn reply(&mut self, id: CallId, reply: Reply) {
        let delay = self.delay();
        let lost = self.chance(80);
        let prompt = self.chance(500);
        let now = self.now;
        let Some(call) = self.calls.get_mut(&id) else { return };
        if call.broken {
            return;
        }
        let (from, to) = (call.from, call.to);
        if lost || self.is_cut(from, to) {
            if let Some(call) = self.calls.get_mut(&id) {
                call.broken = true;
            }
            if prompt {
                self.after(delay, Event::Fails { call: id, never_sent: false });
            }
            return;
        }
        let Some(call) = self.calls.get_mut(&id) else { return };
        let at = call.answered_at.max(now + delay);
        call.answered_at = at;
        self.after(at - now, Event::Reply { call: id, reply });
    }

    pub(crate) fn reply_arrives(&mut self, id: CallId, reply: Reply) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let (from, message) = (call.from, call.message.clone());
        // Drop responses to a call that is over.
        if call.done || self.hosts[from].node.is_none() || self.hosts[from].epoch != call.from_epoch {
            return;
        }
        // A connection delivers once, so the caller must not see a refusal that only a duplicate got.
        let told_a_copy = match reply {
            Reply::Denied(Denial::WrongEpoch) | Reply::Run(RemoteEnd::Refused(RunRefusal::WrongEpoch)) => {
                call.reached > 0
            }
            Reply::Denied(Denial::StaleRequest) | Reply::Run(RemoteEnd::Refused(RunRefusal::StaleRequest)) => {
                call.reached > 1
            }
            _ => false,
        };
        if told_a_copy {
            return;
        }
        call.done |= match reply {
            Reply::Granted(_) => message.attempt().is_none(),
            Reply::Denied(_) | Reply::Run(_) => true,
        };
        let request = message.request().clone();
        match reply {
            Reply::Granted(granted) => {
                self.deliver(from, Input::ReserveGranted { request, granted });
            }
            Reply::Denied(denial) => {
                self.deliver(from, Input::ReserveDenied { request, denial });
            }
            Reply::Run(end) => {
                let Some(attempt) = message.attempt() else { return };
                self.run_answered(from, request, attempt, end);
            }
        }
    }

    pub(crate) fn call_fails(&mut self, id: CallId, never_sent: bool) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        let (from, message) = (call.from, call.message.clone());
        if std::mem::replace(&mut call.done, true)
            || self.hosts[from].node.is_none()
            || self.hosts[from].epoch != call.from_epoch
        {
            return;
        }
        match message {
            Message::Reserve(m) => {
                self.deliver(from, Input::ReserveFailed { request: m.message.request, never_sent });
            }
            Message::Run(m) => {
                let end = if never_sent { RemoteEnd::NeverSent } else { RemoteEnd::Unknown };
                self.run_answered(from, m.message.request, m.message.attempt, end);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::message::Reserve;

    use super::super::plan::Setting;
    use super::*;

    #[test]
    fn a_caller_hears_nothing_of_a_call_that_it_has_given_up() {
        let mut world = World::new(&Setting::calm(1));
        let spec = world.hosts[0].registry[0].clone();
        let message = Reserve {
            request: RequestId { holder: world.hosts[0].id.clone(), epoch: world.hosts[0].epoch, number: 1 },
            owner_epoch: world.hosts[1].epoch,
            open_from: 1,
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            slots: 1,
            wait_us: 0,
            start: false,
            run: None,
        };
        let send = SendReserve { to: world.hosts[1].id.clone(), message, timeout_us: MS };
        world.call(0, Message::Reserve(send));
        let call = *world.calls.keys().next().unwrap();
        let last_step = |world: &World| world.hosts[0].node.as_ref().unwrap().now();
        world.now += MS;
        let before = last_step(&world);
        world.call_fails(call, false);
        let given_up = last_step(&world);
        assert!(given_up > before, "that it failed is told");
        world.now += MS;
        world.reply_arrives(call, Reply::Denied(Denial::StaleRequest));
        assert!(world.violation.is_none());
        assert_eq!(last_step(&world), given_up, "what came of it afterwards is told");
    }
}
