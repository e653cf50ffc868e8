//! Nodes, time, the network and the engine. Executes the cores' outputs as the driver does, over a lossless network and
//! an engine that never fails.

mod scripted;
mod serving;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use embermesh_core::container::Lifecycle;
use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::output::{Attempt, Event as CoreEvent, Output, Served};
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{
    ActionSpec, ActivationId, Config, Epoch, Input, Micros, Node, NodeId, RequestId, RunId, Time, gossiped,
};

use super::gossip::{Gossip, Key};
use super::script::{Part, Step};
use super::servers::Servers;
use super::stats::{GossipStats, Report};
use super::workload::{Call, Workload};
use super::{Load, Setting, Sharing};
use crate::effect::{Effect, EngineCall, Execution, RUNTIME};
use crate::event_queue::EventQueue;
use crate::rng::Rng;

/// How often a node publishes its room, as in `embermesh-node`.
const FACTS_EVERY: Micros = 500 * MS;
/// The mean start time. Each start takes 0.5 to 1.5 times as long.
pub(super) const START_US: Micros = 300 * MS;
const EPOCH: Epoch = Epoch(1);

pub(super) struct World<'a> {
    setting: &'a Setting,
    now: u64,
    hosts: Vec<Host>,
    /// The host that has yet to join.
    late: Option<usize>,
    /// Has no members where nodes share nothing.
    gossip: Gossip,
    workload: Workload,
    events: EventQueue<Event>,
    /// Without them, each run takes its own time whatever else runs.
    servers: Option<Servers<Event>>,
    /// Activations under way.
    bodies: BTreeMap<ActivationId, Body>,
    /// Requests in flight, by requester.
    requests: BTreeMap<(usize, u64), Pending>,
    activations: u128,
    /// The actions of which a run has begun.
    have_run: BTreeSet<usize>,
    /// Of the round robin.
    turn: usize,
    random: Rng,
    /// How long starts take: the n-th takes as long in a mesh as in its perfect pool.
    starts: Rng,
    /// The memory that all containers have used since `memory_since`.
    memory_mb: u64,
    memory_since: u64,
    counting: bool,
    report: Report,
}

struct Host {
    node: Node,
    /// The earliest moment at which it is woken.
    wakes_at: u64,
    intents: u64,
    facts: String,
    config: Arc<Config>,
    /// What each container holds when it is paused, and its own start time, by its number.
    containers: BTreeMap<u64, (u64, Option<Micros>)>,
    /// The containers that were started, and have had no run; each with whether a node was draining at its start.
    unused: BTreeMap<u64, bool>,
    /// When each stem cell is ready.
    cells: BTreeMap<u64, u64>,
}

struct Body {
    action: usize,
    runs_us: u64,
    arrived: u64,
    counted: bool,
    is_tick: bool,
    /// Set for a script's call after its action's first start.
    part: Option<Part>,
}

struct Pending {
    attempt: Option<Attempt>,
    /// The request asks for a slot that is free at once.
    is_instant: bool,
    served: &'static str,
}

enum Event {
    Script(Step),
    Submit(ActivationId),
    Boot {
        host: usize,
    },
    /// The end of an engine call, unless the node has restarted since.
    Engine {
        host: usize,
        epoch: Epoch,
        input: Input,
    },
    Input {
        to: usize,
        input: Input,
    },
    Wake {
        host: usize,
    },
    Facts {
        host: usize,
    },
    Measure {
        host: usize,
    },
    /// A run ends, and its caller is notified.
    RunEnds {
        host: usize,
        epoch: Epoch,
        container: u64,
        run: RunId,
        activation: ActivationId,
        caller: Option<Caller>,
    },
}

/// The caller of a remote run.
struct Caller {
    request: RequestId,
    renewed_us: Micros,
}

