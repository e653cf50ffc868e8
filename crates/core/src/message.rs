//! The messages of the lease protocol, one struct each. The sender's [`Output`](crate::Output), the receiver's
//! [`Input`](crate::Input) and the state that either keeps all carry these structs whole. A new field goes here, into
//! `mesh.proto` and the node's `peers/convert.rs`, and to the places that set and read it.

use crate::ids::{ActionHash, ActionId, ContainerId, Epoch, Fence, IntentId, NodeId, RequestId, Revision};
use crate::output::Attempt;
use crate::time::Micros;

/// Asks an owner for a lease. The answer is [`Granted`] or a [`Denial`](crate::output::Denial).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Reserve {
    pub request: RequestId,
    /// Any other epoch of the owner denies the request.
    pub owner_epoch: Epoch,
    /// The lowest request number that the holder may still retry at this owner.
    pub open_from: u64,
    pub action: ActionId,
    pub revision: Revision,
    /// The most slots wanted.
    pub slots: u32,
    /// How long the owner may hold the request until a slot comes free.
    pub wait_us: Micros,
    /// Asks the owner to start a container if it has no slot.
    pub start: bool,
    /// The calls for which the holder counts on this owner within one start. At least 1.
    pub demand: u32,
    /// How long the first of those calls has waited.
    pub waited_us: Micros,
    /// The number of the only container that will do, for its visitors.
    pub container: Option<u64>,
    /// The activation whose body travels with the request, to run as soon as the lease is granted.
    pub run: Option<Attempt>,
}

/// A new lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Granted {
    pub container: ContainerId,
    pub fence: Fence,
    pub slots: u32,
    /// The holder counts it from its first send of the request.
    pub ttl_us: Micros,
    /// The container has served before, so this lease is no cold start.
    pub reused: bool,
}

/// Runs an activation on a held lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Run {
    pub request: RequestId,
    /// As in [`Reserve`].
    pub owner_epoch: Epoch,
    /// As in [`Reserve`].
    pub open_from: u64,
    pub container: ContainerId,
    pub fence: Fence,
    pub action: ActionId,
    pub revision: Revision,
    /// The slots of the lease that the holder wants to keep.
    pub keep: u32,
    pub attempt: Attempt,
}

/// Gives slots of a lease back.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Release {
    pub holder: NodeId,
    pub holder_epoch: Epoch,
    pub container: ContainerId,
    pub fence: Fence,
    /// The slots that the holder keeps; 0 ends the lease.
    pub keep: u32,
}

/// Tells a holder to send no more runs on a lease and to give its idle slots back.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Recall {
    pub owner: NodeId,
    pub owner_epoch: Epoch,
    pub fence: Fence,
}

/// Tells an action's home that the sender is about to start a container. The answer is an
/// [`Advice`](crate::input::Advice).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Notice {
    pub from: NodeId,
    pub from_epoch: Epoch,
    pub hash: ActionHash,
    /// The sender's estimate of a start.
    pub start_us: Micros,
}

/// Tells an action's home of the calls that wait at the sender. The answer is how many containers the sender should add.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Demand {
    pub from: NodeId,
    pub hash: ActionHash,
    pub waiting: u32,
    /// How long they have waited: an even sample of up to [`Self::MOST_AGES`].
    pub ages_us: Vec<Micros>,
    /// The sender's containers, and those of them that do not serve yet.
    pub containers: u32,
    pub coming: u32,
    /// What one container works on at once.
    pub slots: u32,
    pub run_us: Micros,
    /// When the sender could have another container, at any node.
    pub start_us: Micros,
    /// The time that calls must have lost in short waits for that.
    pub copy_us: Micros,
    /// The lowest [cap](crate::output::Advert::cap) that the sender knows.
    pub cap: Option<u32>,
}

impl Demand {
    pub const MOST_AGES: usize = 16;
}

/// Asks a peer for containers that no call waits for there. Its adverts show whether it starts them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct StartAhead {
    pub action: ActionId,
    pub revision: Revision,
    /// How many the peer should have in all, so a duplicate starts nothing more.
    pub containers: u32,
    /// The round of an owner, which the peer vetoes while fewer are ready.
    pub succeeds: Option<IntentId>,
    /// That owner does not drain, but is short of memory. The peer declines unless it has room to spare.
    pub is_offer: bool,
}
