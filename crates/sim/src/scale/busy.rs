//! One busy app at default settings, beside servers that are always on behind a balancer that picks the fewest connections.

use std::fmt::Write as _;
use std::ops::Range;

use embermesh_core::Micros;
use embermesh_core::time::{MS, SECOND};

use super::servers::Servers;
use super::stats::quantile;
use super::workload::Workload;
use super::{Load, Setting, Sharing, run_all};
use crate::rng::Rng;

const NODES: usize = 3;
/// The load begins then, when the app has been started.
pub(super) const BEGINS_US: Micros = 10 * SECOND;
const MEASURED_S: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct App {
    pub concurrency: u32,
    /// The requests that one server works on at once.
    pub workers: usize,
    pub work: Work,
    /// Otherwise the work is a wait for the database.
    pub computes: bool,
    /// The requests that the database works on at full speed.
    pub database: f64,
    pub cores: [f64; NODES],
    /// The first server that gets a request takes so many times as long.
    pub first_slowdown: f64,
    pub start_us: Micros,
    /// The containers that are there before the load.
    pub copies: usize,
    pub clients: Clients,
    /// The nodes at which requests arrive.
    pub entrances: usize,
    /// The servers behind the balancer.
    pub always_on: usize,
}

/// How long requests take by themselves.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Work {
    /// Within a twentieth of this.
    Even(Micros),
    Exponential(Micros),
    /// Every tenth takes this long, and the others 5 ms.
    Mixed(Micros),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Clients {
    /// Requests at random times.
    PerSecond(f64),
    /// Each sends its next request when it has its answer.
    Callers(usize),
}

/// Means over the seeds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Figures {
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    pub containers: f64,
}

pub const ONE_WORKER: App = App {
    concurrency: 80,
    workers: 1,
    work: Work::Even(200 * MS),
    computes: false,
    database: f64::INFINITY,
    cores: [8.0; NODES],
    first_slowdown: 1.0,
    start_us: 500 * MS,
    copies: 1,
    clients: Clients::PerSecond(15.0),
    entrances: NODES,
    always_on: 5,
};
pub const ASYNC: App = App { workers: 80, always_on: 1, ..ONE_WORKER };
pub const FUNCTION: App = App { concurrency: 1, work: Work::Even(100 * MS), ..ONE_WORKER };

/// Apps whose requests queue inside a server.
pub const QUEUEING: [(&str, App); 9] = [
    ("one worker, 3 × its capacity", ONE_WORKER),
    ("one worker, 10 ×", App { clients: Clients::PerSecond(50.0), always_on: 13, ..ONE_WORKER }),
    ("one worker, 3 ×, starts of 5 s", App { start_us: 5 * SECOND, ..ONE_WORKER }),
    ("one worker, 3 callers", App { clients: Clients::Callers(3), always_on: 3, ..ONE_WORKER }),
    ("one worker, 12 callers", App { clients: Clients::Callers(12), always_on: 12, ..ONE_WORKER }),
    ("one worker, mixed paths", App { work: Work::Mixed(500 * MS), clients: Clients::PerSecond(55.0), ..ONE_WORKER }),
    (
        "four workers, 3 ×",
        App {
            workers: 4,
            work: Work::Exponential(200 * MS),
            clients: Clients::PerSecond(60.0),
            always_on: 4,
            ..ONE_WORKER
        },
    ),
    ("threads that compute, 3 ×", App { computes: true, always_on: 5, ..ASYNC }),
    ("a function, 6 callers", App { start_us: 700 * MS, clients: Clients::Callers(6), always_on: 6, ..FUNCTION }),
];

/// Apps that one server is enough for.
pub const ROOMY: [(&str, App); 5] = [
    ("async, even", App { work: Work::Even(SECOND), clients: Clients::PerSecond(40.0), ..ASYNC }),
    ("async, 50 callers", App { work: Work::Even(SECOND), clients: Clients::Callers(50), ..ASYNC }),
    ("async, exponential", App { work: Work::Exponential(200 * MS), ..ASYNC }),
    ("async, mixed paths", App { work: Work::Mixed(2 * SECOND), clients: Clients::PerSecond(100.0), ..ASYNC }),
    ("async, long polls", App { work: Work::Mixed(20 * SECOND), ..ASYNC }),
];

/// Apps of which some containers or hosts are slow.
pub const UNEQUAL: [(&str, App); 5] = [
    (
        "one of three is 10 × slower",
        App { first_slowdown: 10.0, copies: 3, always_on: 3, clients: Clients::PerSecond(6.0), ..ONE_WORKER },
    ),
    ("the same, async, one entrance", App { first_slowdown: 10.0, copies: 3, always_on: 3, entrances: 1, ..ASYNC }),
    (
        "hosts of 0.1 processors",
        App {
            computes: true,
            cores: [0.1; NODES],
            work: Work::Even(10 * MS),
            clients: Clients::PerSecond(12.0),
            entrances: 1,
            always_on: 3,
            ..ASYNC
        },
    ),
    (
        "hosts of 0.1, 1 and 1",
        App {
            computes: true,
            cores: [0.1, 1.0, 1.0],
            work: Work::Even(20 * MS),
            clients: Clients::PerSecond(30.0),
            always_on: 3,
            ..ONE_WORKER
        },
    ),
    (
        "a function that computes, 8 callers",
        App {
            computes: true,
            cores: [1.0; NODES],
            start_us: 50 * MS,
            clients: Clients::Callers(8),
            entrances: 1,
            always_on: 3,
            ..FUNCTION
        },
    ),
];

