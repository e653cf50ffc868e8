//! What a node can do with its peers, and they with it. A heartbeat shows only that a process can send.
//!
//! A node checks its own links, processor and runtimes, and gossips its [`Health`]. It judges a link by its own probes alone.
//! A peer's word only says whom to probe, and how that peer and its links are. So a sick node can't have others put aside.
//! Lifeguard and Envoy's outlier detection are the models.
//!
//! | file | part |
//! | --- | --- |
//! | `streak` | when a row of checks makes something broken, and whole again |
//! | `links` | whom to probe, and by which route a peer is reached |
//! | `verdicts` | what follows from all findings |

mod links;
mod streak;
#[cfg(test)]
mod tests;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};

use crate::config::MOST_PEERS;
use crate::ids::NodeId;
use links::Links;
use streak::Streak;

pub use links::{Probe, Route};
pub use verdicts::{Ailment, Verdicts};

/// A node is starved if it gets less of one processor in three measurements in a row. It recovers at twice as much.
pub const STARVED_PERCENT: u32 = 5;
const STARVED_AFTER: u8 = 3;
/// The periods between two checks of a processor that is well, and of anything that is broken.
const WELL_EVERY: u64 = 5;
const BROKEN_EVERY: u64 = 2;
/// The good checks after which a processor or a runtime counts again.
const RECOVERS_AFTER: u8 = 3;
/// A peer that is in contact without being heard counts after so many periods, and is forgotten after as many without contact.
const UNHEARD_PERIODS: u64 = 6;
/// The periods that a peer which has just come up gets to find out that a node is lost. A new home waits longer.
const NEWCOMER_PERIODS: u64 = 9;

/// What a node gossips of its fitness. The default is a node that has found nothing wrong.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(default))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Health {
    pub is_starved: bool,
    /// The labels of the runtimes that it had, and that no longer start.
    pub broken_runtimes: BTreeSet<String>,
    /// No peer answers its probes.
    pub is_isolated: bool,
    /// The peers that it reaches by no route, and those that it reaches through another.
    pub unreached: BTreeSet<NodeId>,
    pub relayed: BTreeSet<NodeId>,
    /// How many nodes it is in touch with, itself included. `None` if that is all that it hears.
    pub side: Option<usize>,
}

/// A test of this node's host, in which no action takes part, or of one service's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Check {
    Processor,
    Runtime(&'static str),
    /// Ends with `ReadinessChecked`, also if the container is silent.
    Readiness(u64),
}

/// One node's findings. It has entries only for what is in doubt, so a healthy mesh costs nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Fitness {
    periods: u64,
    links: Links,
    processor: Streak,
    runtimes: BTreeMap<&'static str, Streak>,
    reports: BTreeMap<NodeId, Health>,
    unheard: BTreeMap<NodeId, Unheard>,
    /// The period in which each peer came up, if that was lately and another was lost then.
    newcomers: BTreeMap<NodeId, u64>,
    verdicts: Verdicts,
}

/// A peer that is in contact over TCP, while gossip takes it for dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Unheard {
    first_period: u64,
    last_period: u64,
    /// How many peers it hears.
    hears: usize,
}

/// The node itself, and the peers that gossip shows as live, in the order of their names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Heard<'a> {
    pub(crate) own: &'a NodeId,
    pub(crate) peers: &'a [NodeId],
}

impl Fitness {
    pub(crate) fn verdicts(&self) -> &Verdicts {
        &self.verdicts
    }

    /// Whether no verdict stands, and none can follow from the findings.
    pub(crate) fn is_calm(&self) -> bool {
        self.verdicts == Verdicts::default()
            && self.reports.is_empty()
            && self.unheard.is_empty()
            && !self.links.is_any_broken()
            && !self.processor.is_broken()
            && !self.runtimes.values().any(Streak::is_broken)
    }

