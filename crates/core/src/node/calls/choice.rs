//! Wait, lease, resume or start? One pure function answers that for a queue that lacks slots.
//! docs/internals/protocol.md explains the costs.

use crate::time::Micros;

/// What each way to a slot would cost. `None` means that the way is closed.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct Ways {
    /// How long the queue takes with the slots that are there or coming.
    pub(in crate::node) wait_us: Micros,
    /// How long all the calls that a new container would be for take without it.
    pub(in crate::node) demand_us: Micros,
    /// The best Reserve among those that beat waiting, with the time that denied ones have taken. So slow or busy peers
    /// can't put a start off for long.
    pub(in crate::node) lease_us: Option<Micros>,
    pub(in crate::node) resume_us: Option<Micros>,
    pub(in crate::node) start_us: Option<Micros>,
    /// A start at a peer that suits the action better than this node.
    pub(in crate::node) start_at_peer_us: Option<Micros>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum Choice {
    Wait,
    /// Send the best Reserve, which may ask its peer for a start.
    Lease,
    Resume,
    Start,
    /// Have a peer start a further container, for which no Reserve waits.
    StartAtPeer,
}

pub(in crate::node) fn choose(ways: Ways) -> Choice {
    let resume_us = ways.resume_us.filter(|us| *us < ways.wait_us);
    let start_us = ways.start_us.filter(|us| *us < ways.demand_us);
    let here_us = resume_us.or(start_us);
    // A lease wins a tie, since it takes no memory here.
    if ways.lease_us.is_some_and(|lease_us| here_us.is_none_or(|here_us| lease_us <= here_us)) {
        Choice::Lease
    } else if resume_us.is_some() {
        Choice::Resume
    } else if ways.start_at_peer_us.is_some_and(|us| us < ways.demand_us) {
        Choice::StartAtPeer
    } else if start_us.is_some() {
        Choice::Start
    } else {
        Choice::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::Choice::{Lease, Resume, Start, StartAtPeer, Wait};
    use super::*;

    #[test]
    fn the_cheapest_way_that_beats_waiting_is_chosen() {
        #[rustfmt::skip]
        let cases = [
            // The queue takes 100, and all demand 500.
            // lease    resume     start      at a peer
            (None,      None,      None,      None,      Wait),
            (Some(5),   None,      None,      None,      Lease),
            (Some(5),   Some(5),   None,      None,      Lease),
            (Some(6),   Some(5),   None,      None,      Resume),
            (None,      Some(100), None,      None,      Wait),
            (Some(200), Some(100), None,      None,      Lease),
            (None,      None,      Some(499), None,      Start),
            (None,      None,      Some(500), None,      Wait),
            (Some(300), None,      Some(300), Some(200), Lease),
            (Some(301), None,      Some(300), None,      Start),
            (None,      None,      Some(300), Some(400), StartAtPeer),
            (None,      None,      None,      Some(400), StartAtPeer),
            (None,      None,      Some(300), Some(500), Start),
        ];
        for (lease_us, resume_us, start_us, start_at_peer_us, expected) in cases {
            let ways = Ways { wait_us: 100, demand_us: 500, lease_us, resume_us, start_us, start_at_peer_us };
            assert_eq!(choose(ways), expected, "{ways:?}");
        }
    }
}
