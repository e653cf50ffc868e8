//! The transitions of the model: which moves are enabled, and their effects.

use std::sync::Arc;

use embermesh_core::history::Fact;
use embermesh_core::input::RunEnd;
use embermesh_core::output::IntentKind;
use embermesh_core::{ActivationId, Epoch, Input, RunId};

use super::network::Message;
use super::state::{Growth, Op, State};
use crate::effect::{EngineCall, LARGE_MB};

const DRAIN_US: u64 = 6_000;
/// A container that grows is first reported with this much. It reaches its limit in a second step.
const GROWN_MB: u64 = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    /// Time advances to the next deadline of any node, which fires.
    Advance,
    /// Like `Advance`, but this node misses the deadline.
    Stall {
        host: usize,
    },
    Arrive {
        nth: usize,
    },
    Lose {
        nth: usize,
    },
    Repeat {
        nth: usize,
    },
    /// A call of the engine ends.
    Engine {
        host: usize,
        nth: usize,
    },
    /// A run ends without a response.
    RunFails {
        host: usize,
        nth: usize,
        end: RunEnd,
    },
    /// A run begins to take all the memory that its container may have.
    Grow {
        host: usize,
        container: u64,
    },
    /// A run becomes a stream.
    Stream {
        host: usize,
        container: u64,
        run: RunId,
    },
    /// Gossip delivers the state of `from` to `to`.
    Pull {
        to: usize,
        from: usize,
    },
    /// Gossip delivers the state of the previous incarnation of `from` to `to`.
    StalePull {
        to: usize,
        from: usize,
    },
    Invoke {
        host: usize,
        action: usize,
    },
    Intent {
        container: u64,
        kind: IntentKind,
    },
    /// All nodes learn of a new revision.
    Update,
    Drain {
        host: usize,
    },
    Crash {
        host: usize,
    },
    Up {
        host: usize,
    },
}

impl State {
    pub(super) fn moves(&self, moves: &mut Vec<Move>) {
        if self.is_violated() {
            return;
        }
        let hosts = 0..self.hosts.len();
        for (nth, envelope) in self.in_flight.iter().enumerate() {
            // Try only one of several identical messages.
            if nth > 0 && (self.in_flight[nth - 1].key, self.in_flight[nth - 1].lag) == (envelope.key, envelope.lag) {
                continue;
            }
            if self.may_arrive(envelope) {
                moves.push(Move::Arrive { nth });
            }
            let failure = matches!(
                &*envelope.message,
                Message::Reply { input: Input::ReserveFailed { .. }, .. }
                    | Message::Reply {
                        input: Input::RunAnswered { end: embermesh_core::input::RemoteEnd::Unknown, .. },
                        ..
                    }
            );
            if self.faults.lose > 0 && !failure {
                moves.push(Move::Lose { nth });
            }
            let repeats = matches!(*envelope.message, Message::OneWay(_) | Message::Call { copy: false, .. });
            if self.faults.repeat > 0 && repeats {
                moves.push(Move::Repeat { nth });
            }
        }
        for host in hosts.clone() {
            let here = &self.hosts[host];
            for (nth, &(container, op)) in here.driver.ops.keys().enumerate() {
                match (op, here.driver.grown.get(&container)) {
                    (Op::Run(_), Some(Growth::Stalled)) => continue,
                    (Op::Run(_), None) if here.config.charges_use => moves.push(Move::Grow { host, container }),
                    _ => {}
                }
                moves.push(Move::Engine { host, nth });
                if let Op::Run(run) = op
                    && self.specs[0].is_service()
                {
                    moves.push(Move::Stream { host, container, run });
                }
                if matches!(op, Op::Run(_)) && self.faults.run > 0 {
                    for end in [RunEnd::Lost, RunEnd::NeverStarted] {
                        moves.push(Move::RunFails { host, nth, end });
                    }
                }
            }
            if self.invokes[host] > 0 && here.node.is_some() && !self.is_mirrored(host) {
                moves.extend((0..self.specs.len()).map(|action| Move::Invoke { host, action }));
            }
            if here.node.is_none() {
                moves.push(Move::Up { host });
            } else if self.faults.crash > 0 {
                moves.push(Move::Crash { host });
            }
        }
        if self.slow_gossip || !hosts.clone().any(|host| self.wake_at(host).is_some()) {
            moves.extend(self.pulls().map(|(to, from)| Move::Pull { to, from }));
        }
        if self.faults.retire > 0 {
            moves.extend(hosts.clone().map(|host| Move::Drain { host }).chain([Move::Update]));
        }
        if self.faults.stale > 0 {
            let newer = |from: &usize| self.hosts[*from].epoch > Epoch(2);
            for from in hosts.clone().filter(newer) {
                moves.extend(hosts.clone().filter(|to| *to != from).map(|to| Move::StalePull { to, from }));
            }
        }
        if self.faults.operator > 0
            && let Some(node) = &self.hosts[0].node
        {
            for view in node.containers().filter(|c| c.container.intent.is_none()) {
                let container = view.id.number;
                moves.extend([IntentKind::Pause, IntentKind::Remove].map(|kind| Move::Intent { container, kind }));
            }
        }
        if self.may_wait() && hosts.clone().any(|host| self.wake_at(host).is_some()) {
            moves.push(Move::Advance);
            if self.faults.stall > 0 {
                let due = self.next_moment();
                moves.extend(hosts.filter(|h| self.wake_at(*h) == due).map(|host| Move::Stall { host }));
            }
        }
    }