    /// Begins a period, and returns its probes and checks.
    pub(crate) fn begin_period(&mut self, heard: Heard<'_>) -> (Vec<Probe>, Vec<Check>) {
        self.periods += 1;
        self.unheard.retain(|_, unheard| self.periods - unheard.last_period <= UNHEARD_PERIODS);
        self.newcomers.retain(|_, since| self.periods - *since <= NEWCOMER_PERIODS);
        let may_relay = |relay: &NodeId, to: &NodeId| {
            let is_able = |health: &Health| !health.is_starved && health.reaches_directly(to);
            self.reports.get(relay).is_none_or(is_able)
        };
        let probes = self.links.begin_period(heard, may_relay);
        let is_due = |streak: &Streak| match streak.is_broken() {
            true => self.periods.is_multiple_of(BROKEN_EVERY),
            false => streak.is_failing(),
        };
        let processor = is_due(&self.processor) || self.periods.is_multiple_of(WELL_EVERY);
        let runtimes =
            self.runtimes.iter().filter(|(_, streak)| is_due(streak)).map(|(label, _)| Check::Runtime(label));
        (probes, runtimes.chain(processor.then_some(Check::Processor)).collect())
    }

    pub(crate) fn on_answer(&mut self, probe: &Probe) {
        self.links.on_answer(probe);
    }

    /// The peer has come up, or gone.
    pub(crate) fn forget(&mut self, peer: &NodeId) {
        self.links.forget(peer);
        self.reports.remove(peer);
        self.unheard.remove(peer);
        self.newcomers.extend((!self.verdicts.lost.is_empty()).then(|| (peer.clone(), self.periods)));
    }

    /// A request to the peer has failed, which is a reason to probe it soon.
    pub(crate) fn suspect(&mut self, peer: &NodeId) {
        self.links.suspect(peer);
    }

    pub(crate) fn doubted(&self) -> BTreeSet<NodeId> {
        self.links.doubted()
    }

    pub(crate) fn on_report(&mut self, peer: &NodeId, health: Health) {
        let before = self.reports.remove(peer).unwrap_or_default();
        for named in health.unreached.iter().chain(&health.relayed) {
            if before.reaches_directly(named) {
                self.links.suspect(named);
                self.links.suspect(peer);
            }
        }
        if health != Health::default() {
            self.reports.insert(peer.clone(), health);
        }
    }

    pub(crate) fn on_unheard(&mut self, peer: NodeId, hears: usize) {
        let first_period = self.unheard.remove(&peer).map_or(self.periods, |known| known.first_period);
        if self.unheard.len() < MOST_PEERS {
            self.unheard.insert(peer, Unheard { first_period, last_period: self.periods, hears });
        }
    }

    pub(crate) fn on_processor(&mut self, percent: u32) {
        if percent < STARVED_PERCENT * (1 + u32::from(self.processor.is_broken())) {
            self.processor.fail(STARVED_AFTER);
        } else {
            self.processor.pass(RECOVERS_AFTER);
        }
    }

    /// One failure is enough, because a check runs nothing but the interpreter.
    pub(crate) fn on_runtime(&mut self, label: &'static str, works: bool) {
        if !works {
            self.runtimes.entry(label).or_default().fail(1);
        } else if let Some(streak) = self.runtimes.get_mut(label) {
            streak.pass(RECOVERS_AFTER);
        }
    }

    /// Brings the verdicts up to date. Returns the former ones if they have changed.
    pub(crate) fn judge(&mut self, heard: Heard<'_>) -> Option<Verdicts> {
        let verdicts = Verdicts::of(self, heard);
        (verdicts != self.verdicts).then(|| std::mem::replace(&mut self.verdicts, verdicts))
    }
}

impl Health {
    fn reaches(&self, peer: &NodeId) -> bool {
        !self.is_isolated && !self.unreached.contains(peer)
    }

    fn reaches_directly(&self, peer: &NodeId) -> bool {
        self.reaches(peer) && !self.relayed.contains(peer)
    }
}
