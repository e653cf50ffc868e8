//! Finds out why gossip does not show a seed or a former peer, and logs each new problem of this node's links.
//!
//! A probe shows whether TCP reaches the address, and carries each side's finding to the other.

mod table;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_gossip::Gossip;
use embermesh_types::mesh_api::Problem;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::table::{Finding, Table, Target};
use super::membership::Membership;

const MOST_PROBLEMS: usize = 16;

#[derive(Debug)]
pub(crate) struct Links(Mutex<Table>);

impl Links {
    pub(crate) fn new(own: SocketAddr, period: Duration) -> Self {
        Self(Mutex::new(Table::new(own, period)))
    }

    pub(super) fn period(&self) -> Duration {
        self.0.lock().period
    }

    pub(super) fn probed_by(&self, peer: NodeId, address: SocketAddr, misses_gossip: bool) {
        self.0.lock().probed_by(peer, address, misses_gossip, Instant::now());
    }

    pub(super) fn misses_gossip_of(&self, address: SocketAddr) -> bool {
        self.0.lock().confirmed(address) == Some(&Finding::NoUdp)
    }
}

impl Membership {
    /// What is wrong with this node, its peers and its links, each with its mend.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let seeds = self.gossip().map(Gossip::silent_seeds).unwrap_or_default();
        let unresolved = seeds.into_iter().filter_map(|(name, address)| Some((name, address.err()?)));
        let unresolved = unresolved.map(|(name, why)| Problem {
            found: format!("--join {name} has no usable address ({why})"),
            mend: "check the name".to_owned(),
        });
        let ailments = self.ailments().into_iter().map(|(_, ailment)| ailment.problem).take(MOST_PROBLEMS);
        unresolved.chain(ailments).chain(self.links().0.lock().problems()).collect()
    }
}

/// Probes in the background until the node stops.
pub(crate) fn monitor(membership: &Arc<Membership>) {
    membership.context.lifecycle().until_stopped(probe_periodically(membership.clone()));
}

async fn probe_periodically(membership: Arc<Membership>) {
    let (membership, mut logged) = (&membership, Vec::new());
    let period = membership.links().period();
    loop {
        let targets = targets(membership);
        let due = membership.links().0.lock().due(targets, Instant::now());
        join_all(due.into_iter().map(|(address, target)| async move {
            let finding = examine(membership, address, &target).await;
            membership.links().0.lock().record(address, finding, Instant::now());
        }))
        .await;
        let problems = membership.problems();
        for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::warn!("{problem}");
        }
        logged = problems;
        sleep(period).await;
    }
}

/// Of several targets at one address, the last counts.
fn targets(membership: &Membership) -> Vec<(SocketAddr, Target)> {
    let Some(gossip) = membership.gossip() else { return Vec::new() };
    let dead = membership.peers().addresses(|peer| !peer.is_heard && !peer.left).into_iter();
    let lost = dead.chain(gossip.silent_former_peers()).map(|address| (address, Target::Lost));
    let seeds = gossip.silent_seeds().into_iter().filter_map(|(name, at)| Some((at.ok()?, Target::Seed(name))));
    let heard = membership.peers().addresses(|peer| peer.is_heard || peer.is_refused);
    lost.chain(seeds).filter(|(address, _)| !heard.contains(address)).collect()
}

async fn examine(membership: &Membership, address: SocketAddr, target: &Target) -> Option<Finding> {
    match membership.probe(address, membership.peers().direct_operator_client(address, None), 0).await {
        Ok(reply) if membership.hears(&reply.node_id, reply.hears) => None,
        Ok(_) => Some(Finding::NoUdp),
        // A node that answers on neither protocol is dead, as `members` shows.
        Err(_) if *target == Target::Lost => None,
        Err(cause) => Some(Finding::NoTcp(cause)),
    }
}
