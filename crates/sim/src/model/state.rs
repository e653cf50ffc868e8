//! One state of the model, and what makes two of them the same.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use embermesh_core::container::Cause;
use embermesh_core::estimates::Estimates;
use embermesh_core::history::{Fact, Glance, Judge, Violation};
use embermesh_core::message::Run;
use embermesh_core::output::{Cut, IntentEnd, Output, RunAnswer, RunRefusal};
use embermesh_core::price::Prices;
use embermesh_core::{ActionSpec, Input, Node, RequestId, RunId, StreamId, Time};

use super::copy_on_write::CopyOnWrite;
use super::network::{Envelope, PeerRun};
use super::reductions::{Activity, Reductions};
use super::setting::{Delays, Faults, Goal, Setting};
use crate::effect::{Effect, EngineCall};
use crate::host::{Clock, Host};

/// Where true time begins: long after the moment zero, which stands for never.
const BEGINNING: u64 = 1_000_000_000;
/// A state that is not at rest by then never will be.
const HORIZON: u64 = BEGINNING + 20_000_000;

#[derive(Debug, Clone)]
pub struct State {
    pub(super) now: u64,
    pub(super) hosts: Vec<CopyOnWrite<Host<Driver>>>,
    pub(super) in_flight: Vec<Envelope>,
    pub(super) faults: Faults,
    pub(super) invokes: [u8; 3],
    pub(super) invoked: [u8; 3],
    pub(super) activity: [Activity; 3],
    pub(super) reductions: Reductions,
    pub(super) large: bool,
    pub(super) sleeps: bool,
    pub(super) slow_gossip: bool,
    pub(super) delays: Delays,
    pub(super) specs: Arc<[Arc<ActionSpec>]>,
    pub(super) judge: CopyOnWrite<Judge>,
    violation: Option<Violation>,
    /// The coverage goals that the last move reached.
    goals: u32,
}

