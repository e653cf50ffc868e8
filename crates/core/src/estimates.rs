//! Measurements that feed the cost rule. They are separate from the protocol state so that a model checker can freeze
//! them. Safety does not depend on them.
//!
//! All averages are exponential with weight 1/8, in fixed point: figures are kept times eight.

use std::collections::BTreeMap;

use crate::ids::{ActionId, NodeId};
use crate::time::{MS, Micros, SECOND, Time};

/// An exponentially weighted average of durations.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ewma {
    times_eight: u64,
    samples: u32,
}

impl Ewma {
    pub fn add(&mut self, sample: u64) {
        if self.samples == 0 {
            self.times_eight = sample.saturating_mul(8);
        } else {
            self.times_eight = self.times_eight - self.times_eight / 8 + sample;
        }
        self.samples = self.samples.saturating_add(1);
    }

    pub fn value(&self) -> Option<u64> {
        (self.samples > 0).then_some(self.times_eight / 8)
    }
}

#[derive(Debug, Clone, Default)]
struct ActionFigures {
    service: Ewma,
    gap: Ewma,
    last_arrival: Option<Time>,
    /// The time that runs on leases have lost on their links, and when the last of them ended.
    lost: (Micros, Time),
    touched: u64,
}

#[derive(Debug, Clone, Default)]
struct PeerFigures {
    rtt: Ewma,
}

/// All that one node has measured. Bounded: the action least recently measured is forgotten first.
#[derive(Debug, Clone, Default)]
pub struct Estimates {
    actions: BTreeMap<ActionId, ActionFigures>,

    peers: BTreeMap<NodeId, PeerFigures>,
    clock: u64,
    frozen: bool,
}

const MOST_ACTIONS: usize = 4096;
/// Assumed until measured.
const FIRST_RTT: Micros = MS;
/// A run that spends less on its link loses nothing that is worth a container.
const NEAR_US: Micros = 20 * MS;

impl Estimates {
    /// Estimates that never change, for a model checker.
    pub fn frozen() -> Self {
        Self { frozen: true, ..Self::default() }
    }

    /// Mean run time, once one was measured.
    pub fn service(&self, action: &ActionId) -> Option<Micros> {
        self.actions.get(action)?.service.value()
    }

    /// Mean time between two arrivals here, and the last of them.
    pub fn gap(&self, action: &ActionId) -> Option<(Micros, Time)> {
        let figures = self.actions.get(action)?;
        Some((figures.gap.value()?, figures.last_arrival?))
    }

    pub fn rtt(&self, peer: &NodeId) -> Micros {
        self.peers.get(peer).and_then(|p| p.rtt.value()).unwrap_or(FIRST_RTT)
    }

    /// The round trip if one was measured.
    pub fn measured_rtt(&self, peer: &NodeId) -> Option<Micros> {
        self.peers.get(peer)?.rtt.value()
    }

    pub(crate) fn arrived(&mut self, action: &ActionId, now: Time) {
        if let Some(figures) = self.figures(action) {
            if let Some(last) = figures.last_arrival {
                figures.gap.add(now.since(last));
            }
            figures.last_arrival = Some(now);
        }
    }

    pub(crate) fn served(&mut self, action: &ActionId, took: Micros) {
        if let Some(figures) = self.figures(action) {
            figures.service.add(took);
        }
    }

    /// Returns the time lost on links so far. Runs that overlap count once, and each run that was near halves the sum.
    pub(crate) fn served_by_peer(&mut self, action: &ActionId, took: Micros, transit_us: Micros, now: Time) -> Micros {
        let Some(figures) = self.figures(action) else { return 0 };
        figures.service.add(took);
        let (lost_us, last) = figures.lost;
        figures.lost = (
            if transit_us < NEAR_US { lost_us / 2 } else { lost_us + transit_us.min(now.since(last)).min(SECOND) },
            now,
        );
        figures.lost.0
    }

    pub(crate) fn forget_losses(&mut self, action: &ActionId) {
        if let Some(figures) = self.figures(action) {
            figures.lost.0 = 0;
        }
    }

    /// A round trip that held no run and no wait.
    pub fn round_trip(&mut self, peer: &NodeId, took: Micros) {
        if !self.frozen {
            self.peers.entry(peer.clone()).or_default().rtt.add(took);
        }
    }

    pub(crate) fn forget_peer(&mut self, peer: &NodeId) {
        self.peers.remove(peer);
    }

    fn figures(&mut self, action: &ActionId) -> Option<&mut ActionFigures> {
        if self.frozen {
            return None;
        }
        self.clock += 1;
        if self.actions.len() >= MOST_ACTIONS && !self.actions.contains_key(action) {
            let oldest = self.actions.iter().min_by_key(|(_, f)| f.touched).map(|(a, _)| a.clone());
            oldest.and_then(|a| self.actions.remove(&a));
        }
        let figures = self.actions.entry(action.clone()).or_default();
        figures.touched = self.clock;
        Some(figures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_average_starts_at_its_first_sample_and_follows_the_rest() {
        let mut ewma = Ewma::default();
        assert_eq!(ewma.value(), None);
        ewma.add(80);
        assert_eq!(ewma.value(), Some(80));
        for _ in 0..100 {
            ewma.add(160);
        }
        assert!((150..=160).contains(&ewma.value().unwrap_or(0)));
    }

    #[test]
    fn figures_of_many_actions_stay_bounded_and_the_oldest_goes_first() {
        let mut estimates = Estimates::default();
        for n in 0..=MOST_ACTIONS {
            estimates.served(&ActionId::new("ns", &n.to_string()), 7);
        }
        assert_eq!(estimates.actions.len(), MOST_ACTIONS);
        assert_eq!(estimates.service(&ActionId::new("ns", "0")), None);
        assert_eq!(estimates.service(&ActionId::new("ns", "1")), Some(7));
    }
}
