//! Nodes, time, the network and the engine. Executes the cores' outputs as the driver does, over a lossless network and
//! an engine that never fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::container::Lifecycle;
use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::output::{Advert, Attempt, Event as Noted, Output, ReserveAnswer, RunAnswer, Served};
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{ActionHash, ActivationId, Config, Epoch, Input, Micros, Node, NodeId, RequestId, RunId, Time};

use super::gossip::{Domain, Key, News, Told};
use super::tally::{Report, Spread};
use super::workload::{Call, Workload};
use super::{Load, Random, Setting, Sharing};

/// How often a node publishes its free memory, and at what granularity. Both match `embermesh-node`.
const FACTS_EVERY: Micros = 500 * MS;
const ROOM_STEP_MB: u64 = 128;
/// The mean start time. Each start takes 0.5 to 1.5 times as long.
const START_US: Micros = 300 * MS;
const EPOCH: Epoch = Epoch(1);

pub(super) struct World<'a> {
    setting: &'a Setting,
    now: u64,
    hosts: Vec<Host>,
    /// Has no members where nodes share nothing.
    gossip: Domain,
    workload: Workload,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    /// Activations under way.
    bodies: BTreeMap<ActivationId, Body>,
    /// Requests in flight, by requester.
    asked: BTreeMap<(usize, u64), Asked>,
    activations: u128,
    random: Random,
    /// How long starts take: the n-th takes as long in a mesh as in its perfect pool.
    starts: Random,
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
    memory_mb: u64,
}

struct Body {
    runs_us: u64,
    arrived: u64,
    counted: bool,
}

struct Asked {
    attempt: Option<Attempt>,
    /// The request asks for a slot that is free at once.
    probe: bool,
    served: &'static str,
}