#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Driver {
    /// Pending engine calls, each with the number of deadlines passed since it began.
    pub(super) ops: BTreeMap<(u64, Op), u8>,
    /// Calls from peers that await a response.
    pub(super) parked: BTreeSet<RequestId>,
    pub(super) runs: BTreeMap<RunId, PeerRun>,
    /// The containers that are on their way to their limit, or have reached it.
    pub(super) grown: BTreeMap<u64, Growth>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Op {
    Call(EngineCall),
    Run(RunId),
    Stream(RunId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Growth {
    Stalled,
    AtLimit,
}

impl State {
    /// All nodes are up and know each other, and each container is warm and was used once.
    pub(super) fn first(setting: &Setting) -> Self {
        let clock = |n: usize| Clock { offset: 0, rate_ppm: setting.rates[n] };
        // Starts that need room multiply the states, so only a full owner invites them.
        let host = |n| Host {
            tells_only_free: !setting.full,
            ..Host::new(n, setting.config(n), setting.always_vetoes && n > 0, clock(n))
        };
        let mut state = Self {
            now: BEGINNING,
            hosts: (0..setting.nodes).map(|n| CopyOnWrite::new(host(n))).collect(),
            in_flight: Vec::new(),
            faults: setting.faults,
            invokes: [0; 3],
            invoked: [0; 3],
            activity: [Activity::Requesting; 3],
            reductions: Reductions::of(setting),
            large: setting.large,
            sleeps: setting.sleeps,
            slow_gossip: setting.slow_gossip,
            delays: setting.delays,
            specs: (0..setting.containers).map(|n| setting.spec(n)).collect(),
            judge: CopyOnWrite::new(Judge::default()),
            violation: None,
            goals: 0,
        };
        for n in 0..setting.nodes {
            state.up(n);
        }
        for action in 0..setting.containers {
            state.invokes = [1, 0, 0];
            state.invoke(0, action);
            while let Some((container, op)) = state.hosts[0].driver.ops.keys().next().copied() {
                state.engine(0, container, op, embermesh_core::input::RunEnd::Answered);
            }
        }
        for to in 0..setting.nodes {
            for from in (0..setting.nodes).filter(|from| *from != to) {
                state.pull(to, from);
            }
        }
        state.invokes = setting.invokes;
        state.goals = 0;
        state.settle();
        state
    }

    /// Drops obsolete state and rehashes the changed parts. Called after each move.
    pub(super) fn settle(&mut self) {
        self.prune();
        for host in 0..self.hosts.len() {
            let clock = self.clock(host);
            self.hosts[host].settle(clock);
        }
        self.judge.settle(Time(self.now));
    }

    pub(super) fn up(&mut self, host: usize) {
        self.hosts[host].boot(7, |node| node.with_estimates(Estimates::frozen()).with_prices(Prices::fixed(1_500)));
        self.step(host, Input::Tick);
    }

    /// Runs one step of a node and checks the invariants.
    pub(super) fn step(&mut self, host: usize, input: Input) {
        let compared = matches!(input, Input::VetoReceived { .. } | Input::ReleaseReceived(_));
        if compared {
            // Fire due timers first, so that the comparison shows only this input's effect.
            self.step(host, Input::Tick);
        }
        let clock = self.clock(host);
        let races = self.races_expiry(host, &input);
        if self.violation.is_some() || self.hosts[host].node.is_none() {
            return;
        }
        let before = compared.then(|| self.hosts[host].share());
        let Some(node) = &mut self.hosts[host].node else { return };
        let mut outputs = Vec::new();
        let handled = catch_unwind(AssertUnwindSafe(|| node.handle(clock, input.clone(), &mut outputs)));
        if let Err(panic) = handled {
            let what = panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "the core panicked".to_owned());
            return self.violated("the core's own assertions", what);
        }
        for output in &outputs {
            if let Output::History(record) = output {
                self.note_record(&record.what);
                if races && matches!(&record.what, Fact::RunBegan { lease: Some(lease), .. } if lease.renewed) {
                    self.reached(Goal::RenewedLate);
                }
                if let Err(violation) = self.judge.observe(record) {
                    self.violation = Some(violation);
                    return;
                }
            }
            self.note_output(output);
        }
        let before = before.as_ref().and_then(|host| host.node.as_ref());
        let step = before.and_then(|before| Some((before, &input, self.hosts[host].node.as_ref()?)));
        if let Err(violation) = self.judge.look(&self.glance(step)) {
            self.violation = Some(violation);
            return;
        }
        for output in outputs {
            if let Some(effect) = Effect::of(&self.hosts[host].id, output) {
                self.apply_effect(host, effect);
            }
        }
    }

    pub(super) fn record(&mut self, host: usize, what: Fact) {
        if let Err(violation) = self.judge.observe(&self.hosts[host].record(self.now, what)) {
            self.violation.get_or_insert(violation);
        }
    }

    /// The violation in this state, if any.
    pub(super) fn verdict(&self) -> Option<Violation> {
        if let Some(violation) = &self.violation {
            return Some(violation.clone());
        }
        if self.now > HORIZON {
            let what = "the mesh is still active at the time horizon".to_owned();
            return Some(Violation {
                invariant: "the mesh comes to rest",
                what,
                story: Vec::new(),
                leases: Vec::new(),
            });
        }
        if self.is_quiescent() {
            return self.judge.at_rest(&self.glance(None)).err();
        }
        let mut moves = Vec::new();
        self.moves(&mut moves);
        moves.is_empty().then(|| {
            let what = "deadlock: work is pending, but no move is enabled".to_owned();
            Violation { invariant: "the mesh comes to rest", what, story: Vec::new(), leases: Vec::new() }
        })
    }

    /// Whether the state is quiescent: nothing is in flight or pending.
    pub(super) fn is_quiescent(&self) -> bool {
        let quiet = |host: &CopyOnWrite<Host<Driver>>| {
            host.driver.ops.is_empty() && host.node.as_ref().is_some_and(|node| node.next_deadline().is_none())
        };
        self.in_flight.is_empty() && self.hosts.iter().all(quiet) && self.pulls().next().is_none()
    }

    pub(super) fn violated(&mut self, invariant: &'static str, what: String) {
        self.violation.get_or_insert(Violation { invariant, what, story: Vec::new(), leases: Vec::new() });
    }

    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }

    pub(super) fn is_violated(&self) -> bool {
        self.violation.is_some()
    }

    fn glance<'a>(&'a self, step: Option<(&'a Node, &'a Input, &'a Node)>) -> Glance<'a> {
        let up = (0..self.hosts.len()).filter_map(|host| Some((self.hosts[host].node.as_ref()?, self.clock(host))));
        Glance { nodes: up.collect(), step }
    }

    /// The host's clock now.
    pub(super) fn clock(&self, host: usize) -> Time {
        self.hosts[host].clock.at(self.now)
    }

    /// When the node's next deadline comes, by the true time.
    pub(super) fn wake_at(&self, host: usize) -> Option<u64> {
        let here = &self.hosts[host];
        let deadline = here.node.as_ref()?.next_deadline()?;
        let mut at = (i128::from(deadline.0) * 1_000_000 / i128::from(1_000_000 + here.clock.rate_ppm)) as u64;
        while here.clock.at(at) < deadline {
            at += 1;
        }
        Some(at.max(self.now))
    }

    pub(super) fn reached(&mut self, what: Goal) {
        self.goals |= what.bit();
    }

    pub(super) fn take_goals(&mut self) -> u32 {
        std::mem::take(&mut self.goals)
    }

    fn note_record(&mut self, what: &Fact) {
        let reached = match what {
            Fact::Granted { request, .. } => {
                let mut granted = self.hosts[0].node.iter().flat_map(|node| node.inventory().granted_leases());
                let two = granted.any(|lease| lease.holder != request.holder);
                drop(granted);
                if two {
                    self.reached(Goal::TwoHolders);
                }
                Goal::Grant
            }
            Fact::GrantRepeated { .. } => Goal::GrantRepeated,
            Fact::TakenBack { .. } => Goal::TakenBack,
            Fact::RunBegan { lease: Some(lease), .. } if lease.renewed => Goal::Renewed,
            Fact::RunJoined { .. } => Goal::RunJoined,
            Fact::RunEnded { end: embermesh_core::input::RunEnd::NeverStarted, .. } => Goal::NotBegun,
            Fact::Expired { container, .. } => {
                let node = self.hosts[0].node.as_ref();
                let there = node.and_then(|n| n.containers().find(|c| c.id.number == *container));
                if there.is_some_and(|c| !c.container.runs().is_empty()) {
                    self.reached(Goal::RunOutlivesLease);
                }
                Goal::Expired
            }
            Fact::Opened { cause: Cause::Memory, .. } => Goal::Reclaimed,
            Fact::Opened { cause: Cause::Demand, .. } => Goal::GaveWay,
            Fact::Opened { last_word: true, .. } => Goal::LastWord,
            Fact::Closed { end, .. } => match end {
                IntentEnd::Committed => Goal::Committed,
                IntentEnd::Vetoed { .. } => Goal::Vetoed,
                IntentEnd::Used => Goal::GrantInWindow,
                IntentEnd::Late => Goal::LateRound,
                IntentEnd::Replaced => Goal::Replaced,
                IntentEnd::Overtaken => return,
            },
            Fact::Gone { .. } => Goal::Removed,
            _ => return,
        };
        self.reached(reached);
    }

    /// Whether this is a run on a lease that its holder would not use any more: it races against the expiry.
    fn races_expiry(&self, host: usize, input: &Input) -> bool {
        let Input::RunReceived(Run { fence, .. }) = input else { return false };
        let config = &self.hosts[host].config;
        let mut granted = self.hosts[host].node.iter().flat_map(|node| node.inventory().granted_leases());
        granted.any(|l| l.fence == *fence && l.expires_in_us <= config.margin_us + config.grace_us)
    }

    fn note_output(&mut self, output: &Output) {
        let reached = match output {
            Output::AnswerReserve { answer: embermesh_core::output::ReserveAnswer::Denied(denial), .. } => {
                if *denial == embermesh_core::output::Denial::WrongEpoch {
                    self.reached(Goal::OldEpochRefused);
                }
                Goal::Denied
            }
            Output::AnswerRun { answer: RunAnswer::Accepted { .. }, .. } => Goal::HeldRun,
            Output::AnswerRun { answer: RunAnswer::Refused(refusal), .. } => match refusal {
                RunRefusal::WrongEpoch => Goal::OldEpochRefused,
                RunRefusal::UnknownLease => Goal::FenceRefused,
                _ => return,
            },
            Output::CutStream { stream: StreamId::Local { .. }, why: Cut::Grace } => Goal::CutByOwner,
            Output::CutStream { stream: StreamId::Leased { .. }, why: Cut::Grace } => Goal::CutByOrigin,
            Output::Event(embermesh_core::output::Event::ContainerAsleep { .. }) => Goal::Slept,
            Output::Event(embermesh_core::output::Event::ContainerWaking { .. }) => Goal::Woken,
            Output::Event(embermesh_core::output::Event::ContainerStalled { .. }) => Goal::Stalled,
            Output::Event(embermesh_core::output::Event::OfferTaken { .. }) => Goal::OfferTaken,
            Output::Indeterminate { .. } => Goal::Indeterminate,
            _ => return,
        };
        self.reached(reached);
    }
}

/// Two states are equal if they have the same futures, so times are hashed relative to now.
impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for host in &self.hosts {
            host.fingerprint().hash(state);
        }
        self.judge.fingerprint().hash(state);
        for envelope in &self.in_flight {
            (envelope.key, envelope.lag).hash(state);
        }
        self.faults.hash(state);
        self.invokes.hash(state);
        self.violation.is_some().hash(state);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint() == other.fingerprint()
    }
}