impl<'a> World<'a> {
    pub(super) fn new(setting: &'a Setting) -> Self {
        let (hosts, members, each) = match setting.sharing {
            Sharing::Mesh => (setting.nodes, setting.nodes, 1),
            Sharing::PerfectPool => (1, 0, setting.nodes),
            Sharing::Nothing | Sharing::Hash => (setting.nodes, 0, 1),
        };
        let workload = Workload::new(setting);
        let memory_mb = setting.memory_mb.unwrap_or_else(|| workload.memory_mb(setting.containers)) * each as u64;
        let parallel_starts = Config::default().parallel_starts * each;
        let adverts_per_peer = setting.adverts;
        let (cells_mb, cell_runtimes) = (memory_mb / 8, Vec::from_iter(setting.has_cells.then_some(RUNTIME)));
        let config = Arc::new(Config {
            memory_mb,
            charges_use: setting.charges_use,
            cells_mb,
            cell_runtimes,
            parallel_starts,
            adverts_per_peer,
            ..Config::default()
        });
        let late = (setting.load == Load::LateNode).then_some(hosts - 1);
        let config_of = |n| match late {
            Some(_) => Arc::new(Config { memory_mb: memory_mb << n, ..Config::clone(&config) }),
            None => config.clone(),
        };
        let hosts = (0..hosts).map(|n| Host::new(n, EPOCH, config_of(n), setting));
        let mut world = Self {
            setting,
            now: 0,
            hosts: hosts.collect(),
            late,
            gossip: Gossip::new((0..members).map(|n| name(n).to_string()).collect(), setting.seed),
            workload,
            events: EventQueue::new(),
            servers: None,
            bodies: BTreeMap::new(),
            requests: BTreeMap::new(),
            activations: 0,
            have_run: BTreeSet::new(),
            turn: 0,
            random: Rng::for_scale(setting.seed, 4),
            starts: Rng::for_scale(setting.seed, 6),
            memory_mb: 0,
            memory_since: 0,
            counting: false,
            report: Report { nodes: setting.nodes, seconds: setting.seconds, ..Report::default() },
        };
        world.gossip.packs = setting.packs_gossip;
        world.form(members);
        for (at, step) in world.workload.script.clone() {
            world.after(at, Event::Script(step));
        }
        if let Load::Busy(app) = setting.load {
            world.deploy(app);
        }
        if setting.containers > 0 {
            world.adopt();
        }
        world
    }

    /// Makes the members known to each other.
    fn form(&mut self, members: usize) {
        for host in 0..members {
            for peer in (0..members).filter(|p| *p != host) {
                self.introduce(host, peer);
            }
            self.publish(host, Key::REGISTRY, "0123456789abcdef".to_owned(), None);
            let first = self.random.below(FACTS_EVERY);
            self.after(first, Event::Facts { host });
        }
    }

    fn introduce(&mut self, host: usize, peer: usize) {
        if self.late == Some(host) || self.late == Some(peer) {
            return;
        }
        self.step(host, Input::PeerUp { peer: name(peer), epoch: self.hosts[peer].node.epoch() });
    }

    /// Spreads the containers of the beginning over the nodes, warm, as if they had outlived a restart.
    fn adopt(&mut self) {
        let copies = self.workload.copies(self.setting.containers).into_iter().enumerate();
        let mut actions: Vec<usize> = copies.flat_map(|(action, count)| std::iter::repeat_n(action, count)).collect();
        for last in (1..actions.len()).rev() {
            actions.swap(last, self.random.index(last + 1));
        }
        for (nth, action) in actions.into_iter().enumerate() {
            let spec = self.workload.actions[action].spec.clone();
            self.step(
                nth % self.hosts.len(),
                Input::ContainerFound { found: nth as u64, number: 0, spec, paused_mb: None, swap_mb: 0 },
            );
        }
    }

    pub(super) fn run(mut self) -> Report {
        let from = self.setting.warm_up_s * SECOND;
        let until = from + self.setting.seconds * SECOND;
        self.run_until(from);
        self.count(true);
        self.run_until(until);
        self.count(false);
        // Let pending activations finish. Only their results are still counted.
        self.settle(until + 240 * SECOND);
        self.report.spread = GossipStats { us: until - from, ..self.gossip.spread };
        self.report.containers = self.hosts.iter().map(|host| host.node.containers().count()).sum();
        self.report
    }

    fn count(&mut self, counting: bool) {
        self.count_memory();
        self.counting = counting;
        self.gossip.count(counting);
    }

    /// Adds the memory use since the last call to the report.
    fn count_memory(&mut self) {
        if self.counting {
            self.report.memory_mb_us += u128::from(self.memory_mb) * u128::from(self.now - self.memory_since);
        }
        self.memory_since = self.now;
    }

