//! Activation ids are version 7 UUIDs. They begin with their creation time and end with a mark of the node that created
//! them. The mark only hints at which node to ask first: nodes may share a mark, and ids from older versions end with
//! random bits.

use std::ops::RangeInclusive;

use embermesh_core::{ActivationId, NodeId};
use uuid::Uuid;

const MARK_BITS: u32 = 16;
const TIME_SHIFT: u32 = 80;
const LATEST_MS: u64 = (1 << 48) - 1;

/// The suffix of a node's activation ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark(u16);

impl Mark {
    pub(crate) fn of(node: &NodeId) -> Self {
        let [first, second, ..] = *blake3::hash(node.as_str().as_bytes()).as_bytes();
        Self(u16::from_be_bytes([first, second]))
    }

    /// Creates an id. The mark replaces the UUID's last random bits, which leaves the timestamp and the counter intact.
    pub(crate) fn new_id(self) -> ActivationId {
        ActivationId(Uuid::now_v7().as_u128() >> MARK_BITS << MARK_BITS | u128::from(self.0))
    }

    /// Whether a node with this mark may have made the id.
    pub(crate) fn is_on(self, id: ActivationId) -> bool {
        id.0 as u16 == self.0
    }
}

/// The id of what follows a failed activation. It keeps that one's time and mark.
pub(crate) fn following(id: ActivationId, kind: &str) -> ActivationId {
    ActivationId(id.0 ^ u128::from(hash(&[&id.0.to_be_bytes(), kind.as_bytes()].concat())) << MARK_BITS)
}

/// Whether the id is `first`, or may have come from it by [`following`].
pub(crate) fn may_follow(id: ActivationId, first: ActivationId) -> bool {
    made_ms(id) == made_ms(first) && id.0 as u16 == first.0 as u16
}

pub(crate) fn hash(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// The id's 32 hex digits, without going through a formatter.
pub(crate) fn hex(id: ActivationId) -> String {
    Uuid::from_u128(id.0).simple().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}

/// Unix time in milliseconds, by the clock of the node that made the id.
pub(crate) fn made_ms(id: ActivationId) -> u64 {
    (id.0 >> TIME_SHIFT) as u64
}

/// All ids that were made between those two times, both included.
pub(crate) fn made_between(from_ms: u64, to_ms: u64) -> RangeInclusive<ActivationId> {
    let first = |ms: u64| u128::from(ms.min(LATEST_MS)) << TIME_SHIFT;
    ActivationId(first(from_ms))..=ActivationId(first(to_ms) | ((1 << TIME_SHIFT) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_rise_with_their_time_and_end_with_their_nodes_mark() {
        let [n1, n2] = ["n1", "n2"].map(|node| Mark::of(&NodeId::new(node)));
        let before = embermesh_host::clock::wall_ms();
        let ids: Vec<_> = (0..1_000).map(|_| n1.new_id()).collect();
        let after = embermesh_host::clock::wall_ms();
        assert!(ids.is_sorted_by(|a, b| a < b), "none twice");
        for id in ids {
            assert!(n1.is_on(id) && !n2.is_on(id));
            assert!((before..=after).contains(&made_ms(id)));
            assert!(made_between(before, after).contains(&id) && !made_between(0, before - 1).contains(&id));
            assert_eq!(id.to_string().len(), 32);
        }
    }

    #[test]
    fn a_nodes_mark_is_the_same_in_all_versions() {
        assert_eq!(Mark::of(&NodeId::new("n1")), Mark(0xa260));
    }

    #[test]
    fn no_date_is_too_late_for_a_range_of_ids() {
        assert_eq!(made_between(0, u64::MAX), ActivationId(0)..=ActivationId(u128::MAX));
    }
}
