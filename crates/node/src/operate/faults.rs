//! Fault injection for chaos tests. It exists only in agents started with `--enable-fault-injection`.
//!
//! [`Faults`] is this node's fault table. Wrappers around the node's seams read it: `net` (TCP), `datagrams` (gossip),
//! `engine`, `traps` (the history), and the adjustable [`Clock`]. The sender of a message applies the faults on its kind.
//!
//! A link fault affects datagrams and the connections that this node opened. The peer's connections need a fault at the
//! peer. To cut a link one way, cut `send` at one end and `receive` at the other. To cut it completely, cut both at
//! both ends.

mod datagrams;
mod engine;
mod net;
mod servers;
mod traps;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_engine::Engine;
use embermesh_gossip::Datagrams;
use embermesh_host::clock::Clock;
use embermesh_host::rng::Rng;
use embermesh_types::fault_api::{Direction, Halt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::leases::faults::MessageFaults;
use crate::peers::net::Net;

/// How often a blocked operation checks whether its fault has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// The active faults of this node.
#[derive(Debug)]
pub struct Faults {
    pub(super) links: Mutex<BTreeMap<SocketAddr, LinkFault>>,
    pub(super) engine_stalled: AtomicBool,
    pub(super) runtime_broken: AtomicBool,
    pub(super) clock: Clock,
    rng: Mutex<Rng>,
    pub(crate) messages: Arc<MessageFaults>,
    pub(crate) servers: Mutex<servers::Servers>,
    traps: Mutex<traps::Traps>,
    halt: fn(Halt),
}

/// The faults between this node and one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkFault {
    pub send: Direction,
    pub receive: Direction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Send,
    Receive,
}

/// What becomes of one datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fate {
    /// 0 if the datagram is lost.
    copies: usize,
    delay: Duration,
}

impl Faults {
    /// A table without faults. `clock` is the node's, made by [`Clock::adjustable`]; `seed` decides what is lost.
    /// `halt` kills or stops the process when a trap springs.
    pub fn new(clock: Clock, seed: u64, halt: fn(Halt)) -> Arc<Self> {
        Arc::new(Self {
            links: Mutex::default(),
            engine_stalled: AtomicBool::new(false),
            runtime_broken: AtomicBool::new(false),
            clock,
            rng: Mutex::new(Rng::new(seed)),
            messages: Arc::new(MessageFaults::new(!seed)),
            servers: Mutex::default(),
            traps: Mutex::default(),
            halt,
        })
    }

    pub fn net(self: &Arc<Self>, inner: Arc<dyn Net>) -> Arc<dyn Net> {
        Arc::new(net::FaultyNet { inner, faults: self.clone() })
    }

    pub fn datagrams(self: &Arc<Self>, inner: Arc<dyn Datagrams>) -> Arc<dyn Datagrams> {
        Arc::new(datagrams::FaultyDatagrams { inner, faults: self.clone() })
    }

    pub fn engine(self: &Arc<Self>, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(engine::FaultyEngine { inner, faults: self.clone() })
    }

    /// Replaces the link's faults. The default value restores the link.
    pub(crate) fn set_link(&self, peer: SocketAddr, fault: LinkFault) {
        if fault == LinkFault::default() {
            self.links.lock().remove(&peer);
        } else {
            self.links.lock().insert(peer, fault);
        }
    }

    /// Clears all faults, including the clock's drift.
    pub(crate) fn heal(&self) {
        self.links.lock().clear();
        self.messages.set(Vec::new());
        self.set_traps(Vec::new());
        self.servers.lock().set(Vec::new());
        self.engine_stalled.store(false, Ordering::Relaxed);
        self.runtime_broken.store(false, Ordering::Relaxed);
        self.clock.set_drift(0);
        self.clock.set_shift(0);
    }

    fn direction(&self, peer: SocketAddr, way: Way) -> Direction {
        if self.sprung().is_some_and(|trap| trap.then == Halt::Cut) {
            return Direction { cut: true, ..Direction::default() };
        }
        let link = self.links.lock().get(&peer).copied().unwrap_or_default();
        match way {
            Way::Send => link.send,
            Way::Receive => link.receive,
        }
    }

    fn fate(&self, peer: SocketAddr, way: Way) -> Fate {
        let direction = self.direction(peer, way);
        let lost = direction.cut || self.happens(direction.loss);
        let copies = if lost { 0 } else { 1 + usize::from(self.happens(direction.duplicate)) };
        Fate { copies, delay: self.delay(direction) }
    }

    fn delay(&self, Direction { delay_ms, jitter_ms, .. }: Direction) -> Duration {
        let jitter = || self.rng.lock().between(0, jitter_ms);
        Duration::from_millis(delay_ms + if jitter_ms > 0 { jitter() } else { 0 })
    }

    fn happens(&self, share: f64) -> bool {
        share > 0.0 && self.rng.lock().fraction() < share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7412))
    }

    fn faults(fault: LinkFault) -> Arc<Faults> {
        let faults = Faults::new(Clock::adjustable(), 7, drop);
        faults.set_link(peer(), fault);
        faults
    }

    #[tokio::test]
    async fn a_link_cut_one_way_loses_what_is_sent_and_takes_what_comes() {
        let cut = Direction { cut: true, ..Direction::default() };
        let faults = faults(LinkFault { send: cut, ..LinkFault::default() });
        assert_eq!(faults.fate(peer(), Way::Send).copies, 0);
        assert_eq!(faults.fate(peer(), Way::Receive).copies, 1);
        faults.heal();
        assert_eq!(faults.fate(peer(), Way::Send).copies, 1);
        assert!(faults.links.lock().is_empty());
    }

    #[tokio::test]
    async fn loss_and_duplication_come_at_their_shares() {
        let worse = Direction { loss: 0.3, duplicate: 0.5, ..Direction::default() };
        let faults = faults(LinkFault { send: worse, ..LinkFault::default() });
        let fates: Vec<usize> = (0..10_000).map(|_| faults.fate(peer(), Way::Send).copies).collect();
        let share = |copies: usize| fates.iter().filter(|c| **c == copies).count() as f64 / 10_000.0;
        assert!((share(0) - 0.3).abs() < 0.03, "{}", share(0));
        assert!((share(2) - 0.35).abs() < 0.03, "{}", share(2));
    }

    #[tokio::test]
    async fn the_same_seed_loses_the_same_datagrams_and_another_one_others() {
        let fates = |seed: u64| {
            let faults = Faults::new(Clock::adjustable(), seed, drop);
            let worse = Direction { loss: 0.5, ..Direction::default() };
            faults.set_link(peer(), LinkFault { send: worse, ..LinkFault::default() });
            (0..64).map(|_| faults.fate(peer(), Way::Send).copies).collect::<Vec<_>>()
        };
        assert_eq!(fates(8), fates(8));
        assert_ne!(fates(8), fates(11));
    }

    #[test]
    fn what_is_no_share_or_too_long_is_named() {
        let odd = Direction { loss: 1.5, ..Direction::default() };
        assert!(odd.check().is_err_and(|said| said.contains("`loss` 1.5")));
        let long = Direction { delay_ms: 60_001, ..Direction::default() };
        assert!(long.check().is_err_and(|said| said.contains("60001")));
    }
}
