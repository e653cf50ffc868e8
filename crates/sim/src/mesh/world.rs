//! Time, clocks, hosts and the order of events.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::history::{Fact, Glance, Judge, Violation};
use embermesh_core::message::{Release, Reserve, Run};
use embermesh_core::output::{Attempt, Cut, Event as CoreEvent, IntentEnd, IntentKind, ReserveAnswer, RunAnswer};
use embermesh_core::policy::VetoReason;
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{
    ActionId, ActionSpec, ActivationId, ContainerId, Epoch, Fence, Input, Node, NodeId, Output, RequestId, RunId, Time,
};

use super::engine::{Container, EngineEvent};
use super::network::{Call, CallId, PeerRun};
use super::plan::{Fate, Op, Setting};
use super::setup::{ACTIONS, config, spec};
use crate::event_queue::EventQueue;
use crate::host::{Clock, Host};
use crate::rng::Rng;

pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) calm: bool,
    pub(crate) limited: bool,
    /// Gossip shows every partition as it is.
    judges_majority: bool,
    pub(crate) hosts: Vec<Host<Driver>>,
    /// The actions that each host knows.
    pub(crate) registries: Vec<Vec<Arc<ActionSpec>>>,
    events: EventQueue<Event>,
    pub(crate) random: Rng,
    pub(crate) calls: Vec<Call>,
    /// Pairs that can't reach each other, and until when.
    pub(crate) cuts: Vec<(usize, usize, u64)>,
    pub(crate) bodies: BTreeMap<ActivationId, Body>,
    /// Where each activation was accepted.
    origins: BTreeMap<ActivationId, Origin>,
    judge: Judge,
    /// How often each thing happened.
    pub(crate) seen: BTreeMap<&'static str, u32>,
    pub(crate) violation: Option<Violation>,
    revision: u64,
    /// Counts the requests from a peer outside the mesh.
    outside_requests: u64,
}

#[derive(Default)]
pub(crate) struct Driver {
    pub(crate) stalled_until: u64,
    pub(crate) containers: BTreeMap<u64, Container>,
    /// Calls awaiting a response, by request.
    pub(crate) parked: BTreeMap<RequestId, Vec<CallId>>,
    pub(crate) runs_for_peers: BTreeMap<RunId, PeerRun>,
}

/// Where an activation was accepted, and whether its caller still waits.
struct Origin {
    host: usize,
    action: ActionId,
    /// Accepted with a 202: the activation is submitted as journaled. Cleared when its body is dropped.
    journaled: bool,
    cancelled: bool,
}

/// What an activation carries, and what becomes of it in a container.
pub(crate) struct Body {
    pub(crate) service_us: u64,
    pub(crate) fate: Fate,
    pub(crate) tries: u32,
}

pub(crate) enum Event {
    /// An input that is delivered to the host's current incarnation, whichever that is.
    Input {
        to: usize,
        input: Input,
    },
    /// A copy of a call's request arrives.
    Arrives {
        call: CallId,
    },
    Reply {
        call: CallId,
        reply: Input,
    },
    /// The call timed out, or its connection broke.
    Fails {
        call: CallId,
        never_sent: bool,
    },
    /// The origin of a stream ends it.
    HangsUp {
        call: CallId,
    },
    Engine {
        host: usize,
        epoch: Epoch,
        event: EngineEvent,
    },
    /// One node receives another's gossip state.
    Pull {
        to: usize,
        from: usize,
    },
    Up {
        host: usize,
    },
}

impl World {
    pub(crate) fn new(setting: &Setting) -> Self {
        let host = |n: usize| {
            let rate_ppm = setting.rates[n % setting.rates.len()];
            let clock = Clock { offset: (n as u64 + 1) * 777 * SECOND, rate_ppm };
            Host::new(n, config(setting, n), setting.always_vetoes, clock)
        };
        let mut world = Self {
            now: 0,
            calm: setting.calm,
            limited: setting.limited,
            judges_majority: setting.limited && setting.calm,
            hosts: (0..setting.nodes).map(host).collect(),
            registries: vec![(0..ACTIONS).map(|n| spec(n, setting)).collect(); setting.nodes],
            events: EventQueue::new(),
            random: Rng::for_gate(setting.seed),
            calls: Vec::new(),
            cuts: Vec::new(),
            bodies: BTreeMap::new(),
            origins: BTreeMap::new(),
            judge: Judge::with_story(),
            seen: BTreeMap::new(),
            violation: None,
            revision: 1,
            outside_requests: 0,
        };
        for host in 0..setting.nodes {
            world.up(host);
            for from in (0..setting.nodes).filter(|from| *from != host) {
                let first = world.random.below(20 * MS);
                world.after(first, Event::Pull { to: host, from });
            }
        }
        world
    }

