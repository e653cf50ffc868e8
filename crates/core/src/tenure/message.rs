//! What members say to each other about tenures. `tenure.proto` has the same fields.

use std::collections::BTreeMap;

use crate::ids::{Epoch, NodeId};
use crate::time::Micros;

/// Orders the nominations of one node's heirs, across its restarts.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    pub epoch: Epoch,
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Renewal {
    pub from: NodeId,
    /// Its nominations up to this one allow no takeover.
    pub voided: Stamp,
    /// The sender's Unix time, by which the age of its copies is told.
    pub wall_ms: u64,
    /// By heir: the takeovers that it need not be told of again.
    pub settled: BTreeMap<NodeId, Stamp>,
    /// The members of which it wants to know whether they are absent.
    pub silent: Vec<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Promise {
    /// The voter's.
    pub epoch: Epoch,
    /// By heir: the takeovers from the renewing node that the voter has voted for.
    pub takeovers: BTreeMap<NodeId, Stamp>,
    /// For how long the voter's promises to these silent members have been over.
    pub lapsed_us: BTreeMap<NodeId, Micros>,
    /// The voter's own tenure still rests on a farewell of the renewing node.
    pub is_relied_on: bool,
}

/// An heir's intent to take volumes of a silent primary over.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Takeover {
    pub heir: NodeId,
    pub primary: NodeId,
    /// The latest of the nominations that it wants to use.
    pub stamp: Stamp,
}

/// A vote for a takeover, with what the voter has last heard from the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    pub voided: Stamp,
    /// The primary's Unix time.
    pub ran_until_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Farewell {
    pub from: NodeId,
    pub epoch: Epoch,
}
