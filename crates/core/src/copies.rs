//! Replica placement. Each node computes it locally, and nodes with the same membership view agree.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::ids::{Fnv, NodeId};

/// The replication factor, given enough nodes.
pub const COPIES: usize = 3;

/// All of `nodes` in rendezvous order for that key: the first [`COPIES`] are to have a copy. When one goes the next takes
/// its place, and nothing else moves.
pub fn in_order<'n>(key: &str, nodes: impl IntoIterator<Item = &'n NodeId>) -> Vec<&'n NodeId> {
    let mut nodes: Vec<_> = nodes.into_iter().collect();
    nodes.sort_unstable_by_key(|node| Reverse((weight(key, node), *node)));
    nodes
}

/// Whether `node` is to keep a copy of `key` in a mesh with `others`.
pub fn keeps<'n>(node: &NodeId, key: &str, others: impl IntoIterator<Item = &'n NodeId>) -> bool {
    let own = (weight(key, node), node);
    others.into_iter().filter(|other| (weight(key, other), *other) > own).take(COPIES).count() < COPIES
}

/// Names a data folder. Copies and votes belong to a folder, not to the node id that it is started with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FolderId(pub u64);

impl FolderId {
    /// From the folder's instance id.
    pub fn of(instance: &str) -> Self {
        let mut hash = Fnv::default();
        hash.add(instance.as_bytes());
        Self(hash.mixed())
    }
}

/// Adds to the folders that have a record. They stay in the order in which they got it, the earliest ones dropped if need be.
pub fn add_folders(folders: &mut Vec<FolderId>, more: &[FolderId]) {
    const MOST: usize = 32;
    for folder in more {
        if !folders.contains(folder) {
            folders.drain(..folders.len().saturating_sub(MOST - 1));
            folders.push(*folder);
        }
    }
}

/// Whether fewer than `copies` of the folders that have a record are present.
pub fn lacks_copy(folders: &[FolderId], present: &BTreeSet<FolderId>, copies: usize) -> bool {
    folders.iter().filter(|folder| present.contains(folder)).count() < copies
}

/// Of the live folders that have a record, the one that got it first counts it for the mesh.
pub fn counts_record(own: FolderId, folders: &[FolderId], live: &BTreeSet<FolderId>) -> bool {
    !folders.iter().take_while(|folder| **folder != own).any(|folder| live.contains(folder))
}

pub(crate) fn weight(key: &str, node: &NodeId) -> u64 {
    let mut hash = Fnv::default();
    hash.add(key.as_bytes());
    hash.add(&[0]);
    hash.add(node.as_str().as_bytes());
    hash.mixed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(numbers: std::ops::Range<u32>) -> Vec<NodeId> {
        numbers.map(|n| NodeId::new(&format!("n{n}"))).collect()
    }

    #[test]
    fn each_node_knows_by_itself_whether_it_is_among_the_first() {
        let all = nodes(0..9);
        for key in ["a", "b", "c", "d"] {
            let order = in_order(key, &all);
            for node in &all {
                let others = all.iter().filter(|other| *other != node);
                assert_eq!(keeps(node, key, others), order[..COPIES].contains(&node), "{key} {node}");
            }
        }
        assert!(keeps(&all[0], "a", []), "alone it has all");
    }

    #[test]
    fn when_a_node_goes_the_next_in_order_takes_its_place_and_nothing_else_moves() {
        let all = nodes(0..9);
        let before = in_order("key", &all);
        let left: Vec<_> = all.iter().filter(|node| *node != before[1]).collect();
        let after = in_order("key", left);
        assert_eq!(after[..COPIES], [before[0], before[2], before[3]]);
    }

    #[test]
    fn copies_are_spread_evenly() {
        let all = nodes(0..10);
        let mut kept = vec![0; all.len()];
        for key in 0..1000 {
            for node in &in_order(&format!("{key:x}"), &all)[..COPIES] {
                kept[all.iter().position(|n| n == *node).unwrap_or_default()] += 1;
            }
        }
        assert!(kept.iter().all(|kept| (240..360).contains(kept)), "{kept:?}");
    }
}