    pub(crate) fn apply(&mut self, op: &Op) {
        let nodes = self.hosts.len();
        match *op {
            Op::Advance { ms } => self.advance(ms * MS),
            Op::Invoke { node, action, large, service_ms, fate } => {
                self.invoke(node % nodes, action, large, service_ms * MS, fate);
            }
            Op::Cancel { nth } => {
                let known = |(id, host): &(ActivationId, usize)| {
                    self.hosts[*host].node.as_ref().is_some_and(|node| node.knows_activation(*id))
                };
                let open: Vec<_> = self.origins.iter().map(|(id, origin)| (*id, origin.host)).filter(known).collect();
                if let Some((id, host)) = open.get(nth % open.len().max(1)).copied() {
                    if let Some(origin) = self.origins.get_mut(&id) {
                        origin.cancelled = true;
                    }
                    self.deliver(host, Input::InvokeCancelled { activation: id });
                    self.hang_up_on(|call| call.request.attempt.is_some_and(|attempt| attempt.activation == id));
                }
            }
            Op::Restart { node, down_ms } => self.restart(node % nodes, down_ms * MS),
            Op::Stall { node, ms } => {
                let until = self.now + ms * MS;
                let host = &mut self.hosts[node % nodes];
                host.driver.stalled_until = host.driver.stalled_until.max(until);
            }
            Op::Cut { a, b, ms } if a % nodes != b % nodes => {
                self.cuts.push((a % nodes, b % nodes, self.now + ms * MS));
            }
            Op::Suspect { observer, peer } => self.suspect(observer % nodes, peer % nodes),
            Op::StaleGossip { observer, peer } => self.stale_gossip(observer % nodes, peer % nodes),
            Op::Kill { node, nth } => self.kill(node % nodes, nth),
            Op::WriteData { node, nth } => self.write_data(node % nodes, nth),
            Op::Intent { node, nth, pause, force } => {
                let node = node % nodes;
                let kind = if pause { IntentKind::Pause } else { IntentKind::Remove };
                let numbers: Vec<u64> = self.own_containers(node).map(|c| c.number).collect();
                let container = numbers.get(nth % numbers.len().max(1)).copied().unwrap_or(99);
                self.deliver(node, Input::IntentRequested { container, kind, force });
            }
            Op::OperatorVeto { node } => {
                let node = node % nodes;
                let intents = self.hosts[node].node.as_ref().map_or_else(Vec::new, |node| node.inventory().intents());
                if let Some(intent) = intents.first() {
                    let container = intent.notice.container.clone();
                    let round = intent.notice.round;
                    self.deliver(node, Input::VetoRequested { container, round, hold_us: None });
                }
            }
            Op::StrayVeto { from, node, nth, how } => self.stray_veto(from % nodes, node % nodes, nth, how),
            Op::Release { node, nth } => {
                let node = node % nodes;
                let held: Vec<_> = self.hosts[node]
                    .node
                    .iter()
                    .flat_map(|node| node.inventory().held_leases())
                    .map(|l| (l.owner, l.fence))
                    .collect();
                if let Some((owner, fence)) = held.get(nth % held.len().max(1)).cloned() {
                    self.deliver(node, Input::ReleaseRequested { owner, fence });
                }
            }
            Op::StrayRelease { from, node } => {
                let (from, node) = (from % nodes, node % nodes);
                let lease = self.hosts[node].node.as_ref().and_then(|n| n.inventory().granted_leases().next());
                if let Some(lease) = lease {
                    let (holder, holder_epoch) = (self.hosts[from].id.clone(), Epoch(self.hosts[from].epoch.0 + 1));
                    let (container, fence) = (lease.container, lease.fence);
                    self.deliver(
                        node,
                        Input::ReleaseReceived(Release { holder, holder_epoch, container, fence, keep: 0 }),
                    );
                }
            }
            Op::UnknownFence { node, action } => self.unknown_fence(node % nodes, action),
            Op::Update { node, action } => self.update(node % nodes, action),
            Op::Drain { node, force } => {
                self.deliver(node % nodes, Input::DrainRequested { deadline_us: SECOND, force });
            }
            Op::Split { node, ms } => self.split(node % nodes, ms * MS),
            Op::Traffic { action, ms } => self.traffic(action, ms),
            Op::Cut { .. } => {}
        }
    }

