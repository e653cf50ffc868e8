//! All that a simulation does, drawn from its seed before it begins: nodes, clocks, calls and faults. A plan is plain
//! data, so that a failure shrinks to the few events that matter.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use embermesh_chaos::fault::{Fault, How, Kind, Way};
use embermesh_chaos::generate;
use embermesh_chaos::scenario::Span;
use embermesh_chaos::stream::Reader;
use embermesh_host::rng;
use embermesh_node::config::{JournalSection, LimitsSection, ProtocolSection};

use super::engine::Fate;
use super::features::Features;
use super::host::name_of;
use super::service::Service;
use super::stack::{Stack, Talk};
use crate::azure::Shape;
use crate::rng::Rng;

/// Between two arrivals of the workload.
const MEAN_GAP_MS: f64 = 150.0;
/// Run times are the trace's divided by this factor, just as leases are shorter than in production.
const SHRUNK: f64 = 10.0;

/// The properties that a run checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Faults continue to the end. No safety invariant may be violated.
    Safety,
    /// All faults end, except perhaps one. All work must then finish.
    Liveness,
}

/// What a plan is drawn from.
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    pub mode: Mode,
    /// The seed's choice if not given.
    pub nodes: Option<usize>,
    /// How long calls and faults go on.
    pub length: Duration,
    /// Keeps only the events with these numbers.
    pub only: Option<Vec<usize>>,
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub mode: Mode,
    pub length: Duration,
    pub setting: Setting,
    pub features: Features,
    /// Each with its number, in order of time.
    pub events: Vec<(usize, Event)>,
}

#[derive(Debug, Clone)]
pub struct Setting {
    pub protocol: ProtocolSection,
    pub journal: JournalSection,
    pub limits: LimitsSection,
    /// Between two rounds of gossip.
    pub gossip: Duration,
    pub nodes: Vec<NodeSetting>,
    pub actions: Vec<ActionSetting>,
    /// The longest that a message is on its way.
    pub latency_ms: u64,
    /// Containers outlive their agents.
    pub adopts: bool,
    /// Running containers are charged their allowances, and some calls outgrow those.
    pub charges_use: bool,
    /// Nodes join with a token, call each other over TLS and seal their gossip.
    pub secured: bool,
    /// In liveness mode, the (from, to) link that stays cut.
    pub frozen: Option<(usize, usize)>,
}

#[derive(Debug, Clone, Copy)]
pub struct NodeSetting {
    pub drift_ppm: i64,
    pub wall_off_s: i64,
    pub memory_mb: u64,
    pub swap_mb: u64,
}

#[derive(Debug, Clone)]
pub struct ActionSetting {
    pub name: String,
    pub memory_mb: u64,
    pub concurrency: u32,
    pub timeout_ms: u64,
    pub idempotent: bool,
    shape: Shape,
}

#[derive(Debug, Clone)]
pub struct Event {
    /// Since the mesh was ready.
    pub at_ms: u64,
    pub what: Op,
}

#[derive(Debug, Clone)]
pub enum Op {
    Call {
        node: usize,
        action: usize,
        wait: Waiting,
        work_ms: u64,
        fate: Fate,
    },
    Stream {
        node: usize,
        ms: u64,
        reader: Reader,
    },
    /// Without an action, of the service. A broken revision fails its trial.
    Deploy {
        node: usize,
        action: Option<usize>,
        is_broken: bool,
    },
    MoveVolume {
        to: usize,
    },
    Talk(Talk),
    Fault(Box<Fault>),
}

/// How long a caller waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    ToTheEnd,
    /// After this time the activation continues asynchronously.
    Until(u64),
    /// After this time the caller disconnects.
    HangsUp(u64),
    NotAtAll,
}

impl Plan {
    pub fn draw(options: &Options) -> Self {
        let mut random = Rng::new(options.seed, "plan");
        let drawn = random.within(3, 5) as usize;
        let nodes = options.nodes.unwrap_or(drawn);
        let mut setting = Setting::draw(&mut random, nodes, options);
        let length_ms = u64::try_from(options.length.as_millis()).unwrap_or(u64::MAX);
        let mut events = calls(&mut random, &mut setting, length_ms);
        events.extend(faults(&mut random, &setting, length_ms));
        let (service, streams) = Service::draw(options, &mut setting).unzip();
        events.extend(streams.into_iter().flatten());
        events.extend(deployments(options, &events));
        events.extend(sickness(options, nodes, length_ms));
        let (stack, talks) = Stack::draw(options, &setting).unzip();
        events.extend(talks.into_iter().flatten());
        events.sort_by_key(|event| event.at_ms);
        let kept = |number: &usize| options.only.as_ref().is_none_or(|only| only.contains(number));
        let events = events.into_iter().enumerate().filter(|(number, _)| kept(number)).collect();
        let features = Features::draw(options, &mut setting, service, stack);
        Self { seed: options.seed, mode: options.mode, length: options.length, setting, features, events }
    }
}

