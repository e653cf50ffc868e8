//! Keeps one namespace from filling a queue for all.

use std::collections::BTreeMap;

/// A queue's bound, in any unit.
#[derive(Debug, Clone, Copy)]
pub struct Bound {
    /// What any namespace may fill.
    pub open: u64,
    /// Further room, for the namespaces that hold at most an eighth of it.
    pub reserve: u64,
}

/// How much each namespace holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Holdings(BTreeMap<Box<[u8]>, u64>);

impl Bound {
    /// The last sixteenth of `most` is the reserve.
    pub fn within(most: u64) -> Self {
        Self { open: most - most / 16, reserve: most / 16 }
    }

    /// An eighth beyond `open` is the reserve.
    pub fn beyond(open: u64) -> Self {
        Self { open, reserve: open / 8 }
    }

    /// Whether the queue may grow to `total`, for a namespace that has `held` of it so far.
    pub fn admits(self, total: u64, held: impl FnOnce() -> u64) -> bool {
        total <= self.open || total - self.open <= self.reserve && held() <= self.reserve / 8
    }
}

impl Holdings {
    pub fn of(&self, namespace: impl AsRef<[u8]>) -> u64 {
        self.0.get(namespace.as_ref()).copied().unwrap_or(0)
    }

    pub fn add(&mut self, namespace: impl AsRef<[u8]>, amount: u64) {
        match self.0.get_mut(namespace.as_ref()) {
            Some(held) => *held = held.saturating_add(amount),
            None if amount > 0 => drop(self.0.insert(namespace.as_ref().into(), amount)),
            None => {}
        }
    }

    pub fn remove(&mut self, namespace: impl AsRef<[u8]>, amount: u64) {
        match self.0.get_mut(namespace.as_ref()) {
            Some(held) if *held > amount => *held -= amount,
            _ => drop(self.0.remove(namespace.as_ref())),
        }
    }

    /// What a namespace may keep of a full room: an equal part of what the more modest ones leave.
    pub fn fair_part(&self, mut room: u64) -> u64 {
        let mut holdings = Vec::from_iter(self.0.values().copied());
        holdings.sort_unstable();
        for (at, held) in holdings.iter().enumerate() {
            let part = room / (holdings.len() - at) as u64;
            if *held > part {
                return part;
            }
            room -= held;
        }
        u64::MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_small_namespaces_leave_goes_to_the_large_ones_in_equal_parts() {
        let mut holdings = Holdings::default();
        for (namespace, held) in [("a", 1), ("b", 1), ("shop", 30), ("lab", 500)] {
            holdings.add(namespace, held);
        }
        assert_eq!([100, 42, 532].map(|room| holdings.fair_part(room)), [68, 20, u64::MAX]);
    }

    #[test]
    fn only_a_namespace_that_holds_little_gets_into_the_reserve() {
        let admits = |(total, held)| Bound::beyond(640).admits(total, || held);
        assert_eq!([(640, 639), (641, 11), (720, 10), (721, 0)].map(admits), [true, false, true, false]);
    }
}
