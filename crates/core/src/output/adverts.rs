//! What a node gossips of an action's containers, and of its own room.

use std::cmp::Reverse;

use crate::pressure::{Paging, Pressure};
use crate::time::{Micros, SECOND};

/// An owner's warm containers of one action, as gossip shows them: a hint, never a promise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Advert {
    pub warm: u32,
    pub paused: u32,
    pub starting: u32,
    /// Free slots: 0, 1, 2 (two or three), 3 (four or more).
    pub free_bucket: u8,
    /// The slowest recent run of its warm containers, rounded up to a power of two. 0 if unknown, or for a single slot.
    pub run_ms: u32,
    /// More containers than this in the mesh add no throughput. 0 if the owner has seen no such limit.
    pub cap: u32,
    /// The warm and paused containers of a service that fail their requests or checks.
    pub failing: u32,
    /// The warm ones that fail their checks.
    pub unready: u32,
    /// The most that any of them would lose at its end.
    pub local_data: LocalData,
    /// Instances of earlier revisions that run until they are replaced. Only a service that keeps several running has this field
    /// and the next two.
    pub outdated: u32,
    /// Containers of any revision that are ending, and still have their permits.
    pub ending: u32,
    /// Instances of this revision keep crashing here, or failing to load.
    pub is_losing: bool,
}

impl Advert {
    pub const EMPTY: Self = Self {
        warm: 0,
        paused: 0,
        starting: 0,
        free_bucket: 0,
        run_ms: 0,
        cap: 0,
        failing: 0,
        unready: 0,
        local_data: LocalData::None,
        outdated: 0,
        ending: 0,
        is_losing: false,
    };
    /// The bucket that has no upper end.
    pub const MANY: u8 = 3;

    pub fn bucket(free: u32) -> u8 {
        match free {
            0 => 0,
            1 => 1,
            2 | 3 => 2,
            _ => Self::MANY,
        }
    }

    /// Whether its node has nothing to tell of the action.
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    pub fn containers(&self) -> u32 {
        self.warm.saturating_add(self.paused).saturating_add(self.starting)
    }

    /// Whether its node has a copy, warm or paused.
    pub fn has_copy(&self) -> bool {
        self.warm > 0 || self.paused > 0
    }

    /// The fewest free slots that the bucket stands for.
    pub fn free_at_least(&self) -> u32 {
        match self.free_bucket {
            0 => 0,
            1 => 1,
            2 => 2,
            _ => 4,
        }
    }
}

/// Whether a service's container has written a database file outside a volume. A later variant is worth more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LocalData {
    #[default]
    None,
    /// It has had no request, so another start would write the same.
    Unused,
    Used,
}

/// A node's memory and processors as gossip shows it: a hint for where to start a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Room {
    /// What the node can give without removing a container.
    pub ready_mb: u64,
    /// What no running call holds.
    pub unused_mb: u64,
    pub total_mb: u64,
    /// How long the container that it would remove first has been idle.
    pub idle_s: u64,
    /// For each of [`Room::LOSSES_US`], the part of `unused_mb` whose removal would cost more in slow starts.
    pub costly_mb: [u64; Room::LOSSES_US.len()],
    pub pressure: Pressure,
    pub paging: Paging,
    /// Its containers may swap, and `total_mb` divided by [`Room::SWAPS_DIVISOR`] can be added without an eviction.
    pub swaps: bool,
}

impl Room {
    pub const SWAPS_DIVISOR: u64 = 2;
    pub const LOSSES_US: [Micros; 6] = [0, 4 * SECOND, 16 * SECOND, 64 * SECOND, 256 * SECOND, 1_024 * SECOND];

    /// The room of a node that tells only its free memory, and removes nothing for a peer.
    pub fn free(free_mb: u64) -> Self {
        Self { ready_mb: free_mb, unused_mb: free_mb, total_mb: free_mb, ..Self::default() }
    }

    /// Whether the node pages less than one that pages so, and would still be less overfilled with so much more.
    pub(crate) fn relieves(&self, other: Paging, added_mb: u64) -> bool {
        let excess = u64::from(self.paging.excess) + (Paging::EXCESS_STEPS * added_mb).div_ceil(self.total_mb.max(1));
        self.swaps
            && added_mb <= self.unused_mb.min(self.total_mb / Self::SWAPS_DIVISOR)
            && self.paging.level < other.level
            && excess < u64::from(other.excess)
    }

    pub fn fit(&self, needed_mb: u64) -> Fit {
        match needed_mb {
            _ if needed_mb <= self.ready_mb => Fit::Ready,
            _ if needed_mb <= self.unused_mb => {
                let loss = self.costly_mb.iter().filter(|mb| needed_mb > self.unused_mb.saturating_sub(**mb)).count();
                Fit::Evicts { loss: Reverse(loss), idle_s: self.idle_s }
            }
            _ if needed_mb <= self.total_mb => Fit::Busy,
            _ => Fit::TooSmall,
        }
    }
}

/// How well a new container fits into a node, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    TooSmall,
    Busy,
    /// `loss` counts the [`Room::LOSSES_US`] that the evictions pass.
    Evicts {
        loss: Reverse<usize>,
        idle_s: u64,
    },
    Ready,
}

impl Fit {
    /// The most that making room costs in slow starts, if that is known.
    pub fn loss_us(self) -> Option<Micros> {
        match self {
            Self::Ready => Some(0),
            Self::Evicts { loss: Reverse(passed), .. } => Room::LOSSES_US.get(passed).copied(),
            Self::Busy | Self::TooSmall => None,
        }
    }
}