/// Apps that more containers can't help.
pub const LIMITED: [(&str, App); 2] = [
    ("a database for 4, 1.2 × its capacity", App { database: 4.0, clients: Clients::PerSecond(48.0), ..FUNCTION }),
    (
        "all hosts saturated, 1.2 ×",
        App { computes: true, cores: [1.0; NODES], clients: Clients::PerSecond(36.0), always_on: 3, ..FUNCTION },
    ),
];

impl App {
    /// After the mesh has had three start times, or 15 s.
    pub fn in_mesh(self, seeds: Range<u64>) -> Figures {
        let reports = run_all(&Vec::from_iter(seeds.map(|seed| self.setting(seed))));
        Figures::of(reports.into_iter().map(|report| (report.took_us, report.containers)))
    }

    pub fn behind_balancer(self, seeds: Range<u64>) -> Figures {
        Figures::of(seeds.map(|seed| (self.balanced_us(&self.setting(seed)), self.always_on)))
    }

    /// The seconds that all callers wait from the beginning of the load.
    pub fn waited_s(self, sharing: Sharing, seeds: Range<u64>) -> f64 {
        let setting = |seed| Setting { sharing, warm_up_s: BEGINS_US / SECOND, ..self.setting(seed) };
        let reports = run_all(&Vec::from_iter(seeds.map(setting)));
        reports.iter().flat_map(|report| &report.waited_us).sum::<u64>() as f64 / 1e6 / reports.len() as f64
    }

    fn setting(self, seed: u64) -> Setting {
        Setting {
            load: Load::Busy(self),
            memory_mb: Some(16_384),
            packs_gossip: false,
            warm_up_s: (BEGINS_US + (3 * self.start_us).max(15 * SECOND)) / SECOND,
            seconds: MEASURED_S,
            ..Setting::new(NODES, 0, seed)
        }
    }

    /// Equal servers take turns, as with HAProxy.
    fn balanced_us(self, setting: &Setting) -> Vec<Micros> {
        let measured = setting.warm_up_s * SECOND..(setting.warm_up_s + setting.seconds) * SECOND;
        let mut workload = Workload::new(setting);
        let mut servers = Servers::new(self);
        let mut in_turn = Vec::from_iter((0..self.always_on).map(|nth| (nth % NODES, nth as u64)));
        let mut took_us = Vec::new();
        loop {
            let arrives = workload.next_at();
            let ends = servers.next_end();
            if arrives < ends.min(measured.end)
                && let Some(call) = workload.next()
            {
                let place = (0..in_turn.len()).min_by_key(|place| servers.crowd(in_turn[*place])).unwrap_or(0);
                servers.begin(arrives, in_turn[place], call.runs_us, arrives);
                in_turn[place..].rotate_left(1);
            } else if let Some(arrived) = servers.end_next() {
                workload.answered(ends);
                took_us.extend(measured.contains(&arrived).then_some(ends - arrived));
            } else {
                return took_us;
            }
        }
    }
}

impl Work {
    pub(super) fn draw(self, random: &mut Rng) -> Micros {
        match self {
            Self::Even(us) => random.within(us - us / 20, us + us / 20),
            Self::Exponential(us) => (random.exponential() * us as f64) as u64 + 1,
            Self::Mixed(us) => Self::Even(if random.below(10) == 0 { us } else { 5 * MS }).draw(random),
        }
    }
}

impl Figures {
    fn of(runs: impl Iterator<Item = (Vec<Micros>, usize)>) -> Self {
        let (took_us, containers): (Vec<_>, Vec<_>) = runs.unzip();
        let count = containers.len() as f64;
        let mean_ms = |per_mille| took_us.iter().map(|us| quantile(us, per_mille) as f64 / 1e3).sum::<f64>() / count;
        let containers = containers.iter().sum::<usize>() as f64 / count;
        Self { p50_ms: mean_ms(500), p90_ms: mean_ms(900), p99_ms: mean_ms(990), containers }
    }
}

/// All figures, as a table in Markdown.
pub fn table(seeds: Range<u64>) -> String {
    let mut table =
        "| app | mesh: p50, p90, p99 in ms | containers | balancer | servers |\n| --- | ---: | ---: | ---: | ---: |\n"
            .to_owned();
    for (title, app) in [&QUEUEING[..], &ROOMY, &UNEQUAL, &LIMITED].concat() {
        let cells = [app.in_mesh(seeds.clone()), app.behind_balancer(seeds.clone())]
            .map(|it| format!("{:.0}, {:.0}, {:.0} | {:.1}", it.p50_ms, it.p90_ms, it.p99_ms, it.containers));
        let _ = writeln!(table, "| {title} | {} |", cells.join(" | "));
    }
    table
}