    pub(super) fn make(&mut self, what: Move) {
        match what {
            Move::Advance => self.advance(None),
            Move::Stall { host } => {
                self.faults.stall -= 1;
                self.advance(Some(host));
            }
            Move::Arrive { nth } => {
                let envelope = self.in_flight.remove(nth);
                self.arrive(envelope);
            }
            Move::Lose { nth } => {
                self.faults.lose -= 1;
                let envelope = self.in_flight.remove(nth);
                self.lose(envelope);
            }
            Move::Repeat { nth } => {
                self.faults.repeat -= 1;
                let (to, mut message) = (self.in_flight[nth].to, Message::clone(&self.in_flight[nth].message));
                if let Message::Call { copy, .. } = &mut message {
                    *copy = true;
                }
                self.enqueue(to, message);
            }
            Move::Engine { host, nth } => self.end_op(host, nth, RunEnd::Answered),
            Move::RunFails { host, nth, end } => {
                self.faults.run -= 1;
                self.end_op(host, nth, end);
            }
            Move::Stream { host, container, run } => self.begin_stream(host, container, run),
            Move::Grow { host, container } => {
                self.hosts[host].driver.grown.insert(container, Growth::Stalled);
                self.step(host, Input::MemoryHeld { container, held_mb: GROWN_MB });
            }
            Move::Update => {
                self.faults.retire -= 1;
                Arc::make_mut(&mut Arc::make_mut(&mut self.specs)[0]).revision.counter += 1;
                for host in 0..self.hosts.len() {
                    self.step(host, Input::ActionChanged { spec: self.specs[0].clone() });
                }
            }
            Move::Drain { host } => {
                self.faults.retire -= 1;
                self.step(host, Input::DrainRequested { deadline_us: DRAIN_US, force: false });
            }
            Move::Pull { to, from } => self.pull(to, from),
            Move::StalePull { to, from } => {
                self.faults.stale -= 1;
                let (peer, epoch) = (self.hosts[from].id.clone(), Epoch(self.hosts[from].epoch.0 - 1));
                let hash = self.specs[0].action_hash();
                let advert = embermesh_core::output::Advert {
                    warm: 1,
                    paused: 0,
                    starting: 0,
                    free_bucket: 1,
                    ..Default::default()
                };
                self.step(to, Input::PeerUp { peer: peer.clone(), epoch });
                self.step(to, Input::AdvertReceived { peer, epoch, slot: 0, hash, advert });
            }
            Move::Invoke { host, action } => self.invoke(host, action),
            Move::Intent { container, kind } => {
                self.faults.operator -= 1;
                self.step(0, Input::IntentRequested { container, kind, force: false });
            }
            Move::Crash { host } => {
                self.faults.crash -= 1;
                self.crash(host);
            }
            Move::Up { host } => self.up(host),
        }
        self.settle();
    }

    /// Whether everything in flight may be delayed past the next deadline.
    fn may_wait(&self) -> bool {
        let mut ops = self.hosts.iter().flat_map(|host| {
            let is_stalled = |container| host.driver.grown.get(container) == Some(&Growth::Stalled);
            host.driver
                .ops
                .iter()
                .filter(move |((container, op), _)| matches!(op, Op::Call(_)) || !is_stalled(container))
        });
        self.in_flight.iter().all(|f| f.lag < self.delays.message)
            && ops.all(|((_, op), lag)| match op {
                Op::Call(_) => *lag < self.delays.engine,
                Op::Run(_) => *lag < self.delays.run,
                Op::Stream(_) => true,
            })
    }

    fn next_moment(&self) -> Option<u64> {
        (0..self.hosts.len()).filter_map(|host| self.wake_at(host)).min()
    }

