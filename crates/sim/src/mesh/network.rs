//! Calls between nodes. Models the part of the driver that sends requests, executes accepted runs once, and responds.
//!
//! A call carries one request and its responses, in order. The request may be lost, delayed or duplicated, and
//! responses may be lost. A call gives the guarantees of a connection. The caller never sees a refusal that only a
//! duplicate got, from another incarnation of the node or after the request was closed. It also receives nothing on an
//! abandoned call.

use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::output::{Attempt, Denial, Output, RunRefusal};
use embermesh_core::time::MS;
use embermesh_core::{ActivationId, Epoch, Input, NodeId, RequestId, RunId};

use super::streams::PeerStream;
use super::world::{Event, World};
use crate::effect::{Effect, Execution, Request, call_failure, remote_end};

/// An index into [`World::calls`].
pub(crate) type CallId = usize;

pub(crate) struct Call {
    pub(crate) from: usize,
    from_epoch: Epoch,
    pub(crate) to: usize,
    pub(crate) request: Request,
    /// Copies of the request that reached the intended incarnation.
    reached: u32,
    /// Its connection broke on the way back.
    broken: bool,
    /// The caller has received the final response or the failure.
    pub(crate) done: bool,
    /// When the previous response arrives.
    answered_at: u64,
    /// Set once the owner has sent the head of a stream.
    pub(crate) stream: Option<PeerStream>,
}

/// A running or finished run for a peer. A duplicate request joins it.
pub(crate) struct PeerRun {
    pub(crate) attempt: Attempt,
    pub(crate) renewed_us: u64,
    pub(crate) calls: Vec<CallId>,
    ended: Option<RemoteEnd>,
}

impl World {
    /// Occasionally the driver fails to record a dispatch and withdraws the activation.
    ///
    /// `sent`: how often the body has been dispatched, including this time.
    fn withdraws(&mut self, id: ActivationId, sent: i32) -> bool {
        let may = self.wanted(id).is_some() && self.unsettled(id) <= sent;
        may && self.chance(20)
    }

    fn resubmit(&mut self, host: usize, activation: ActivationId, attempt: u32) {
        self.note("withdrawn");
        let Some(action) = self.wanted(activation).cloned() else { return };
        let Some(spec) = self.registries[host].iter().find(|spec| spec.action == action).cloned() else { return };
        self.submit(host, activation, spec, 100, attempt);
    }

    pub(crate) fn carry_out(&mut self, host: usize, output: Output) {
        match output {
            Output::RunLocal { activation, run, container, attempt, .. } if self.withdraws(activation, 0) => {
                self.deliver(host, Input::RunFinished { container, run, end: RunEnd::Withdrawn });
                self.resubmit(host, activation, attempt);
            }
            Output::SendRun(send) if self.withdraws(send.attempt.activation, 1) => {
                self.deliver(host, Input::RunAnswered { request: send.message.request, end: RemoteEnd::Withdrawn });
                self.resubmit(host, send.message.attempt.activation, send.message.attempt.attempt);
            }
            output => {
                if let Some(effect) = Effect::of(&self.hosts[host].id, output) {
                    self.apply_effect(host, effect);
                }
            }
        }
    }

    fn apply_effect(&mut self, host: usize, effect: Effect) {
        match effect {
            Effect::Send(to, input) => self.send(host, &to, input),
            Effect::StartAhead(to, message) => {
                self.note(match message.succeeds {
                    Some(_) if message.is_offer => "offered",
                    Some(_) => "successor asked",
                    None => "start asked ahead",
                });
                let spec = self.registries[host].iter().find(|spec| spec.action == message.action).cloned();
                self.send(host, &to, Input::StartAheadReceived { message, spec });
            }
            Effect::Prices { page } => {
                let (peer, quotes) =
                    (self.hosts[host].id.clone(), self.hosts[host].node.as_ref().map(|node| node.prices().page(page)));
                for to in Vec::from_iter(self.hosts.iter().map(|host| host.id.clone()).filter(|id| *id != peer)) {
                    self.send(
                        host,
                        &to,
                        Input::PricesReceived { peer: peer.clone(), quotes: quotes.clone().unwrap_or_default() },
                    );
                }
            }
            Effect::Call(request) => self.call(host, request),
            Effect::Respond(request, reply, execution) => self.respond(host, &request, reply, execution),
            Effect::Intent { to, gossip, notice } => {
                let input = Input::IntentReceived { notice };
                for peer in to {
                    self.send(host, &peer, input.clone());
                }
                for to in (0..self.hosts.len()).filter(|peer| gossip && *peer != host) {
                    let delay = self.random.below(100 * MS);
                    self.after(delay, Event::Input { to, input: input.clone() });
                }
            }
            Effect::Advert { slot, hash, advert } => {
                self.hosts[host].adverts.insert(slot, (hash, advert));
            }
            Effect::List { page } => self.hosts[host].publish_page(page),
            Effect::Engine { container, call } => self.call_engine(host, container, call),
            Effect::Cut(stream) => self.cut_stream(host, stream),
            Effect::RunLocal { container, run, activation } => self.start_run(host, container, run, activation),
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
        let usual = 200 + self.random.below(2 * MS);
        if self.chance(100) {
            usual + self.random.below(60 * MS)
        } else if self.chance(30) {
            usual + self.random.below(900 * MS)
        } else {
            usual
        }
    }

    pub(crate) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cuts.iter().any(|(x, y, until)| *until > self.now && ((*x, *y) == (a, b) || (*x, *y) == (b, a)))
    }

