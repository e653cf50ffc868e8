//! The statistics of a simulation, and their formatting.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use super::script::Part;

/// Gossip statistics during the measurement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GossipStats {
    pub nodes: usize,
    pub us: u64,
    pub bytes: u64,
    /// The bytes spent on digests.
    pub digest_bytes: u64,
    pub largest: usize,
    /// The time from a value's publication until every other node had polled it or a later one.
    pub took_us: Vec<u64>,
}

impl GossipStats {
    pub fn took_ms(&self, per_mille: usize) -> f64 {
        quantile(&self.took_us, per_mille) as f64 / 1_000.0
    }

    pub fn kb_per_node_s(&self) -> f64 {
        self.bytes as f64 / 1_000.0 / self.nodes as f64 / (self.us as f64 / 1e6)
    }

    pub fn head() -> String {
        "| nodes | known to all, p50 / p99 / max (ms) | sent per node (kB/s) | of it digests | largest datagram (B) |\n\
         | ---: | ---: | ---: | ---: | ---: |"
            .to_owned()
    }

    pub fn row(&self) -> String {
        format!(
            "| {} | {:.0} / {:.0} / {:.0} | {:.1} | {:.0} % | {} |",
            self.nodes,
            self.took_ms(500),
            self.took_ms(990),
            self.took_ms(1_000),
            self.kb_per_node_s(),
            100.0 * self.digest_bytes as f64 / self.bytes.max(1) as f64,
            self.largest
        )
    }
}

/// The results of one simulation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub nodes: usize,
    pub seconds: u64,
    /// Containers at the end of the simulation.
    pub containers: usize,
    pub spread: GossipStats,
    /// Values published, over all nodes.
    pub published: u64,
    /// Steps of all nodes.
    pub steps: u64,
    /// Activations that arrived, were answered, and were refused.
    pub arrived: u64,
    pub answered: u64,
    pub refused: u64,
    pub indeterminate: u64,
    /// Refusals at a moment when some node could have run the call with the help of its idle containers.
    pub refused_beside_idle: u64,
    /// Activations that arrived at a node with no idle container of their action.
    pub local_misses: u64,
    /// Answered activations, by how they got their slot.
    pub served: BTreeMap<&'static str, u64>,
    /// Containers started, and evicted to make room.
    pub started: u64,
    pub evicted: u64,
    /// Container memory, integrated over time.
    pub memory_mb_us: u128,
    /// Reserves for a slot that is free at once, and those of them that were denied.
    pub instant_reserves: u64,
    pub instant_reserves_denied: u64,
    /// Messages between nodes, including responses and excluding gossip.
    pub messages: u64,
    /// From arrival to the answer.
    pub took_us: Vec<u64>,
    /// From arrival to the start of the run.
    pub waited_us: Vec<u64>,
    /// The same for a script's calls that came after their action's first start.
    pub later_waits: Vec<(Part, u64)>,
    /// Containers that were started, and had no run: outside drains, and during one.
    pub never_ran: [u64; 2],
    pub vetoes: u64,
    pub vetoes_followed: u64,
}

impl Report {
    /// Containers started for each activation answered.
    pub fn cold_share(&self) -> f64 {
        self.started as f64 / self.answered.max(1) as f64
    }

    /// The share of cold starts if each node could use only its own containers.
    pub fn local_miss_share(&self) -> f64 {
        self.local_misses as f64 / self.arrived.max(1) as f64
    }

    pub fn denied_share(&self) -> f64 {
        self.instant_reserves_denied as f64 / self.instant_reserves.max(1) as f64
    }

    pub fn messages_each(&self) -> f64 {
        self.messages as f64 / self.answered.max(1) as f64
    }

    pub fn waited_ms(&self, per_mille: usize) -> f64 {
        quantile(&self.waited_us, per_mille) as f64 / 1_000.0
    }

    pub fn head() -> String {
        "| nodes | containers | known to all, p50 / p99 / max (ms) | gossip sent per node (kB/s) \
         | largest datagram (B) | adverts published per s | core steps per node and s | instant Reserves denied \
         | cold starts | idle one at the origin missing | messages per activation | waited, p50 / p99 (ms) \
         | answered / refused |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
            .to_owned()
    }

    pub fn row(&self) -> String {
        let mut row = format!("| {} | {} ", self.nodes, self.containers);
        let seconds = self.seconds.max(1) as f64;
        let spread = &self.spread;
        let _ = write!(
            row,
            "| {:.0} / {:.0} / {:.0} | {:.1} | {} ",
            spread.took_ms(500),
            spread.took_ms(990),
            spread.took_ms(1_000),
            spread.kb_per_node_s(),
            spread.largest
        );
        let _ = write!(
            row,
            "| {:.0} | {:.0} | {:.2} % of {} | {:.2} % | {:.1} % | {:.2} | {:.1} / {:.0} | {} / {} |",
            self.published as f64 / seconds,
            self.steps as f64 / self.nodes as f64 / seconds,
            100.0 * self.denied_share(),
            self.instant_reserves,
            100.0 * self.cold_share(),
            100.0 * self.local_miss_share(),
            self.messages_each(),
            self.waited_ms(500),
            self.waited_ms(990),
            self.answered,
            self.refused
        );
        row
    }
}

/// Prints the details that the table omits.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let served: Vec<String> = self.served.iter().map(|(how, times)| format!("{how} {times}")).collect();
        write!(
            f,
            "{} arrived, {} answered ({}), {} refused, {} indeterminate; {} started, {} evicted; digests {} % of gossip",
            self.arrived,
            self.answered,
            served.join(", "),
            self.refused,
            self.indeterminate,
            self.started,
            self.evicted,
            100 * self.spread.digest_bytes / self.spread.bytes.max(1)
        )
    }
}

/// The quantile at `per_mille` / 1000.
pub(super) fn quantile(of: &[u64], per_mille: usize) -> u64 {
    let mut sorted = of.to_vec();
    sorted.sort_unstable();
    let place = (sorted.len() * per_mille).div_ceil(1_000).max(1) - 1;
    sorted.get(place).copied().unwrap_or(0)
}