impl NodeSetting {
    pub(super) fn wall_off_us(&self) -> i64 {
        self.wall_off_s * 1_000_000
    }
}

impl Setting {
    fn draw(random: &mut Rng, nodes: usize, options: &Options) -> Self {
        let frozen = (options.mode == Mode::Liveness && nodes > 2 && random.chance(50)).then(|| two(random, nodes));
        Self {
            protocol: protocol(),
            // A 202 that finds no slot waits for twice as long.
            limits: LimitsSection { timeout_max: Some(Duration::from_secs(300)), ..LimitsSection::default() },
            journal: JournalSection {
                copies: Some(1 + u32::from(options.seed % 2 == 1)),
                takeover_after: Duration::from_secs(1),
                abandon_after: Duration::from_secs(40),
            },
            gossip: Duration::from_millis(100),
            nodes: (0..nodes).map(|_| NodeSetting::draw(random)).collect(),
            actions: actions(random),
            latency_ms: random.within(1, 8),
            adopts: random.chance(50),
            charges_use: Rng::new(options.seed, "charges").chance(70),
            // Cryptography makes a seed about three times slower in a debug build.
            secured: options.seed % 25 == 7,
            frozen,
        }
    }
}

impl NodeSetting {
    /// Clock rates within ρ, often at its ends; wall clocks off by hours.
    fn draw(random: &mut Rng) -> Self {
        let drift_ppm = match random.below(4) {
            0 => 10_000,
            1 => -10_000,
            2 => 0,
            _ => random.below(20_001) as i64 - 10_000,
        };
        let wall_off_s = if random.chance(50) { 0 } else { random.below(6 * 3600) as i64 - 3 * 3600 };
        Self { drift_ppm, wall_off_s, memory_mb: [512, 768, 1024, 2048][random.index(4)], swap_mb: 0 }
    }
}

/// Production's settings, scaled down so that a minute becomes seconds. Margins are little more than ρ requires, since
/// the simulation steps by a millisecond.
pub(super) fn protocol() -> ProtocolSection {
    let ms = Duration::from_millis;
    ProtocolSection {
        ttl: ms(1_000),
        margin: ms(12),
        grace: ms(13),
        max_lease_age: ms(4_000),
        window: ms(300),
        urgent_window: ms(50),
        max_hold: ms(1_000),
        pause_grace: ms(600),
        concurrent_grace: Some(ms(1_000)),
        idle_timeout: Some(ms(2_000)),
        queue_per_action: 12,
        wait: ms(300),
        max_memory_wait: ms(800),
        drain_deadline: ms(3_000),
        ..ProtocolSection::default()
    }
}

/// Draws actions in the shape of `azure`. Their number is such that one to three get most calls.
fn actions(random: &mut Rng) -> Vec<ActionSetting> {
    let count = [20, 100, 300][random.index(3)];
    let drawn = (0..count).map(|rank| {
        let shape = Shape::draw(rank, count, random);
        ActionSetting {
            name: format!("a{}", rank + 1),
            memory_mb: shape.memory_mb.clamp(128.0, 512.0) as u64,
            concurrency: [1, 1, 2, 4][random.index(4)],
            timeout_ms: 1_500,
            idempotent: random.chance(40),
            shape,
        }
    });
    drawn.collect()
}

/// Draws arrivals in the trace's shape, with occasional simultaneous bursts. Drops actions that are never called.
fn calls(random: &mut Rng, setting: &mut Setting, length_ms: u64) -> Vec<Event> {
    let mut arrivals = Vec::new();
    for (rank, action) in setting.actions.iter().enumerate() {
        let mean_ms = MEAN_GAP_MS / action.shape.share;
        // Start at a random point in the first gap, as in a steady state.
        let mut at_ms = (mean_ms * action.shape.gap(random) * random.unit()) as u64;
        while at_ms < length_ms {
            arrivals.push((at_ms, rank));
            at_ms += (mean_ms * action.shape.gap(random)) as u64 + 1;
        }
    }
    arrivals.sort_unstable();
    let called: BTreeSet<usize> = arrivals.iter().map(|(_, rank)| *rank).collect();
    setting.actions = called.iter().map(|rank| setting.actions[*rank].clone()).collect();
    let mut events = Vec::new();
    for (at_ms, rank) in arrivals {
        let action = called.range(..rank).count();
        let herd = if random.chance(15) { random.within(4, 20) } else { 1 };
        let here = random.index(setting.nodes.len());
        for _ in 0..herd {
            let node = if random.chance(70) { here } else { random.index(setting.nodes.len()) };
            events.push(Event { at_ms, what: call(random, setting, node, action) });
        }
    }
    events
}