    /// Heals the network and waits for stalls and restarts to end. Then checks that the mesh is quiescent.
    pub(crate) fn heal(&mut self) {
        self.calm = true;
        self.cuts.clear();
        self.advance(16 * SECOND);
        if self.delete_data() {
            self.advance(16 * SECOND);
        }
        if let Err(violation) = self.judge.at_rest(&self.glance(None)) {
            self.violated(violation);
        }
        let left =
            self.hosts.iter().filter_map(|host| host.node.as_ref()?.inventory().known_actions().next().cloned()).next();
        if let Some(action) = left {
            self.violate("an action is never forgotten", action.to_string());
        }
    }

    pub(crate) fn advance(&mut self, by: u64) {
        let until = self.now + by;
        let mut at_once = 0;
        while self.violation.is_none() {
            let event = self.events.next_at();
            let wake = (0..self.hosts.len()).filter_map(|h| Some((self.wake_at(h)?, h))).min();
            let next = event.min(wake.map_or(u64::MAX, |(at, _)| at));
            if next > until {
                break;
            }
            at_once = if next > self.now { 0 } else { at_once + 1 };
            if at_once > 2_000 {
                self.violate("the mesh does not come to rest", "2000 steps in one moment".to_owned());
            }
            self.now = self.now.max(next);
            if event == next {
                let Some((sequence, event)) = self.events.pop() else { break };
                self.handle_event(sequence, event);
            } else if let Some((_, host)) = wake {
                self.deliver(host, Input::Tick);
            }
            self.drop_bodies();
        }
        self.now = until;
    }

    /// Drops the bodies of finished activations, as the journal does.
    fn drop_bodies(&mut self) {
        let ended = |(id, origin): (&ActivationId, &mut Origin)| {
            let host = &self.hosts[origin.host];
            let ended = host.driver.stalled_until <= self.now && !host.node.as_ref()?.knows_activation(*id);
            (ended && std::mem::take(&mut origin.journaled)).then_some((origin.host, *id))
        };
        for (host, activation) in self.origins.iter_mut().filter_map(ended).collect::<Vec<_>>() {
            self.deliver(host, Input::BodyDropped { activation });
        }
    }

    fn handle_event(&mut self, sequence: u64, event: Event) {
        // A stalled node receives its inputs when it resumes, in order.
        let stalled = match &event {
            Event::Input { to, .. } | Event::Pull { to, .. } => self.hosts[*to].driver.stalled_until,
            Event::Engine { host, .. } => self.hosts[*host].driver.stalled_until,
            Event::Arrives { call } => self.hosts[self.calls[*call].to].driver.stalled_until,
            Event::Reply { call, .. } | Event::Fails { call, .. } | Event::HangsUp { call } => {
                self.hosts[self.calls[*call].from].driver.stalled_until
            }
            Event::Up { .. } => 0,
        };
        if stalled > self.now {
            return self.events.postpone(stalled, sequence, event);
        }
        match event {
            Event::Input { to, input } => {
                if let Input::ActionChanged { spec } = &input {
                    self.learn(to, spec);
                }
                self.deliver(to, input);
            }
            Event::Arrives { call } => self.call_arrives(call),
            Event::Reply { call, reply } => self.reply_arrives(call, reply),
            Event::Fails { call, never_sent } => self.call_fails(call, never_sent),
            Event::Engine { host, epoch, event } => {
                if self.hosts[host].epoch == epoch && self.hosts[host].node.is_some() {
                    self.engine_event(host, event);
                }
            }
            Event::HangsUp { call } => self.hang_up(call),
            Event::Pull { to, from } => self.pull(to, from),
            Event::Up { host } => self.up(host),
        }
    }

