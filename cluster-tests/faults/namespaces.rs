//! A fixed sequence of faults on five agents in network namespaces. Packets are dropped one way, both ways, in a circle
//! and at random. One agent is stopped for longer than a lease. The namespaces disappear with the test.

use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::traffic::Traffic;
use crate::support::network::{Network, PEERS, host};
use crate::support::{Mesh, Place, Start as _, until};

const NODES: usize = 5;
/// Agents of tests have a ttl of 1 s.
const LONGER_THAN_A_LEASE: Duration = Duration::from_millis(1_500);
/// Longer than the twelve gossip rounds after which a silent peer is declared dead.
const CUT: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root"]
fn agents_in_namespaces_of_their_own_bear_a_bad_network_and_heal() {
    // The network moves its thread into a new namespace permanently.
    let told = thread::spawn(|| bear(&Network::new(NODES).unwrap()));
    if let Err(panic) = told.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Sleeps where the duration is part of the fault.
fn bear(network: &Network) {
    let place = Place::new();
    let agents = (1..=NODES).map(|n| network.settings(&place, n).start()).collect();
    let mesh = Mesh { agents, place };
    mesh.await_all_live();
    let traffic = Traffic::new(&mesh);
    let outcome = traffic.run(|| {
        traffic.goes_on(60);
        // Both ways: two against three.
        for inside in [1, 2] {
            (3..=NODES).for_each(|outside| network.cut_both(inside, outside));
        }
        until("each side counts the other as dead", || mesh.sees(1, "n4", "dead") && mesh.sees(5, "n2", "dead"));
        traffic.goes_on(60);
        network.heal();
        mesh.heals("two sides");

        // One way: n3 receives from all peers, but its own packets are dropped.
        (1..=NODES).filter(|n| *n != 3).for_each(|n| network.cut(3, n));
        thread::sleep(CUT);
        network.heal();
        mesh.heals("a node that nobody hears");

        // The agent stays stopped until the leases that it holds and those that it granted have expired.
        mesh[4].signal(Signal::SIGSTOP);
        thread::sleep(LONGER_THAN_A_LEASE);
        mesh[4].signal(Signal::SIGCONT);
        mesh.heals("a stopped agent");

        // Lossy links: TCP retransmits, but gossip must tolerate the loss.
        (1..=NODES).for_each(|n| network.lose(n, 13));
        traffic.goes_on(100);
        network.heal();
        mesh.heals("lossy links");

        // One way, in a circle: each node's packets to the next node are dropped.
        (1..=NODES).for_each(|n| network.cut(n, n % NODES + 1));
        thread::sleep(CUT);
        network.heal();
        mesh.heals("a circle");
        traffic.goes_on(30);
    });
    outcome.check();
    assert!(outcome.succeeded() >= 200, "{} succeeded, {} did not", outcome.succeeded(), outcome.failed());
    until("L7_no_slot_leak: all leases have ended", || mesh.agents.iter().all(|a| a.granted_leases().is_empty()));
}

impl Network {
    /// Drops all packets from one node to another.
    fn cut(&self, sender: usize, receiver: usize) {
        self.at(receiver, &format!("iptables -A INPUT -s {} -j DROP", host(sender)));
    }

    fn cut_both(&self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Drops one of `every` packets that a node receives from its peers.
    fn lose(&self, n: usize, every: u32) {
        let chosen = format!("-m statistic --mode nth --every {every} --packet 0");
        self.at(n, &format!("iptables -A INPUT -s {PEERS} {chosen} -j DROP"));
    }

    fn heal(&self) {
        (1..=NODES).for_each(|n| self.at(n, "iptables -F INPUT"));
    }
}