    fn call(&mut self, from: usize, request: Request) {
        let Some(to) = self.host_of(&request.to) else { return };
        let (id, from_epoch, timeout_us) = (self.calls.len(), self.hosts[from].epoch, request.timeout_us);
        self.calls.push(Call {
            from,
            from_epoch,
            to,
            request,
            reached: 0,
            broken: false,
            done: false,
            answered_at: 0,
            stream: None,
        });
        let unreachable = self.hosts[to].node.is_none() || self.is_cut(from, to);
        let refused = if unreachable { self.random.below(3) > 0 } else { self.chance(10) };
        if refused {
            let delay = self.delay();
            return self.after(delay, Event::Fails { call: id, never_sent: true });
        }
        for _ in 0..self.copies(from, to) {
            let delay = self.delay();
            self.after(delay, Event::Arrives { call: id });
        }
        self.after(timeout_us + 50 * MS, Event::Fails { call: id, never_sent: false });
    }

    /// Fails the calls to a host that went down. Most callers notice soon, and the rest time out.
    pub(crate) fn break_calls_to(&mut self, host: usize) {
        let is_open = |call: &Call| call.to == host && call.reached > 0 && !call.done;
        let open: Vec<CallId> = (0..self.calls.len()).filter(|id| is_open(&self.calls[*id])).collect();
        for call in open {
            let soon = self.random.below(4 * MS);
            if self.random.below(4) > 0 {
                self.after(soon, Event::Fails { call, never_sent: false });
            }
        }
    }

    pub(crate) fn call_arrives(&mut self, id: CallId) {
        let call = &mut self.calls[id];
        let (to, request) = (call.to, call.request.clone());
        if self.hosts[to].node.is_none() {
            return;
        }
        call.reached += u32::from(self.hosts[to].epoch == request.owner_epoch);
        self.hosts[to].driver.parked.entry(request.id.clone()).or_default().push(id);
        let input = request.received(|action| self.registries[to].iter().find(|s| s.action == *action).cloned());
        self.deliver(to, input);
    }

    fn respond(&mut self, host: usize, request: &RequestId, reply: Option<Input>, execution: Option<Execution>) {
        let calls = self.hosts[host].driver.parked.remove(request).unwrap_or_default();
        if let Some(reply) = reply {
            calls.iter().for_each(|call| self.reply(*call, reply.clone()));
        }
        let Some(attempt) = calls.first().and_then(|call| self.calls[*call].request.attempt) else { return };
        match execution {
            Some(Execution::Start { container, run, renewed_us }) => {
                self.hosts[host].driver.runs_for_peers.insert(run, PeerRun { attempt, renewed_us, calls, ended: None });
                self.start_run(host, container, run, attempt.activation);
            }
            Some(Execution::Join(run)) => self.join_run(host, run, attempt, calls),
            None => {}
        }
    }

    fn join_run(&mut self, host: usize, run: RunId, attempt: Attempt, calls: Vec<CallId>) {
        self.note("run joined");
        let Some(joined) = self.hosts[host].driver.runs_for_peers.get_mut(&run) else { return };
        if joined.attempt != attempt {
            // The judge checks this case.
            return;
        }
        match joined.ended {
            Some(end) => self.reply_with_end(calls, end),
            None => joined.calls.extend(calls),
        }
    }

    /// Reports the end of a run to the node, then to the waiting callers.
    pub(crate) fn run_ends(&mut self, host: usize, container: u64, run: RunId, end: RunEnd) {
        self.deliver(host, Input::RunFinished { container, run, end });
        let Some(peer_run) = self.hosts[host].driver.runs_for_peers.get_mut(&run) else {
            if end != RunEnd::NeverStarted {
                self.note("answered here");
            }
            return;
        };
        let end = remote_end(end, peer_run.renewed_us);
        peer_run.ended = Some(end);
        let calls = std::mem::take(&mut peer_run.calls);
        self.reply_with_end(calls, end);
    }

