//! How many streams a namespace may open. The rule needs no other state of the node.

use std::collections::BTreeMap;

/// A namespace may hold so many seats for each that is free.
const HELD_PER_FREE: usize = 4;

/// Bounds a node's WebSockets and event streams, so that they leave room for requests and for other namespaces.
#[derive(Debug)]
pub struct Seats {
    free: usize,
    held: BTreeMap<String, usize>,
}

impl Seats {
    pub fn among(connections: usize) -> Self {
        Self { free: connections * 7 / 8, held: BTreeMap::new() }
    }

    /// Returns whether the namespace has got a seat.
    pub fn take(&mut self, namespace: &str) -> bool {
        let is_granted = self.held.get(namespace).copied().unwrap_or(0) < self.free * HELD_PER_FREE;
        if is_granted {
            self.free -= 1;
            *self.held.entry(namespace.to_owned()).or_default() += 1;
        }
        is_granted
    }

    pub fn give_back(&mut self, namespace: &str) {
        self.free += 1;
        if let Some((namespace, held @ 2..)) = self.held.remove_entry(namespace) {
            self.held.insert(namespace, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_leaves_seats_for_the_next_and_all_together_leave_connections() {
        let (mut seats, namespaces) = (Seats::among(7500), ["a", "b", "c", "d", "e", "f", "g"]);
        let held = namespaces.map(|namespace| (0..7500).take_while(|_| seats.take(namespace)).count());
        assert_eq!(held, [5250, 1050, 210, 42, 8, 2, 0]);
        for (namespace, held) in namespaces.into_iter().zip(held) {
            (0..held).for_each(|_| seats.give_back(namespace));
        }
        assert_eq!((seats.free, seats.held.len()), (6562, 0));
    }
}