fn call(random: &mut Rng, setting: &Setting, node: usize, action: usize) -> Op {
    let ActionSetting { shape, timeout_ms, .. } = &setting.actions[action];
    let work_ms = (shape.run_s(random) * 1_000.0 / SHRUNK) as u64;
    // Some runs exceed their timeout.
    let work_ms = if random.chance(1) { timeout_ms + 700 } else { work_ms.clamp(1, timeout_ms - 100) };
    let fate = match random.below(100) {
        0 => Fate::Breaks,
        1..4 => Fate::UnwillingOnce,
        _ => Fate::Answers,
    };
    let wait = match random.below(100) {
        0..55 => Waiting::ToTheEnd,
        55..65 => Waiting::Until(random.within(20, 500)),
        65..72 => Waiting::HangsUp(random.within(1, 400)),
        _ => Waiting::NotAtAll,
    };
    Op::Call { node, action, wait, work_ms, fate }
}

fn faults(random: &mut Rng, setting: &Setting, length_ms: u64) -> Vec<Event> {
    let mut events = Vec::new();
    // The fault rate varies by seed.
    let mean_gap_ms = [400.0, 1_000.0, 2_500.0][random.index(3)];
    let mut at_ms = 0;
    loop {
        at_ms += (random.exponential() * mean_gap_ms) as u64 + 50;
        if at_ms >= length_ms {
            return events;
        }
        let drawn = fault(random, setting, at_ms).into_iter();
        events.extend(drawn.map(|fault| Event { at_ms: fault.at.as_ms(), what: Op::Fault(fault.into()) }));
    }
}

/// Functions are deployed beside some of their calls.
fn deployments(options: &Options, events: &[Event]) -> Vec<Event> {
    if Features::are_left_out(options) {
        return Vec::new();
    }
    let mut random = Rng::new(options.seed, "deployments");
    let beside = |event: &Event| match event.what {
        Op::Call { node, action, .. } if random.chance(1) => Some(Event {
            at_ms: event.at_ms,
            what: Op::Deploy { node, action: Some(action), is_broken: random.chance(25) },
        }),
        _ => None,
    };
    events.iter().filter_map(beside).collect()
}

/// In some seeds a node is sick for long enough to be put aside, and meanwhile meets the other faults.
fn sickness(options: &Options, nodes: usize, length_ms: u64) -> Option<Event> {
    let (mut random, hows) = (Rng::new(options.seed, "sickness"), Kind::Sick.variants());
    if Features::are_left_out(options) || nodes < 2 || !random.chance(50) {
        return None;
    }
    let (how, at_ms) = (hows[random.index(hows.len())], random.below(length_ms / 3 + 1));
    let times = [at_ms, random.within(4_000, 10_000)];
    let fault = generate::sickness(&mut rng::Rng::new(random.next()), how, times, (0..nodes).map(name_of).collect());
    Some(Event { at_ms, what: Op::Fault(fault.into()) })
}