    fn run_until(&mut self, until: u64) {
        while let Some(next) = self.next_at().filter(|at| *at <= until) {
            self.now = self.now.max(next);
            if self.workload.next_at() == next {
                self.arrive();
            } else {
                self.handle_event(next);
            }
        }
        self.now = until;
    }

    /// Runs without new arrivals until all measured activations have finished, but not past `until`.
    fn settle(&mut self, until: u64) {
        let open = |world: &Self| world.bodies.values().any(|body| body.counted);
        while open(self) {
            let Some(next) = self.next_event_at().filter(|at| *at <= until) else { return };
            self.now = self.now.max(next);
            self.handle_event(next);
        }
    }

    fn next_at(&self) -> Option<u64> {
        let other = self.next_event_at().unwrap_or(u64::MAX);
        Some(other.min(self.workload.next_at())).filter(|at| *at < u64::MAX)
    }

    fn next_event_at(&self) -> Option<u64> {
        let next_end = self.servers.as_ref().map_or(u64::MAX, Servers::next_end);
        Some(self.events.next_at().min(self.gossip.next_at()).min(next_end)).filter(|at| *at < u64::MAX)
    }

    /// Processes the next event other than a client call.
    fn handle_event(&mut self, at: u64) {
        if self.gossip.next_at() == at {
            for (to, input) in self.gossip.step() {
                self.step(to, input);
            }
            return;
        }
        let ended = self.servers.as_mut().filter(|servers| servers.next_end() == at).and_then(Servers::end_next);
        let Some(event) = ended.or_else(|| Some(self.events.pop()?.1)) else { return };
        match event {
            Event::Measure { host } => self.measure_processors(host),
            Event::Input { to, input } => self.deliver(to, input),
            Event::Script(step) => self.play(step),
            Event::Submit(activation) => self.submit(activation),
            Event::Boot { host } => self.boot(host),
            Event::Engine { host, epoch, input } => self.step_in(host, epoch, input),
            Event::Wake { host } => {
                if self.hosts[host].wakes_at <= self.now {
                    self.hosts[host].wakes_at = u64::MAX;
                    self.step(host, Input::Tick);
                }
            }
            Event::Facts { host } => {
                self.publish_facts(host);
                self.after(FACTS_EVERY, Event::Facts { host });
            }
            Event::RunEnds { host, epoch, container, run, activation, caller } => {
                self.step_in(host, epoch, Input::RunFinished { container, run, end: RunEnd::Answered });
                match caller {
                    None => self.report.answered += self.finish(activation),
                    Some(Caller { request, renewed_us }) => {
                        let to = index(&request.holder);
                        let end = RemoteEnd::Answered { renewed_us, transit_us: 500 };
                        self.send(to, Input::RunAnswered { request, end });
                    }
                }
            }
        }
    }