    /// Ticks all nodes except `stalled`, so that states don't differ merely in when a node last stepped.
    fn advance(&mut self, stalled: Option<usize>) {
        // A stalled node's deadline stays pending. Advance to another node's deadline, or else a little past this one.
        let others = (0..self.hosts.len()).filter(|h| Some(*h) != stalled).filter_map(|host| self.wake_at(host));
        let Some(due) = others.min().or_else(|| Some(self.next_moment()? + 2_000)) else { return };
        self.now = self.now.max(due);
        for lag in self.in_flight.iter_mut().map(|f| &mut f.lag) {
            *lag += 1;
        }
        for ((_, op), lag) in self.hosts.iter_mut().flat_map(|h| &mut h.driver.ops) {
            *lag = lag.saturating_add(u8::from(!matches!(op, Op::Stream(_))));
        }
        for host in (0..self.hosts.len()).filter(|host| Some(*host) != stalled) {
            self.step(host, Input::Tick);
        }
        if !self.slow_gossip {
            let new: Vec<_> = self.pulls().filter(|(to, _)| Some(*to) != stalled).collect();
            for (to, from) in new {
                self.pull(to, from);
            }
        }
    }

    pub(super) fn invoke(&mut self, host: usize, action: usize) {
        self.invokes[host] -= 1;
        self.invoked[host] += 1;
        // The id depends only on the origin, so the order among origins does not matter.
        let activation = ActivationId(16 * host as u128 + u128::from(self.invoked[host]));
        let body_bytes = if self.large { 2_000 } else { 10 };
        self.step(
            host,
            Input::InvokeRequested {
                activation,
                spec: self.specs[action].clone(),
                body_bytes,
                attempt: 0,
                journaled: false,
                container: None,
            },
        );
    }

    fn end_op(&mut self, host: usize, nth: usize, end: RunEnd) {
        if let Some((container, op)) = self.hosts[host].driver.ops.keys().nth(nth).copied() {
            self.engine(host, container, op, end);
        }
    }

    pub(super) fn engine(&mut self, host: usize, container: u64, op: Op, end: RunEnd) {
        self.hosts[host].driver.ops.remove(&(container, op));
        match op {
            Op::Call(EngineCall::Remove) => {
                let inside: Vec<_> =
                    self.hosts[host].driver.ops.keys().filter(|(c, _)| *c == container).copied().collect();
                for (_, op) in inside {
                    self.hosts[host].driver.ops.remove(&(container, op));
                    if let Op::Run(run) | Op::Stream(run) = op {
                        self.end_run(host, container, run, RunEnd::Lost);
                    }
                }
                self.hosts[host].driver.grown.remove(&container);
                self.step(host, Input::RemoveEnded { container });
            }
            Op::Call(call @ EngineCall::Allow(allowance_mb)) => {
                let held_mb = self.specs[0].memory_mb;
                if allowance_mb == held_mb {
                    self.hosts[host].driver.grown.insert(container, Growth::AtLimit);
                }
                self.step(host, call.result(container, true));
                self.step(host, Input::MemoryHeld { container, held_mb });
            }
            Op::Call(EngineCall::Pause) if self.hosts[host].driver.grown.contains_key(&container) => {
                self.step(host, Input::PauseEnded { container, charge_mb: Some(self.specs[0].memory_mb) });
            }
            Op::Call(EngineCall::Pause) if self.sleeps => {
                self.step(host, Input::PauseEnded { container, charge_mb: Some(LARGE_MB) });
                self.step(host, Input::SwapMeasured { container, swap_mb: LARGE_MB - 2 });
            }
            Op::Call(call) => {
                self.step(host, call.result(container, true));
                if call == EngineCall::Start {
                    self.step(host, Input::ContainerReady { container });
                }
            }
            Op::Run(run) | Op::Stream(run) => self.end_run(host, container, run, end),
        }
    }

    fn end_run(&mut self, host: usize, container: u64, run: RunId, end: RunEnd) {
        if matches!(end, RunEnd::Answered | RunEnd::NeverStarted) {
            self.record(host, Fact::Left { container, run });
        }
        self.step(host, Input::RunFinished { container, run, end });
        self.peer_run_ended(host, run, end);
    }

    /// The (receiver, subject) pairs for which gossip has an update.
    pub(super) fn pulls(&self) -> impl Iterator<Item = (usize, usize)> {
        let pairs = (0..self.hosts.len()).flat_map(|to| (0..self.hosts.len()).map(move |from| (to, from)));
        pairs.filter(|(to, from)| {
            let known = self.hosts[*to].peers.get(from);
            to != from && self.hosts[*to].node.is_some() && known != Some(&self.hosts[*from].gossip_state())
        })
    }

    pub(super) fn pull(&mut self, to: usize, from: usize) {
        let (peer, state) = (self.hosts[from].id.clone(), self.hosts[from].gossip_state());
        for input in self.hosts[to].receive_gossip(from, peer, state) {
            self.step(to, input);
        }
    }
}
