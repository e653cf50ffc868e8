//! The parts of a node's state. Each has private fields, keeps its own indexes, and calls neither the node nor another
//! part. The rules that span parts are in `node`.

pub(crate) mod apps;
pub(crate) mod backlog;
pub(crate) mod cells;
pub(crate) mod claims;
pub(crate) mod demand_sums;
pub(crate) mod dirty;
pub(crate) mod effects;
pub(crate) mod evictions;
pub(crate) mod failed_starts;
pub(crate) mod heard_intents;
pub(crate) mod held_leases;
pub(crate) mod lines;
pub(crate) mod own_adverts;
pub(crate) mod peer_view;
pub(crate) mod pool;
pub(crate) mod random;
pub(crate) mod request_dedup;
pub(crate) mod requests;
pub(crate) mod sequences;
pub(crate) mod start_notices;
pub(crate) mod streams;
pub(crate) mod swap;
pub(crate) mod trial_deadlines;
pub(crate) mod waiters;
pub(crate) mod warming;

use crate::ids::ActionId;

/// Finds what a part keeps for one action, such as its queue.
///
/// Such an index is stored with the action, so that a warm call does not look the action's name up in every part. Its
/// fields are private to its part, so the node can only read it.
pub(crate) trait PerAction<T> {
    fn of(&mut self, name: &ActionId) -> Option<&mut T>;
}
