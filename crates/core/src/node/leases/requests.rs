//! Opens and closes requests to peers. The owner keeps an answer for as long as a retry or the journal may need it.

use crate::ids::{NodeId, RequestId};
use crate::node::Node;
use crate::parts::backlog::Backlog;
use crate::parts::requests::OutReserve;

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

    /// Drops a request that was never sent.
    pub(in crate::node) fn drop_request(&mut self, number: u64) {
        if let Some(request) = self.requests.remove(number, &mut self.actions) {
            self.requests.owner_may_forget(request.to(), number);
        }
    }
}

impl OutReserve {
    /// Whether the time to the answer is a round trip. A journaled body leaves only after a write to the disk.
    pub(in crate::node) fn left_at_once(&self, backlog: &Backlog) -> bool {
        !self.run.is_some_and(|id| backlog.is_kept(id))
    }
}
