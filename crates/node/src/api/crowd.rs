//! Chooses the connections that make way when the server has nearly as many as it can take.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;

use tokio_util::sync::CancellationToken;

use super::strangers::source_of;

/// The open connections.
#[derive(Debug)]
pub(crate) struct Crowd<Id> {
    members: HashMap<Id, Member>,
    arrivals: u64,
}

#[derive(Debug)]
struct Member {
    source: IpAddr,
    arrival: u64,
    closing: CancellationToken,
}

impl<Id: Eq + Hash> Crowd<Id> {
    pub(crate) fn new() -> Self {
        Self { members: HashMap::new(), arrivals: 0 }
    }

    pub(crate) fn join(&mut self, id: Id, from: IpAddr, closing: CancellationToken) {
        self.arrivals += 1;
        self.members.insert(id, Member { source: source_of(from), arrival: self.arrivals, closing });
    }

    pub(crate) fn leave(&mut self, id: Id) {
        self.members.remove(&id);
    }

    /// Asks up to `count` more connections to close: each time the oldest of the source that has the most. Every source
    /// keeps half of an equal share, even while the connections that were asked before are slow to close.
    pub(crate) fn thin_out(&self, count: usize) {
        let mut newest_first: Vec<_> = self.members.values().collect();
        newest_first.sort_unstable_by_key(|member| Reverse(member.arrival));
        let mut counts = HashMap::<IpAddr, usize>::new();
        let mut rank = |source| *counts.entry(source).and_modify(|newer| *newer += 1).or_default();
        let mut ranked: Vec<_> =
            newest_first.into_iter().map(|member| (rank(member.source), &member.closing)).collect();
        ranked.retain(|(rank, closing)| *rank >= self.members.len() / counts.len() / 2 && !closing.is_cancelled());
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.iter().rev().take(count).for_each(|(_, closing)| closing.cancel());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sources_with_the_most_connections_lose_their_oldest_and_a_modest_one_loses_none() {
        let (mut crowd, tokens) = (Crowd::new(), [(); 8].map(|()| CancellationToken::new()));
        for (id, host) in [1, 2, 3, 3, 3, 2, 3, 1].into_iter().enumerate() {
            crowd.join(id, [10, 0, 0, host].into(), tokens[id].clone());
        }
        crowd.leave(7);
        let closing = || tokens.each_ref().map(|token| u8::from(token.is_cancelled()));
        crowd.thin_out(2);
        assert_eq!(closing(), [0, 0, 1, 1, 0, 0, 0, 0]);
        crowd.thin_out(8);
        assert_eq!(closing(), [0, 1, 1, 1, 1, 0, 0, 0]);
    }
}
