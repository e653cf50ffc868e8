//! The checker's account of each namespace's share of the start stage.

use std::collections::BTreeMap;

use super::LeftStage;

/// The start stage of one epoch of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Shares {
    /// Namespaces whose starts wait.
    waiting: BTreeMap<String, Line>,
    /// What the first got while both had starts waiting without a break.
    got: BTreeMap<(String, String), Got>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Line {
    starts: u32,
    largest_mb: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Got {
    in_turn_mb: u64,
    in_all_mb: u64,
}

impl Shares {
    pub(super) fn queued(&mut self, namespace: &str, memory_mb: u64) {
        let line = self.waiting.entry(namespace.to_owned()).or_default();
        line.starts += 1;
        line.largest_mb = line.largest_mb.max(memory_mb);
    }

    pub(super) fn left(&mut self, namespace: &str, memory_mb: u64, how: LeftStage) {
        if how != LeftStage::Dropped {
            for other in self.waiting.keys().filter(|other| *other != namespace) {
                let got = self.got.entry((namespace.to_owned(), other.clone())).or_default();
                got.in_all_mb += memory_mb;
                got.in_turn_mb += if how == LeftStage::InTurn { memory_mb } else { 0 };
            }
        }
        if let Some(line) = self.waiting.get_mut(namespace) {
            line.starts = line.starts.saturating_sub(1);
            if line.starts == 0 {
                self.waiting.remove(namespace);
                self.got.retain(|(one, other), _| one != namespace && other != namespace);
            }
        }
    }

    /// A namespace that falls behind if this one now has another turn, worth `memory_mb`: its name, what this one would
    /// have had in its turns, and what that one got. Each may be ahead by two quanta and a start of each.
    pub(super) fn falls_behind(&self, namespace: &str, memory_mb: u64, quantum_mb: u64) -> Option<(&str, u64, u64)> {
        let largest = |name: &str| self.waiting.get(name).map_or(0, |line| line.largest_mb);
        let got =
            |one: &str, other: &str| self.got.get(&(one.to_owned(), other.to_owned())).copied().unwrap_or_default();
        self.waiting.keys().filter(|other| *other != namespace).find_map(|other| {
            let (mine, theirs) = (got(namespace, other).in_turn_mb + memory_mb, got(other, namespace).in_all_mb);
            let ahead = 2 * quantum_mb + largest(namespace) + largest(other);
            (mine > theirs + ahead).then_some((other.as_str(), mine, theirs))
        })
    }
}
