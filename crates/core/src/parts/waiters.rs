//! The shape of an action's queue and of its line: who waits for a slot, by the number of arrival.

use std::collections::BTreeMap;
use std::ops::Deref;

/// It reads like a map of those that any container may serve. `C` names a container.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Waiters<C, T> {
    for_any: BTreeMap<u64, T>,
    visitors: BTreeMap<C, BTreeMap<u64, T>>,
}

impl<C: Ord + Clone, T> Waiters<C, T> {
    /// Those that wait for one container. None of these maps is empty.
    pub(crate) fn visitors(&self) -> &BTreeMap<C, BTreeMap<u64, T>> {
        &self.visitors
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&u64, &T)> {
        self.for_any.iter().chain(self.visitors.values().flatten())
    }

    pub(crate) fn count_all(&self) -> usize {
        self.for_any.len() + self.visitors.values().map(BTreeMap::len).sum::<usize>()
    }

    pub(super) fn insert(&mut self, container: Option<&C>, arrival: u64, waiter: T) {
        match container {
            Some(container) => self.visitors.entry(container.clone()).or_default().insert(arrival, waiter),
            None => self.for_any.insert(arrival, waiter),
        };
    }

    pub(super) fn remove(&mut self, container: Option<&C>, arrival: u64) {
        let Some(container) = container else { return drop(self.for_any.remove(&arrival)) };
        let Some(visitors) = self.visitors.get_mut(container) else { return };
        visitors.remove(&arrival);
        if visitors.is_empty() {
            self.visitors.remove(container);
        }
    }
}

impl<C, T> Default for Waiters<C, T> {
    fn default() -> Self {
        Self { for_any: BTreeMap::new(), visitors: BTreeMap::new() }
    }
}

impl<C, T> Deref for Waiters<C, T> {
    type Target = BTreeMap<u64, T>;

    fn deref(&self) -> &Self::Target {
        &self.for_any
    }
}