    fn reply_with_end(&mut self, calls: Vec<CallId>, end: RemoteEnd) {
        for call in calls {
            self.reply(call, Input::RunAnswered { request: self.calls[call].request.id.clone(), end });
        }
    }

    pub(crate) fn reply(&mut self, id: CallId, reply: Input) {
        let delay = self.delay();
        let lost = self.chance(80) || self.is_cut(self.calls[id].from, self.calls[id].to);
        let fails_promptly = self.chance(500);
        let call = &mut self.calls[id];
        if call.broken {
            return;
        }
        call.broken = lost;
        if !lost {
            call.answered_at = call.answered_at.max(self.now + delay);
            let delay = call.answered_at - self.now;
            self.after(delay, Event::Reply { call: id, reply });
        } else if fails_promptly {
            self.after(delay, Event::Fails { call: id, never_sent: false });
        }
    }

    /// Whether the incarnation that made the call still waits for it.
    pub(crate) fn is_awaited(&self, call: &Call) -> bool {
        !call.done && self.hosts[call.from].node.is_some() && self.hosts[call.from].epoch == call.from_epoch
    }

    pub(crate) fn reply_arrives(&mut self, id: CallId, reply: Input) {
        let call = &self.calls[id];
        // A connection delivers once, so the caller must not see a refusal that only a duplicate got.
        let refuses_duplicate = match reply {
            Input::ReserveDenied { denial: Denial::WrongEpoch, .. }
            | Input::RunAnswered { end: RemoteEnd::Refused(RunRefusal::WrongEpoch), .. } => call.reached > 0,
            Input::ReserveDenied { denial: Denial::StaleRequest, .. }
            | Input::RunAnswered { end: RemoteEnd::Refused(RunRefusal::StaleRequest), .. } => call.reached > 1,
            _ => false,
        };
        if refuses_duplicate || !self.is_awaited(call) {
            return;
        }
        if matches!(reply, Input::Streamed(_)) {
            return self.stream_arrives(id, reply);
        }
        let (from, attempt) = (call.from, call.request.attempt);
        self.calls[id].done = attempt.is_none() || !matches!(reply, Input::ReserveGranted { .. });
        let is_open = |world: &Self| {
            world.hosts[from].node.as_ref().zip(attempt).is_some_and(|(node, a)| node.knows_activation(a.activation))
        };
        let answers = is_open(self) && matches!(reply, Input::RunAnswered { end: RemoteEnd::Answered { .. }, .. });
        self.deliver(from, reply);
        if answers && !is_open(self) {
            self.note("answered by a peer");
        }
    }

    pub(crate) fn call_fails(&mut self, id: CallId, never_sent: bool) {
        match &self.calls[id] {
            // No timeout applies after the head. If the owner has gone, the origin's core has to cut the stream.
            Call { stream: Some(PeerStream { has_head: true, .. }), broken: false, .. } => return,
            Call { stream: Some(_), .. } => return self.hang_up(id),
            _ => {}
        }
        let awaited = self.is_awaited(&self.calls[id]);
        self.calls[id].done = true;
        if awaited {
            let Call { from, request, .. } = &self.calls[id];
            self.deliver(*from, call_failure(request.id.clone(), &request.input, never_sent));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::message::Reserve;
    use embermesh_core::output::SendReserve;

    use super::super::plan::Setting;
    use super::*;

    #[test]
    fn a_caller_hears_nothing_of_a_call_that_it_has_given_up() {
        let mut world = World::new(&Setting::calm(1));
        let spec = world.registries[0][0].clone();
        let message = Reserve {
            container: None,
            waited_us: 0,
            request: RequestId { holder: world.hosts[0].id.clone(), epoch: world.hosts[0].epoch, number: 1 },
            owner_epoch: world.hosts[1].epoch,
            open_from: 1,
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            slots: 1,
            wait_us: 0,
            start: false,
            demand: 1,
            run: None,
        };
        let request = message.request.clone();
        let send = SendReserve { to: world.hosts[1].id.clone(), message, timeout_us: MS };
        world.carry_out(0, Output::SendReserve(send));
        let call = world.calls.len() - 1;
        let last_step = |world: &World| world.hosts[0].node.as_ref().unwrap().now();
        world.now += MS;
        let before = last_step(&world);
        world.call_fails(call, false);
        let given_up = last_step(&world);
        assert!(given_up > before, "the failure did not reach the node");
        world.now += MS;
        world.reply_arrives(call, Input::ReserveDenied { request, denial: Denial::StaleRequest });
        assert!(world.violation.is_none());
        assert_eq!(last_step(&world), given_up, "the late response reached the node");
    }
}