/// One fault, or several that belong together. Unlike a scenario's, these may overlap in any way.
fn fault(random: &mut Rng, setting: &Setting, at_ms: u64) -> Vec<Fault> {
    let (count, all) = (setting.nodes.len(), (0..setting.nodes.len()).map(name_of));
    let (node, peer) = two(random, count);
    let ms = [random.within(50, 400), random.within(400, 2_000), random.within(2_000, 5_000)][random.index(3)];
    let down_ms = random.within(20, 2_500);
    let new = |kind, how, ms| Fault { how, ..Fault::new(kind, Span::ms(at_ms), Span::ms(ms), vec![name_of(node)]) };
    let link = |kind, way| Fault { from: vec![name_of(peer)], way: Some(way), ..new(kind, None, ms) };
    let one_of = |random: &mut Rng, hows: &[How]| Some(hows[random.index(hows.len())]);
    let one = match random.below(115) {
        0..8 => link(Kind::Partition, Way::Send),
        8..16 => link(Kind::Partition, Way::Both),
        16..26 => Fault {
            from: Vec::new(),
            ..link(Kind::Partition, [Way::Receive, Way::Send, Way::Both, Way::Both][random.index(4)])
        },
        26..34 => {
            return (0..random.within(2, 5))
                .map(|_| swizzled(random, count, link(Kind::Partition, Way::Send)))
                .collect();
        }
        34..42 => Fault { how: Some(How::Hold), lasts: Span::ms(ms.min(3_000)), ..link(Kind::Partition, Way::Both) },
        42..45 => Fault { jitter: Some(Span::ms(random.within(20, 300))), ..link(Kind::Delay, Way::Both) },
        45..47 => {
            let jitter = Some(Span::ms(random.within(20, 300)));
            return all
                .map(|id| Fault { nodes: vec![id], way: Some(Way::Send), jitter, ..new(Kind::Delay, None, ms) })
                .collect();
        }
        47..54 => {
            let [loss, duplicate] = [(); 2].map(|()| Some(random.below(60) as f64 / 100.0));
            return all
                .map(|id| Fault { nodes: vec![id], way: Some(Way::Send), loss, duplicate, ..new(Kind::Loss, None, ms) })
                .collect();
        }
        54..60 => new(Kind::Kill, None, down_ms),
        60..65 => new(Kind::Kill, Some(How::Power), down_ms),
        65 => new(Kind::Wipe, None, down_ms),
        // These allow time for the shutdown.
        66..70 => new(
            Kind::Kill,
            one_of(random, &[How::Term, How::Term, How::Leave]),
            Span(setting.protocol.drain_deadline).as_ms() + 2_000 + down_ms,
        ),
        70..76 => new(Kind::Stop, None, random.within(300, 4_000)),
        76..84 => new(Kind::Engine, one_of(random, &[How::Stall, How::Slow, How::Fail, How::Doubt]), ms),
        84..90 => new(Kind::Engine, Some(How::Kill), 1),
        90..95 => new(Kind::Disk, None, ms),
        95..97 => new(Kind::Kill, one_of(random, &[How::Drain, How::Force]), down_ms),
        97..100 => Fault {
            action: setting.actions.get(random.index(setting.actions.len())).map(|action| action.name.clone()),
            ..new(Kind::Update, None, 1)
        },
        _ => generate::on_messages(
            &mut rng::Rng::new(random.next()),
            Fault { nodes: all.collect(), ..new(Kind::Message, None, ms) },
        ),
    };
    vec![one]
}

/// One of several cuts that begin one after another, and end in a different order.
fn swizzled(random: &mut Rng, nodes: usize, cut: Fault) -> Fault {
    let (from, to) = two(random, nodes);
    let (at, lasts) =
        (Span::ms(cut.at.as_ms() + random.below(800)), Span::ms(random.within(100, cut.lasts.as_ms() + 200)));
    Fault { nodes: vec![name_of(from)], from: vec![name_of(to)], at, lasts, ..cut }
}

fn two(random: &mut Rng, nodes: usize) -> (usize, usize) {
    let first = random.index(nodes);
    let second = (first + 1 + random.index((nodes - 1).max(1))) % nodes;
    (first, second)
}

impl Event {
    pub fn is_fault(&self) -> bool {
        matches!(self.what, Op::Fault(_))
    }
}

/// Prints the settings drawn from the seed, which no event shows.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}, {:?} mode: {}{}", self.seed, self.mode, self.setting, self.features)
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} nodes, messages up to {} ms", self.nodes.len(), self.latency_ms)?;
        write!(f, ", containers {} their agents", if self.adopts { "outlive" } else { "end with" })?;
        if self.charges_use {
            write!(f, " and are charged by use")?;
        }
        if let Some(copies) = self.journal.copies {
            write!(f, ", journal.copies = {copies}")?;
        }
        write!(f, ", {}", if self.secured { "secured" } else { "open" })?;
        if let Some((from, to)) = self.frozen {
            write!(f, ", {} to {} stays cut", name_of(from), name_of(to))?;
        }
        for (n, node) in self.nodes.iter().enumerate() {
            let NodeSetting { drift_ppm, wall_off_s, memory_mb, .. } = node;
            write!(f, "; {} {memory_mb} MB, clock {drift_ppm:+} ppm, wall {wall_off_s:+} s", name_of(n))?;
        }
        for action in &self.actions {
            let ActionSetting { name, memory_mb, concurrency, idempotent, shape, .. } = action;
            let again = if *idempotent { ", idempotent" } else { "" };
            let work_ms = shape.median_s * 1_000.0 / SHRUNK;
            write!(f, "; {name} {memory_mb} MB, {concurrency} slots, about {work_ms:.0} ms{again}")?;
        }
        Ok(())
    }
}