    fn arrive(&mut self) {
        let Some(Call { action, node, runs_us, measured }) = self.workload.next() else { return };
        let (spec, host) = (self.workload.actions[action].spec.clone(), node % self.hosts.len());
        self.activations += 1;
        let activation = ActivationId(self.activations);
        let counted = self.counting && measured;
        self.bodies
            .insert(activation, Body { action, runs_us, arrived: self.now, counted, is_tick: false, part: None });
        self.report.arrived += u64::from(counted);
        if counted && self.setting.sharing == Sharing::Mesh {
            let idle = |c: &embermesh_core::node::ContainerView<'_>| match c.container.state() {
                Lifecycle::Warm => c.container.idle() > 0,
                state => state == Lifecycle::Paused,
            };
            let has = self.hosts[host].node.containers().any(|c| c.container.action == spec.action && idle(&c));
            self.report.local_misses += u64::from(!has);
        }
        let input =
            Input::InvokeRequested { activation, spec, body_bytes: 200, attempt: 0, journaled: false, container: None };
        self.step(host, input);
    }

    /// Delivers a peer's message or a local input to a node.
    fn deliver(&mut self, to: usize, input: Input) {
        match &input {
            Input::ReserveGranted { request, .. } => {
                let pending = self.requests.get(&(to, request.number));
                if pending.is_some_and(|pending| pending.attempt.is_none()) {
                    self.requests.remove(&(to, request.number));
                }
            }
            Input::ReserveDenied { request, .. } => {
                let pending = self.requests.remove(&(to, request.number));
                if self.counting && pending.is_some_and(|pending| pending.is_instant) {
                    self.report.instant_reserves_denied += 1;
                }
            }
            Input::RunAnswered { request, end } => {
                let pending = self.requests.remove(&(to, request.number));
                if let (Some(Pending { attempt: Some(attempt), served, .. }), RemoteEnd::Answered { .. }) =
                    (pending, end)
                {
                    self.served(served);
                    self.report.answered += self.finish(attempt.activation);
                }
            }
            _ => {}
        }
        self.step(to, input);
    }

    fn step_in(&mut self, host: usize, epoch: Epoch, input: Input) {
        if self.hosts[host].node.epoch() == epoch {
            self.step(host, input);
        }
    }

    fn step(&mut self, host: usize, input: Input) {
        let mut outputs = Vec::new();
        let before_mb = self.hosts[host].node.memory().used_mb();
        self.hosts[host].node.handle(Time(self.now), input, &mut outputs);
        let used_mb = self.hosts[host].node.memory().used_mb();
        if used_mb != before_mb {
            self.count_memory();
            self.memory_mb = self.memory_mb + used_mb - before_mb;
        }
        self.report.steps += u64::from(self.counting);
        for output in outputs {
            self.observe(host, &output);
            if let Some(effect) = Effect::of(self.hosts[host].node.id(), output) {
                self.apply_effect(host, effect);
            }
        }
        if let Some(Time(at)) = self.hosts[host].node.next_deadline()
            && at < self.hosts[host].wakes_at
        {
            self.hosts[host].wakes_at = at;
            self.after(at.saturating_sub(self.now), Event::Wake { host });
        }
    }

    /// Keeps the statistics, answers clients and completes adoptions.
    fn observe(&mut self, host: usize, output: &Output) {
        let counted = u64::from(self.counting);
        match output {
            Output::RunLocal { served: Served::Cold, .. } => self.served("started for it"),
            Output::RunLocal { served: Served::Resumed, .. } => self.served("resumed for it"),
            Output::RunLocal { .. } => self.served("own container"),
            Output::SendRun(m) => {
                let served = if m.served == Served::NewLease { "new lease" } else { "held lease" };
                self.requests
                    .insert((host, m.request.number), Pending { attempt: Some(m.attempt), is_instant: false, served });
            }
            Output::SendReserve(m) => {
                let is_instant = m.wait_us == 0 && !m.start;
                self.report.instant_reserves += u64::from(self.counting && is_instant);
                self.requests
                    .insert((host, m.request.number), Pending { attempt: m.run, is_instant, served: "new lease" });
            }
            // The acknowledgements of one-way messages.
            Output::SendRelease { .. }
            | Output::SendRecall { .. }
            | Output::SendVeto { .. }
            | Output::SendStartAhead { .. } => {
                self.report.messages += counted;
            }
            Output::SendIntent { to, .. } => self.report.messages += counted * to.len() as u64,
            Output::Refuse { activation, refusal, .. } if !self.workload.script.is_empty() => {
                self.refused(*activation, *refusal)
            }
            Output::Event(CoreEvent::VetoFollowed { .. }) => self.report.vetoes_followed += counted,
            Output::Drained(_) => self.stopped(host),
            Output::Event(CoreEvent::VetoCounted { .. }) => self.report.vetoes += counted,
            Output::Refuse { activation, .. } => {
                if let Some(body) = self.bodies.get(activation).filter(|body| body.counted) {
                    let spec = &self.workload.actions[body.action].spec;
                    self.report.refused_beside_idle += u64::from(self.hosts.iter().any(|host| host.could_run(spec)));
                }
                self.report.refused += self.finish(*activation);
            }
            Output::Indeterminate { activation } => self.report.indeterminate += self.finish(*activation),
            Output::PublishAdvert { .. } => self.report.published += counted,
            Output::Event(CoreEvent::Evicting { .. }) => self.report.evicted += counted,
            Output::Event(
                CoreEvent::ContainerStarting { container, action } | CoreEvent::ContainerAdopted { container, action },
            ) => self.hosts[host]
                .containers
                .extend(self.workload.action(action).map(|a| (*container, (a.paused_mb, a.start_us)))),
            Output::RemoveContainer { container, .. } => {
                self.hosts[host].containers.remove(container);
            }
            Output::StartContainer { container, .. } if self.counting => {
                self.report.started += 1;
                let in_drain = self.hosts.iter().any(|host| host.node.draining());
                self.report.never_ran[usize::from(in_drain)] += 1;
                self.hosts[host].unused.insert(*container, in_drain);
            }
            Output::AdoptContainer { container, .. } => {
                self.step(host, Input::ContainerAdopted { container: *container, paused: false, was_running: false });
            }
            _ => {}
        }
    }

    fn apply_effect(&mut self, host: usize, effect: Effect) {
        let epoch = self.hosts[host].node.epoch();
        match effect {
            Effect::Send(to, input) => self.send(index(&to), input),
            Effect::Call(call) => self.send(index(&call.to), call.received(|action| self.workload.spec(action))),
            Effect::Respond(request, reply, execution) => {
                let to = index(&request.holder);
                if let Some(reply) = reply {
                    self.send(to, reply);
                }
                // Nothing is sent twice here, so no request joins a run.
                if let Some(Execution::Start { container, run, renewed_us }) = execution
                    && let Some(attempt) = self.requests.get(&(to, request.number)).and_then(|pending| pending.attempt)
                {
                    self.begin(host, container, run, attempt.activation, Some(Caller { request, renewed_us }));
                }
            }
            Effect::Intent { to, gossip, notice } => {
                let input = Input::IntentReceived { notice: notice.clone() };
                if gossip {
                    self.hosts[host].intents += 1;
                    self.publish(host, Key::intent(self.hosts[host].intents), notice.to_string(), Some(input.clone()));
                }
                for peer in to {
                    self.send(index(&peer), input.clone());
                }
            }
            Effect::Advert { slot, hash, advert } => {
                let input = Input::AdvertReceived { peer: name(host), epoch, slot, hash, advert };
                self.publish(host, Key::advert(slot), format!("{hash},{advert}"), Some(input));
            }
            Effect::StartAhead(to, message) => {
                self.send(index(&to), Input::StartAheadReceived { spec: self.workload.spec(&message.action), message })
            }
            Effect::Prices { page } => {
                let text = gossiped::prices_text(self.hosts[host].node.prices().page(page));
                let input = gossiped::prices(&text).map(|quotes| Input::PricesReceived { peer: name(host), quotes });
                self.publish(host, Key::prices(page), text, input);
            }
            Effect::List { page } => {
                let hashes: Arc<[_]> = self.hosts[host].node.adverts().page(page).collect();
                let text = gossiped::page_text(hashes.iter().copied());
                let input = Input::ListReceived { peer: name(host), epoch, page, hashes };
                self.publish(host, Key::list(page), text, Some(input));
            }
            Effect::Engine { container, call: call @ (EngineCall::Start | EngineCall::StartCell) } => {
                let (create, init) = self.start_times(host, container);
                // A cell has done all of a start but the loading of the code.
                let load = init / 20;
                if call == EngineCall::StartCell {
                    self.hosts[host].cells.insert(container, self.now + create + init - load);
                    return self.after(
                        create + init - load,
                        Event::Engine { host, epoch, input: call.result(container, true) },
                    );
                }
                let cell = self.hosts[host].cells.remove(&container);
                let (create, init) = cell.map_or((create, init), |ready| (ready.saturating_sub(self.now), load));
                self.after(create, Event::Engine { host, epoch, input: Input::ContainerCreated { container } });
                if let Some(&(held_mb, _)) = self.hosts[host].containers.get(&container) {
                    self.after(
                        create + init,
                        Event::Engine { host, epoch, input: Input::MemoryHeld { container, held_mb } },
                    );
                }
                self.after(create + init, Event::Engine { host, epoch, input: Input::ContainerReady { container } });
            }
            Effect::Engine { container, call } => {
                let mean_us =
                    if matches!(call, EngineCall::Remove | EngineCall::RemoveCell) { 40 * MS } else { 10 * MS };
                let delay = mean_us / 2 + self.random.below(mean_us);
                let input = match call {
                    EngineCall::Pause => Input::PauseEnded {
                        container,
                        charge_mb: self.hosts[host].containers.get(&container).map(|(mb, _)| *mb),
                    },
                    _ => call.result(container, true),
                };
                self.after(delay, Event::Engine { host, epoch, input });
            }
            Effect::Cut(_) => unreachable!("these loads have no streams"),
            Effect::RunLocal { container, run, activation } => self.begin(host, container, run, activation, None),
        }
    }

    /// How long the engine takes to create the container, and then its code to load.
    fn start_times(&mut self, host: usize, container: u64) -> (Micros, Micros) {
        if let Some((_, Some(start_us))) = self.hosts[host].containers.get(&container) {
            return (5 * MS, self.starts.within(start_us * 9 / 10, start_us * 11 / 10) - 5 * MS);
        }
        let mean_us = if let Load::Herd { start_us, .. } = self.setting.load { start_us } else { START_US };
        (mean_us / 3 + self.starts.below(mean_us / 2), mean_us / 6 + self.starts.below(mean_us / 2))
    }

    fn begin(&mut self, host: usize, container: u64, run: RunId, activation: ActivationId, caller: Option<Caller>) {
        let Some(body) = self.bodies.get(&activation) else { return };
        if body.counted {
            self.report.waited_us.push(self.now - body.arrived);
        }
        self.report.later_waits.extend(body.part.map(|part| (part, self.now - body.arrived)));
        if let Some(in_drain) = self.hosts[host].unused.remove(&container) {
            self.report.never_ran[usize::from(in_drain)] -= 1;
        }
        self.have_run.insert(body.action);
        let end = Event::RunEnds { host, epoch: self.hosts[host].node.epoch(), container, run, activation, caller };
        match &mut self.servers {
            Some(servers) => servers.begin(self.now, (host, container), body.runs_us, end),
            None => self.after(body.runs_us, end),
        }
    }

    fn served(&mut self, how: &'static str) {
        if self.counting {
            *self.report.served.entry(how).or_insert(0) += 1;
        }
    }

    /// Answers the activation's client. Returns 1 if the activation is measured, else 0.
    fn finish(&mut self, activation: ActivationId) -> u64 {
        self.workload.answered(self.now);
        let Some(body) = self.bodies.remove(&activation).filter(|body| body.counted) else { return 0 };
        self.report.took_us.push(self.now - body.arrived);
        1
    }

    fn publish_facts(&mut self, host: usize) {
        let here = &mut self.hosts[host];
        let (room, draining) = (here.node.memory().room(), here.node.draining());
        let text = gossiped::facts_text(draining, room);
        if here.facts != text {
            here.facts.clone_from(&text);
            let input = Input::PeerFacts { peer: name(host), epoch: here.node.epoch(), draining, room };
            self.publish(host, Key::FACTS, text, Some(input));
        }
    }

    fn publish(&mut self, host: usize, key: Key, text: String, input: Option<Input>) {
        if self.setting.sharing == Sharing::Mesh {
            self.gossip.set(self.now, host, key, text, input);
        }
    }

    fn send(&mut self, to: usize, input: Input) {
        self.report.messages += u64::from(self.counting);
        let delay = 200 + self.random.below(100);
        self.after(delay, Event::Input { to, input });
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.events.push(self.now + delay, event);
    }
}