    /// Gives a node an input.
    pub(crate) fn deliver(&mut self, host: usize, input: Input) {
        let now = self.clock(host);
        if self.violation.is_some() || self.hosts[host].driver.stalled_until > self.now {
            return;
        }
        let compared = matches!(input, Input::VetoReceived { .. } | Input::ReleaseReceived(_));
        if compared {
            // Fire due timers first, so that the comparison shows only this input's effect.
            self.step(host, now, Input::Tick, false);
        }
        self.step(host, now, input, compared);
    }

    /// Runs one step of a node and checks the invariants.
    fn step(&mut self, host: usize, now: Time, input: Input, compared: bool) {
        let Some(node) = self.hosts[host].node.as_mut() else { return };
        let before = compared.then(|| node.clone());
        let mut outputs = Vec::new();
        node.handle(now, input.clone(), &mut outputs);
        for output in &outputs {
            if let Output::History(record) = output
                && let Err(violation) = self.judge.observe(record)
            {
                return self.violated(violation);
            }
        }
        if let Err(violation) = self.judge.look(&self.glance(before.as_ref().map(|node| (node, &input, host)))) {
            return self.violated(violation);
        }
        if self.judges_majority && self.has_two_guards() {
            return self.violate("P2_majority_is_strict", format!("two containers at {} µs", self.now));
        }
        self.check_keeps_data(host, &outputs);
        self.count(&outputs);
        for output in outputs {
            self.carry_out(host, output);
        }
    }

    /// The action of an activation that has not been cancelled.
    pub(crate) fn wanted(&self, id: ActivationId) -> Option<&ActionId> {
        self.origins.get(&id).filter(|origin| !origin.cancelled).map(|origin| &origin.action)
    }

    /// How many sends of the activation's body have no known outcome.
    pub(crate) fn unsettled(&self, id: ActivationId) -> i32 {
        self.judge.ledger().unsettled_sends(id)
    }

