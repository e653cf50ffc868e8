//! When each silent address is probed, when a finding counts, and how it is told. No I/O.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_types::mesh_api::Problem;
use tokio::time::Instant;

use super::MOST_PROBLEMS;
use crate::peers::ailments::open_udp;

const PROBES_AT_ONCE: usize = 4;
// The following times are in periods.
const CONFIRM: u32 = 1;
const LONGEST_PAUSE_BROKEN: u32 = 4;
const LONGEST_PAUSE: u32 = 30;
/// Keeps the rate of probes the same in a mesh of any size.
const PAUSE_PER_LINK: u32 = 4;
const COMPLAINT_LIFETIME: u32 = 30;

/// What this node expects at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    /// A `--join` address that has never answered gossip.
    Seed(String),
    /// A former peer.
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    /// The probe failed for this reason.
    NoTcp(String),
    /// The probe was answered by a node whose gossip does not arrive.
    NoUdp,
}

#[derive(Debug)]
pub(super) struct Table {
    own: SocketAddr,
    pub(super) period: Duration,
    links: BTreeMap<SocketAddr, Link>,
    /// Nodes that get no gossip from this one, and when they last said so.
    complaints: BTreeMap<NodeId, (SocketAddr, Instant)>,
}

#[derive(Debug)]
struct Link {
    target: Target,
    finding: Option<Finding>,
    /// Since when the probes have had this result.
    since: Instant,
    is_confirmed: bool,
    due: Instant,
}

impl Table {
    pub(super) fn new(own: SocketAddr, period: Duration) -> Self {
        Self { own, period, links: BTreeMap::new(), complaints: BTreeMap::new() }
    }

    /// Takes the current targets, and returns those to probe now.
    pub(super) fn due(&mut self, targets: Vec<(SocketAddr, Target)>, now: Instant) -> Vec<(SocketAddr, Target)> {
        let targets = BTreeMap::from_iter(targets);
        self.complaints.retain(|_, (_, at)| now - *at < COMPLAINT_LIFETIME * self.period);
        self.links.retain(|address, link| targets.get(address) == Some(&link.target));
        for (address, target) in targets {
            let new = Link { target, finding: None, since: now, is_confirmed: false, due: now + self.period };
            self.links.entry(address).or_insert(new);
        }
        let mut due: Vec<_> = self.links.iter().filter(|(_, link)| link.due <= now).collect();
        // A wrong `--join` must not wait for hundreds of peers.
        due.sort_by_key(|(_, link)| (link.is_confirmed || !matches!(link.target, Target::Seed(_)), link.due));
        due.into_iter().take(PROBES_AT_ONCE).map(|(address, link)| (*address, link.target.clone())).collect()
    }

    pub(super) fn record(&mut self, address: SocketAddr, finding: Option<Finding>, now: Instant) {
        let longest_pause = LONGEST_PAUSE.max(PAUSE_PER_LINK * self.links.len() as u32);
        let Some(link) = self.links.get_mut(&address) else { return };
        // The first cause is kept, so that a problem is logged once.
        if link.finding.as_ref().map(discriminant) != finding.as_ref().map(discriminant) {
            (link.finding, link.since) = (finding, now);
        }
        let age = now - link.since;
        link.is_confirmed = age >= CONFIRM * self.period;
        let longest = if link.finding.is_some() { LONGEST_PAUSE_BROKEN } else { longest_pause };
        link.due = now + (age / 2).clamp(self.period, longest * self.period);
    }

    pub(super) fn probed_by(&mut self, peer: NodeId, address: SocketAddr, misses_gossip: bool, now: Instant) {
        self.complaints.remove(&peer);
        if misses_gossip && self.complaints.len() < MOST_PROBLEMS {
            self.complaints.insert(peer, (address, now));
        }
    }

    pub(super) fn confirmed(&self, address: SocketAddr) -> Option<&Finding> {
        self.links.get(&address).filter(|link| link.is_confirmed)?.finding.as_ref()
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let found =
            self.links.iter().filter_map(|(at, link)| Some(self.describe(*at, &link.target, self.confirmed(*at)?)));
        let complaints = self.complaints.iter().filter(|(_, (at, _))| self.confirmed(*at) != Some(&Finding::NoUdp));
        let complaints = complaints.map(|(peer, (at, _))| Problem {
            found: format!("{peer} reaches this node over TCP, but gets no gossip from it"),
            mend: open_udp(*at, self.own),
        });
        found.chain(complaints).take(MOST_PROBLEMS).collect()
    }

    fn describe(&self, address: SocketAddr, target: &Target, finding: &Finding) -> Problem {
        let who = match target {
            Target::Seed(name) => format!("--join {name}"),
            Target::Lost => format!("the node at {address}"),
        };
        let (found, mend) = match finding {
            Finding::NoTcp(cause) => (
                format!("{who} reaches no node of this mesh ({cause})"),
                format!("check the address and that its agent runs, and open TCP and UDP port {}", address.port()),
            ),
            Finding::NoUdp => {
                (format!("{who} answers over TCP, but its gossip does not arrive"), open_udp(address, self.own))
            }
        };
        Problem { found, mend }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(1);

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn many_dead_peers_are_probed_at_a_bounded_rate() {
        let (mut table, start) = (Table::new(address(0), PERIOD), Instant::now());
        let step = |period| {
            let now = start + period * PERIOD;
            let due = table.due((1..=100).map(|port| (address(port), Target::Lost)).collect(), now);
            due.iter().for_each(|(at, _)| table.record(*at, None, now));
            due.len()
        };
        let probes = Vec::from_iter((0..1600).map(step));
        assert_eq!(probes.iter().max(), Some(&PROBES_AT_ONCE));
        assert_eq!(probes[1200..].iter().sum::<usize>(), 100);
    }

    #[test]
    fn complaints_are_bounded_and_expire() {
        let (mut table, now) = (Table::new(address(0), PERIOD), Instant::now());
        (0..100).for_each(|n| table.probed_by(NodeId::new(&format!("n{n}")), address(n), true, now));
        assert_eq!(table.complaints.len(), MOST_PROBLEMS);
        table.due(Vec::new(), now + COMPLAINT_LIFETIME * PERIOD);
        assert!(table.problems().is_empty());
    }
}