enum Event {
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
    /// A run ends, and its caller is notified.
    RunEnds {
        host: usize,
        container: u64,
        run: RunId,
        activation: ActivationId,
        ask: Option<Caller>,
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
            Sharing::Nothing => (setting.nodes, 0, 1),
        };
        let workload = Workload::new(setting);
        let memory_mb = workload.memory_mb(setting.containers) * each as u64;
        let parallel_starts = Config::default().parallel_starts * each;
        let adverts_per_peer = setting.adverts;
        let config = Arc::new(Config { memory_mb, parallel_starts, adverts_per_peer, ..Config::default() });
        let hosts = (0..hosts).map(|n| Host {
            node: Node::new(name(n), EPOCH, config.clone(), setting.seed ^ ((n as u64 + 1) << 20)),
            wakes_at: u64::MAX,
            intents: 0,
            facts: String::new(),
            memory_mb,
        });
        let mut world = Self {
            setting,
            now: 0,
            hosts: hosts.collect(),
            gossip: Domain::new((0..members).map(|n| name(n).to_string()).collect(), setting.seed),
            workload,
            events: BTreeMap::new(),
            sequence: 0,
            bodies: BTreeMap::new(),
            asked: BTreeMap::new(),
            activations: 0,
            random: Random::new(setting.seed, 4),
            starts: Random::new(setting.seed, 6),
            memory_mb: 0,
            memory_since: 0,
            counting: false,
            report: Report { nodes: setting.nodes, seconds: setting.seconds, ..Report::default() },
        };
        world.form(members);
        if setting.containers > 0 {
            world.adopt();
        }
        world
    }

    /// Makes the members known to each other.
    fn form(&mut self, members: usize) {
        for host in 0..members {
            for peer in (0..members).filter(|p| *p != host) {
                self.step(host, Input::PeerUp { peer: name(peer), epoch: EPOCH });
            }
            self.publish(host, Key::REGISTRY, "0123456789abcdef".to_owned(), News::Other);
            let first = self.random.below(FACTS_EVERY);
            self.after(first, Event::Facts { host });
        }
    }

    /// Spreads the containers of the beginning over the nodes, warm, as if they had outlived a restart.
    fn adopt(&mut self) {
        let copies = self.workload.copies(self.setting.containers).into_iter().enumerate();
        let mut actions: Vec<usize> = copies.flat_map(|(action, count)| std::iter::repeat_n(action, count)).collect();
        for last in (1..actions.len()).rev() {
            actions.swap(last, self.random.below(last as u64 + 1) as usize);
        }
        for (nth, action) in actions.into_iter().enumerate() {
            let spec = self.workload.actions[action].spec.clone();
            self.step(nth % self.hosts.len(), Input::ContainerFound { found: nth as u64, spec });
        }
    }

    pub(super) fn play(mut self) -> Report {
        let from = self.setting.warm_up_s * SECOND;
        let until = from + self.setting.seconds * SECOND;
        self.go_on_until(from);
        self.count(true);
        self.go_on_until(until);
        self.count(false);
        // Let pending activations finish. Only their results are still counted.
        self.settle(until + 120 * SECOND);
        self.report.spread = Spread { us: until - from, ..self.gossip.spread };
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

    fn go_on_until(&mut self, until: u64) {
        while let Some(next) = self.next_at().filter(|at| *at <= until) {
            self.now = self.now.max(next);
            if self.workload.next_at() == next {
                self.arrive();
            } else {
                self.happen(next);
            }
        }
        self.now = until;
    }

    /// Runs without new arrivals until all measured activations have finished, but not past `until`.
    fn settle(&mut self, until: u64) {
        let open = |world: &Self| world.bodies.values().any(|body| body.counted);
        while open(self) {
            let Some(next) = self.next_but_calls().filter(|at| *at <= until) else { return };
            self.now = self.now.max(next);
            self.happen(next);
        }
    }

    fn next_at(&self) -> Option<u64> {
        let other = self.next_but_calls().unwrap_or(u64::MAX);
        Some(other.min(self.workload.next_at())).filter(|at| *at < u64::MAX)
    }

    fn next_but_calls(&self) -> Option<u64> {
        let event = self.events.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        Some(event.min(self.gossip.next_at())).filter(|at| *at < u64::MAX)
    }

    /// Processes the next event other than a client call.
    fn happen(&mut self, at: u64) {
        if self.gossip.next_at() == at {
            for told in self.gossip.step() {
                self.told(told);
            }
            return;
        }
        let Some((_, event)) = self.events.pop_first() else { return };
        match event {
            Event::Input { to, input } => self.hear(to, input),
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
            Event::RunEnds { host, container, run, activation, ask } => {
                self.step(host, Input::RunFinished { container, run, end: RunEnd::Answered });
                match ask {
                    None => self.ended(activation),
                    Some(Caller { request, renewed_us }) => {
                        let to = index(&request.holder);
                        let end = RemoteEnd::Answered { renewed_us };
                        self.send(to, Input::RunAnswered { request, end });
                    }
                }
            }
        }
    }

    fn arrive(&mut self) {
        let Some(Call { action, node, runs_us }) = self.workload.next() else { return };
        let (spec, host) = (self.workload.actions[action].spec.clone(), node % self.hosts.len());
        self.activations += 1;
        let activation = ActivationId(self.activations);
        self.bodies.insert(activation, Body { runs_us, arrived: self.now, counted: self.counting });
        self.report.arrived += u64::from(self.counting);
        if self.counting && self.setting.sharing == Sharing::Mesh {
            let idle = |c: &embermesh_core::node::ContainerView<'_>| match c.container.state() {
                Lifecycle::Warm => c.container.idle() > 0,
                state => state == Lifecycle::Paused,
            };
            let has = self.hosts[host].node.containers().any(|c| c.container.action == spec.action && idle(&c));
            self.report.none_here += u64::from(!has);
        }
        let input = Input::InvokeRequested { activation, spec, body_bytes: 200, attempt: 0, journaled: false };
        self.step(host, input);
    }

    /// Delivers a gossip update to a node.
    fn told(&mut self, told: Told) {
        let (to, peer) = (told.to, name(told.of));
        let input = match told.news {
            News::Advert(slot, hash, advert) => Input::AdvertReceived { peer, epoch: EPOCH, slot, hash, advert },
            News::Facts { draining, room_mb } => Input::PeerFacts { peer, epoch: EPOCH, draining, room_mb },
            News::Intent(notice) => Input::IntentReceived { notice },
            News::Other => return,
        };
        self.step(to, input);
    }

    /// Delivers a peer's message or a local input to a node.
    fn hear(&mut self, to: usize, input: Input) {
        match &input {
            Input::ReserveGranted { request, .. } => {
                let asked = self.asked.get(&(to, request.number));
                if asked.is_some_and(|asked| asked.attempt.is_none()) {
                    self.asked.remove(&(to, request.number));
                }
            }
            Input::ReserveDenied { request, .. } => {
                let asked = self.asked.remove(&(to, request.number));
                if self.counting && asked.is_some_and(|asked| asked.probe) {
                    self.report.stale += 1;
                }
            }
            Input::RunAnswered { request, end } => {
                let asked = self.asked.remove(&(to, request.number));
                if let (Some(Asked { attempt: Some(attempt), served, .. }), RemoteEnd::Answered { .. }) = (asked, end) {
                    self.served(served);
                    self.ended(attempt.activation);
                }
            }
            _ => {}
        }
        self.step(to, input);
    }

    fn step(&mut self, host: usize, input: Input) {
        let mut outputs = Vec::new();
        let before_mb = self.hosts[host].node.memory_used_mb();
        self.hosts[host].node.handle(Time(self.now), input, &mut outputs);
        let used_mb = self.hosts[host].node.memory_used_mb();
        if used_mb != before_mb {
            self.count_memory();
            self.memory_mb = self.memory_mb + used_mb - before_mb;
        }
        self.report.steps += u64::from(self.counting);
        for output in outputs {
            self.carry_out(host, output);
        }
        if let Some(Time(at)) = self.hosts[host].node.next_deadline()
            && at < self.hosts[host].wakes_at
        {
            self.hosts[host].wakes_at = at;
            self.after(at.saturating_sub(self.now), Event::Wake { host });
        }
    }

    fn carry_out(&mut self, host: usize, output: Output) {
        match output {
            Output::RunLocal { activation, run, container, served, .. } => {
                self.served(match served {
                    Served::Cold => "started for it",
                    Served::Resumed => "resumed for it",
                    _ => "own container",
                });
                self.begin(host, container, run, activation, None);
            }
            Output::SendRun(m) => {
                let attempt = m.attempt;
                let served = if m.served == Served::NewLease { "new lease" } else { "held lease" };
                let asked = Asked { attempt: Some(attempt), probe: false, served };
                self.asked.insert((host, m.request.number), asked);
                self.send(index(&m.to), Input::RunReceived(m.message));
            }
            Output::SendReserve(m) => {
                let probe = m.wait_us == 0 && !m.start;
                self.report.asked += u64::from(self.counting && probe);
                let asked = Asked { attempt: m.run, probe, served: "new lease" };
                self.asked.insert((host, m.request.number), asked);
                let spec = self.workload.spec(&m.action);
                self.send(index(&m.to), Input::ReserveReceived { reserve: m.message, spec });
            }
            Output::AnswerReserve { request, answer } => self.answer_reserve(host, request, answer),
            Output::AnswerRun { request, answer } => self.answer_run(host, request, answer),
            Output::Refuse { activation, .. } => {
                self.workload.answered(self.now);
                if self.bodies.remove(&activation).is_some_and(|body| body.counted) {
                    self.report.refused += 1;
                }
            }
            Output::Indeterminate { activation } => {
                self.workload.answered(self.now);
                if self.bodies.remove(&activation).is_some_and(|body| body.counted) {
                    self.report.indeterminate += 1;
                }
            }
            Output::PublishAdvert { slot, hash, advert } => self.publish_advert(host, slot, hash, advert),
            Output::Event(Noted::Evicting { .. }) => self.report.evicted += u64::from(self.counting),
            Output::StartContainer { container, .. } => {
                self.report.started += u64::from(self.counting);
                let mean_us = if let Load::Herd { start_us, .. } = self.setting.load { start_us } else { START_US };
                let create = mean_us / 3 + self.starts.below(mean_us / 2);
                let init = mean_us / 6 + self.starts.below(mean_us / 2);
                self.after(create, Event::Input { to: host, input: Input::ContainerCreated { container } });
                self.after(create + init, Event::Input { to: host, input: Input::ContainerReady { container } });
            }
            Output::AdoptContainer { container, .. } => {
                self.step(host, Input::ContainerAdopted { container, paused: false });
            }
            Output::PauseContainer { container } => {
                self.engine(host, 10 * MS, Input::PauseEnded { container, ok: true })
            }
            Output::ResumeContainer { container } => {
                self.engine(host, 10 * MS, Input::ResumeEnded { container, ok: true });
            }
            Output::RemoveContainer { container } => self.engine(host, 40 * MS, Input::RemoveEnded { container }),
            other => self.tell_peers(host, other),
        }
    }

    /// Sends one-way messages. Each is acknowledged.
    fn tell_peers(&mut self, host: usize, output: Output) {
        let me = name(host);
        match output {
            Output::SendRelease { to, release } => self.send_acknowledged(&to, Input::ReleaseReceived(release)),
            Output::SendRecall { to, recall } => {
                self.send_acknowledged(&to, Input::RecallReceived(recall));
            }
            Output::SendIntent { to, gossip, notice } => {
                if gossip {
                    self.hosts[host].intents += 1;
                    let key = Key::intent(self.hosts[host].intents);
                    self.publish(host, key, notice.to_string(), News::Intent(notice.clone()));
                }
                for peer in to {
                    self.send_acknowledged(&peer, Input::IntentReceived { notice: notice.clone() });
                }
            }
            Output::SendVeto { to, container, round, hold_us } => {
                self.send_acknowledged(&to, Input::VetoReceived { from: me, container, round, hold_us });
            }
            Output::SendNotice { to, notice } => self.send(index(&to), Input::NoticeReceived(notice)),
            Output::AnswerNotice { to, hash, advice } => self.send(index(&to), Input::NoticeAnswered { hash, advice }),
            _ => {}
        }
    }

    fn answer_reserve(&mut self, host: usize, request: RequestId, answer: ReserveAnswer) {
        let to = index(&request.holder);
        match answer {
            ReserveAnswer::Denied(denial) => {
                self.send(to, Input::ReserveDenied { request, denial });
            }
            ReserveAnswer::Granted { granted, run, .. } => {
                let attempt = self.asked.get(&(to, request.number)).and_then(|asked| asked.attempt);
                let number = granted.container.number;
                let granted = Input::ReserveGranted { request: request.clone(), granted };
                self.send(to, granted);
                if let (Some(run), Some(attempt)) = (run, attempt) {
                    let caller = Caller { request, renewed_us: 0 };
                    self.begin(host, number, run, attempt.activation, Some(caller));
                }
            }
        }
    }

    fn answer_run(&mut self, host: usize, request: RequestId, answer: RunAnswer) {
        let to = index(&request.holder);
        match answer {
            RunAnswer::Accepted { run, container, renewed_us } => {
                let attempt = self.asked.get(&(to, request.number)).and_then(|asked| asked.attempt);
                let Some(attempt) = attempt else { return };
                self.begin(host, container, run, attempt.activation, Some(Caller { request, renewed_us }));
            }
            // Nothing is sent twice here.
            RunAnswer::Joined { .. } => {}
            RunAnswer::Refused(refusal) => {
                self.send(to, Input::RunAnswered { request, end: RemoteEnd::Refused(refusal) });
            }
        }
    }

    fn begin(&mut self, host: usize, container: u64, run: RunId, activation: ActivationId, ask: Option<Caller>) {
        let Some(body) = self.bodies.get(&activation) else { return };
        if body.counted {
            self.report.waited_us.push(self.now - body.arrived);
        }
        let runs_us = body.runs_us;
        self.after(runs_us, Event::RunEnds { host, container, run, activation, ask });
    }

    fn served(&mut self, how: &'static str) {
        if self.counting {
            *self.report.served.entry(how).or_insert(0) += 1;
        }
    }

    fn ended(&mut self, activation: ActivationId) {
        self.workload.answered(self.now);
        if self.bodies.remove(&activation).is_some_and(|body| body.counted) {
            self.report.answered += 1;
        }
    }

    fn publish_advert(&mut self, host: usize, slot: usize, hash: ActionHash, advert: Advert) {
        self.report.published += u64::from(self.counting);
        self.publish(host, Key::advert(slot), format!("{hash},{advert}"), News::Advert(slot, hash, advert));
    }

    fn publish_facts(&mut self, host: usize) {
        let here = &mut self.hosts[host];
        let room_mb = here.memory_mb.saturating_sub(here.node.memory_used_mb()) / ROOM_STEP_MB * ROOM_STEP_MB;
        let text = format!("0,{room_mb}");
        if here.facts != text {
            here.facts.clone_from(&text);
            self.publish(host, Key::FACTS, text, News::Facts { draining: false, room_mb });
        }
    }

    fn publish(&mut self, host: usize, key: Key, text: String, news: News) {
        if self.setting.sharing == Sharing::Mesh {
            self.gossip.set(self.now, host, key, text, news);
        }
    }

    fn engine(&mut self, host: usize, takes: u64, input: Input) {
        let takes = takes / 2 + self.random.below(takes);
        self.after(takes, Event::Input { to: host, input });
    }

    fn send_acknowledged(&mut self, to: &NodeId, input: Input) {
        self.tell_messages(1);
        self.send(index(to), input);
    }

    fn send(&mut self, to: usize, input: Input) {
        self.tell_messages(1);
        let delay = self.delay();
        self.after(delay, Event::Input { to, input });
    }

    fn tell_messages(&mut self, count: u64) {
        self.report.messages += if self.counting { count } else { 0 };
    }

    fn delay(&mut self) -> u64 {
        200 + self.random.below(100)
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }
}

fn name(index: usize) -> NodeId {
    NodeId::new(&format!("n{index}"))
}

fn index(name: &NodeId) -> usize {
    name.as_str()[1..].parse().unwrap_or_default()
}
