//! Opens and closes requests to peers. The owner keeps an answer for as long as a retry or the journal may need it.

use crate::estimates::Estimates;
use crate::ids::{NodeId, RequestId};
use crate::node::Node;
use crate::parts::backlog::Backlog;
use crate::parts::requests::OutReserve;
use crate::time::Time;

impl Node {
    /// Opens a request. Also returns the lowest number that may still be retried at that peer.
    pub(in crate::node) fn next_request(&mut self, to: &NodeId) -> (RequestId, u64) {
        let (number, open_from) = self.requests.open(to, &self.env.cfg);
        (RequestId { holder: self.id.clone(), epoch: self.epoch, number }, open_from)
    }

    /// Closes a request whose outcome is known or no longer awaited.
    pub(in crate::node) fn close_request(&mut self, number: u64) {
        let Some(request) = self.requests.remove(number, &mut self.actions) else { return };
        if let Some((to, number)) = self.backlog.note_handed(request.activation(), (request.to().clone(), number)) {
            self.requests.owner_may_forget(&to, number);
        }
    }
}

impl OutReserve {
    /// Whether the time to the answer is a round trip. A journaled body leaves only after a write to the disk.
    pub(in crate::node) fn left_at_once(&self, backlog: &Backlog) -> bool {
        !self.run.is_some_and(|id| backlog.is_kept(id))
    }

    /// Measures the round trip, if the answer to this Reserve waited for nothing else.
    pub(super) fn measure_round_trip(&self, estimates: &mut Estimates, backlog: &Backlog, now: Time) {
        if self.send.wait_us == 0 && self.tries == 1 && self.left_at_once(backlog) {
            estimates.round_trip(&self.send.to, now.since(self.sent_at));
        }
    }
}
