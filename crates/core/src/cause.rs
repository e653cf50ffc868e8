//! Why a call had to wait for a new container, or was refused. Causes are for people: no decision rests on them.

use std::fmt;

use crate::ids::{ActionId, NodeId};
use crate::quota::Limit;
use crate::time::{Micros, SECOND};

/// Why no container that was already there served a call.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ColdCause {
    /// No node is known to have a container of the action.
    NoCopy,
    /// No container of the action would have been free sooner than a new one.
    AllBusy,
    /// The last container gave way to another action, which only its owner knows.
    Evicted { at: NodeId, ago_us: Micros, for_action: Option<ActionId> },
    /// Gossip showed a container that its owner no longer had.
    StaleAdvert,
    /// An owner refused a lease for another reason, or did not answer.
    Denied,
}

impl ColdCause {
    /// All values of [`ColdCause::name`].
    pub const NAMES: [&str; 5] = ["no_copy", "all_busy", "evicted", "stale_advert", "denied"];

    /// As records and metrics show it.
    pub fn name(&self) -> &'static str {
        match self {
            Self::NoCopy => "no_copy",
            Self::AllBusy => "all_busy",
            Self::Evicted { .. } => "evicted",
            Self::StaleAdvert => "stale_advert",
            Self::Denied => "denied",
        }
    }

    /// The cause as a namespace may see it: without the names of other namespaces' actions.
    pub fn seen_by(&self, namespace: &str) -> Self {
        let mut seen = self.clone();
        if let Self::Evicted { for_action, .. } = &mut seen {
            for_action.take_if(|action| action.namespace() != namespace);
        }
        seen
    }
}

impl fmt::Display for ColdCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCopy => f.write_str("no node had a container of the action"),
            Self::AllBusy => f.write_str("all containers of the action were busy"),
            Self::Evicted { at, ago_us, for_action } => {
                write!(f, "node {at} evicted the action's container {} s ago, for ", ago_us / SECOND)?;
                match for_action {
                    Some(action) => write!(f, "{action}"),
                    None => f.write_str("another action"),
                }
            }
            Self::StaleAdvert => f.write_str("a peer no longer had the container that it advertised"),
            Self::Denied => f.write_str("a peer with a container denied a lease or did not answer"),
        }
    }
}

/// What an activation lacked until it was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lack {
    /// Running calls held the memory.
    Memory,
    /// Other containers held the memory while they started.
    OtherStarts,
    /// No live node has as much memory as the action needs.
    LargeNode,
    /// The action's containers were all busy.
    Slot,
    /// A service has all its `instances`, and the `slots` of each stayed taken.
    Concurrency { slots: u32, instances: u64 },
    /// There was memory, but the engine did not bring a container up.
    Engine,
    /// A limit of the action or its namespace allowed no further container.
    Limit { limit: Limit, most: u64 },
    /// The namespace's home lent no permit, although no limit was known to be reached.
    Permit,
    /// No live node has the labels and the memory that the action needs.
    Placement,
    /// The action runs only at nodes that see most members.
    Majority,
}

/// The limit that a call would have passed by waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum QueueLimit {
    /// `queue_per_action`.
    Calls,
    /// `queue_bytes`, or the part of it that one action or all journaled calls may take.
    Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eviction_names_its_beneficiary_only_within_the_namespace() {
        let for_action = Some(ActionId::new("shop", "checkout"));
        let cause = ColdCause::Evicted { at: NodeId::new("n2"), ago_us: 12 * SECOND, for_action };
        let told = |namespace| cause.seen_by(namespace).to_string();
        assert_eq!(told("shop"), "node n2 evicted the action's container 12 s ago, for shop/checkout");
        assert_eq!(told("batch"), "node n2 evicted the action's container 12 s ago, for another action");
    }
}