impl Host {
    fn new(index: usize, epoch: Epoch, config: Arc<Config>, setting: &Setting) -> Self {
        let node = Node::new(name(index), epoch, config.clone(), setting.seed ^ ((index as u64 + 1) << 20));
        let node = if setting.vetoes { node } else { node.without_vetoes() };
        let (facts, containers, unused, cells) = Default::default();
        Self { node, wakes_at: u64::MAX, intents: 0, facts, config, containers, unused, cells }
    }

    /// Whether the action has a free slot here, or would fit if all idle containers gave way.
    fn could_run(&self, spec: &ActionSpec) -> bool {
        let mut busy_mb = 0;
        for container in self.node.containers().map(|view| view.container) {
            let state = container.state();
            if container.action == spec.action && state == Lifecycle::Warm && container.idle() > 0 {
                return true;
            }
            let comes_up = matches!(state, Lifecycle::Starting | Lifecycle::Initializing | Lifecycle::Resuming);
            if comes_up || !container.runs().is_empty() {
                busy_mb += container.memory_mb;
            }
        }
        busy_mb + spec.memory_mb <= self.config.memory_mb
    }
}

fn name(index: usize) -> NodeId {
    NodeId::new(&format!("n{index}"))
}

fn index(name: &NodeId) -> usize {
    name.as_str()[1..].parse().unwrap_or_default()
}