    fn glance<'a>(&'a self, step: Option<(&'a Node, &'a Input, usize)>) -> Glance<'a> {
        let up = (0..self.hosts.len()).filter_map(|host| Some((self.hosts[host].node.as_ref()?, self.clock(host))));
        let step = step.and_then(|(before, input, host)| Some((before, input, self.hosts[host].node.as_ref()?)));
        Glance { nodes: up.collect(), step }
    }

    pub(crate) fn record(&mut self, host: usize, what: Fact) {
        if let Err(violation) = self.judge.observe(&self.hosts[host].record(self.now, what)) {
            self.violated(violation);
        }
    }

    /// Counts outputs by kind, so that tests can detect missing coverage.
    fn count(&mut self, outputs: &[Output]) {
        for output in outputs {
            let what = match output {
                Output::AnswerReserve { answer: ReserveAnswer::Granted { run, first, .. }, .. } => match (run, first) {
                    (_, false) => "the same grant again",
                    (Some(_), _) => "grant with a run",
                    (None, _) => "grant",
                },
                Output::AnswerReserve { .. } => "denied",
                Output::AnswerRun { answer: RunAnswer::Accepted { .. }, .. } => "run on a held lease",
                Output::AnswerRun { answer: RunAnswer::Refused(_), .. } => "run refused",
                Output::Refuse { .. } => "refused",
                Output::Indeterminate { .. } => "indeterminate",
                Output::CameBack { .. } => "came back",
                Output::SendRecall { .. } => "recall",
                Output::StartContainer { .. } => "start",
                Output::Event(CoreEvent::HomeAsked { .. }) => "home asked",
                Output::Event(CoreEvent::LeaseExpired { .. }) => "lease expired",
                Output::Event(CoreEvent::LeaseReleased { .. }) => "lease released",
                Output::Event(CoreEvent::LeaseTakenBack { .. }) => "lease taken back",
                Output::Event(CoreEvent::VetoCounted { .. }) => "veto counted",
                Output::Event(CoreEvent::VetoIgnored { .. }) => "veto ignored",
                Output::Event(CoreEvent::Evicting { .. }) => "urgent",
                Output::SendIntent { notice, .. } if notice.urgent && notice.kind == IntentKind::Pause => {
                    "urgent pause"
                }
                Output::Event(CoreEvent::ContainerAsleep { .. }) => "asleep",
                Output::Event(CoreEvent::ContainerWaking { .. }) => "woken",
                Output::Event(CoreEvent::ContainerGrew { stalled_us: 1.., .. }) => "grew after a stall",
                Output::Event(CoreEvent::ProgramVetoed { .. }) => "program vetoed",
                Output::Event(CoreEvent::ProgramOverruled { .. }) => "program overruled",
                Output::CutStream { why: Cut::Idle, .. } => "idle stream cut",
                Output::CutStream { why: Cut::Age, .. } => "old stream cut",
                Output::Event(CoreEvent::OfferTaken { .. }) => "offer taken",
                Output::PublishList { .. } => "listed",
                Output::Event(CoreEvent::IntentClosed { end, .. }) => match end {
                    IntentEnd::Replaced => "round Replaced",
                    IntentEnd::Committed => "round Committed",
                    IntentEnd::Vetoed { .. } => "round Vetoed",
                    IntentEnd::Used => "round Used",
                    IntentEnd::Late => "round Late",
                    IntentEnd::Overtaken => "round Overtaken",
                },
                _ => continue,
            };
            self.note(what);
        }
    }

    pub(crate) fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_insert(0) += 1;
    }

    fn invoke(&mut self, host: usize, action: usize, large: bool, service_us: u64, fate: Fate) {
        let up = self.hosts[host].node.is_some() && self.hosts[host].driver.stalled_until <= self.now;
        if !up {
            return;
        }
        let id = ActivationId(self.bodies.len() as u128 + 1);
        self.bodies.insert(id, Body { service_us, fate, tries: 0 });
        let spec = self.registries[host][action].clone();
        let journaled = id.0.is_multiple_of(3) && !spec.is_service();
        self.origins.insert(id, Origin { host, action: spec.action.clone(), journaled, cancelled: false });
        let body_bytes = if large { 2_000 } else { 100 };
        self.submit(host, id, spec, body_bytes, 0);
    }

    pub(crate) fn submit(
        &mut self,
        host: usize,
        id: ActivationId,
        spec: Arc<ActionSpec>,
        body_bytes: u64,
        attempt: u32,
    ) {
        let journaled = self.origins.get(&id).is_some_and(|origin| origin.journaled);
        let is_visitor = spec.is_service() && id.0.is_multiple_of(4);
        let container = if is_visitor { self.container_to_visit(&spec.action, id) } else { None };
        self.deliver(host, Input::InvokeRequested { activation: id, spec, body_bytes, attempt, journaled, container });
    }

    /// Any container of the service, whatever its state, revision and host.
    fn container_to_visit(&self, service: &ActionId, visitor: ActivationId) -> Option<ContainerId> {
        let all = self.hosts.iter().flat_map(|host| &host.node).flat_map(|node| node.containers());
        let own = Vec::from_iter(all.filter(|view| view.container.action == *service));
        Some(own[(visitor.0 as usize / 4).checked_rem(own.len())?].id.clone())
    }

    fn restart(&mut self, host: usize, down_us: u64) {
        if self.hosts[host].crash().is_none() {
            return;
        }
        self.note("restart");
        self.break_calls_to(host);
        self.hang_up_on(|call| call.from == host);
        self.after(down_us, Event::Up { host });
    }

    fn up(&mut self, host: usize) {
        self.hosts[host].boot(self.random.below(u64::MAX), |node| node);
        self.hosts[host].driver.stalled_until = 0;
        if self.limited {
            self.recall_limits(host);
        }
    }

    /// Plays a peer from outside the mesh. Its leases expire like all others.
    fn unknown_fence(&mut self, host: usize, action: usize) {
        self.outside_requests += 2;
        let number = self.outside_requests;
        let holder = NodeId::new("stranger");
        let request = |number| RequestId { holder: NodeId::new("stranger"), epoch: Epoch(1), number };
        let spec = self.registries[host][action].clone();
        let owner_epoch = self.hosts[host].epoch;
        let reserve = Input::ReserveReceived {
            reserve: Reserve {
                container: None,
                waited_us: 0,
                request: request(number),
                owner_epoch,
                open_from: number,
                action: spec.action.clone(),
                revision: spec.revision.clone(),
                slots: 1,
                wait_us: 0,
                start: false,
                demand: 1,
                run: None,
            },
            spec: Some(spec.clone()),
        };
        self.deliver(host, reserve);
        let mut granted = self.hosts[host].node.iter().flat_map(|node| node.inventory().granted_leases());
        let Some(lease) = granted.find(|l| l.holder == holder && l.action == spec.action) else { return };
        drop(granted);
        let fence = Fence { counter: lease.fence.counter + 1_000, ..lease.fence };
        let activation = ActivationId(u128::MAX - u128::from(number));
        let run = Input::RunReceived(Run {
            request: request(number + 1),
            owner_epoch,
            open_from: number + 1,
            container: lease.container.clone(),
            fence,
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            keep: 1,
            attempt: Attempt { activation, attempt: 0 },
        });
        self.deliver(host, run);
        let (container, holder_epoch) = (lease.container, Epoch(1));
        self.deliver(host, Input::ReleaseReceived(Release { holder, holder_epoch, container, fence, keep: 0 }));
    }

    fn update(&mut self, host: usize, action: usize) {
        self.revision += 1;
        let mut newer = self.registries[host][action].clone();
        Arc::make_mut(&mut newer).revision.counter = self.revision;
        for to in 0..self.hosts.len() {
            let delay = if to == host { 0 } else { self.random.below(100 * MS) };
            let input = Input::ActionChanged { spec: newer.clone() };
            self.after(delay, Event::Input { to, input });
        }
    }

    /// A registry keeps the newest revision of an action, whether the node is up or not.
    fn learn(&mut self, host: usize, newer: &Arc<ActionSpec>) {
        for spec in &mut self.registries[host] {
            if spec.action == newer.action && spec.revision < newer.revision {
                *spec = newer.clone();
            }
        }
    }

    fn stray_veto(&mut self, from: usize, host: usize, nth: usize, how: u8) {
        let own: Vec<_> = self.own_containers(host).collect();
        let Some(mut container) = own.get(nth % own.len().max(1)).cloned() else { return };
        let round = self.open_round(host, container.number).unwrap_or(1);
        let round = match how {
            0 => round + 1,
            1 => round.saturating_sub(1),
            2 => {
                container.epoch = Epoch(container.epoch.0 - 1);
                round
            }
            _ => {
                container.number += 1_000;
                round
            }
        };
        let from = self.hosts[from].id.clone();
        self.deliver(
            host,
            Input::VetoReceived { from, container, round, hold_us: 300 * MS, reason: VetoReason::Operator },
        );
    }

    /// The host's clock now.
    pub(crate) fn clock(&self, host: usize) -> Time {
        self.hosts[host].clock.at(self.now)
    }

    /// When the node's next deadline comes, by the true time.
    fn wake_at(&self, host: usize) -> Option<u64> {
        let here = &self.hosts[host];
        let deadline = here.node.as_ref()?.next_deadline()?;
        let local = i128::from(deadline.0) - i128::from(here.clock.offset);
        let rate = 1_000_000 + i128::from(here.clock.rate_ppm);
        let at = (local.max(0) * 1_000_000 + rate - 1) / rate;
        Some((at as u64 + 1).max(here.driver.stalled_until).max(self.now))
    }

    pub(crate) fn own_containers(&self, host: usize) -> impl Iterator<Item = ContainerId> {
        self.hosts[host].node.iter().flat_map(Node::containers).map(|c| c.id)
    }

    pub(crate) fn open_round(&self, host: usize, number: u64) -> Option<u32> {
        let node = self.hosts[host].node.as_ref()?;
        node.containers().find(|c| c.id.number == number)?.container.intent.as_ref().map(|i| i.round)
    }

    pub(crate) fn host_of(&self, id: &NodeId) -> Option<usize> {
        self.hosts.iter().position(|h| h.id == *id)
    }

    pub(crate) fn after(&mut self, delay: u64, event: Event) {
        self.events.push(self.now + delay, event);
    }

    /// True with probability `per_mille` / 1000. Always false while `calm` is set.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        let drawn = self.random.below(1_000) < per_mille;
        drawn && !self.calm
    }

    pub(crate) fn violate(&mut self, invariant: &'static str, what: String) {
        self.violated(Violation { invariant, what, story: Vec::new(), leases: Vec::new() });
    }

    fn violated(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
    }
}
