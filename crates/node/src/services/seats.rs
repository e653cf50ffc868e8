//! Bounds a node's WebSockets and event streams, so that they leave room for requests and for other namespaces.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::resource::{Resource, getrlimit};

const MOST_CONNECTIONS: u64 = 16_384;
/// A namespace may hold so many seats for each that is free.
const HELD_PER_FREE: usize = 4;

#[derive(Clone)]
pub(super) struct Seats(Arc<Mutex<State>>);

struct State {
    free: usize,
    held: HashMap<String, usize>,
}

/// One stream's. Dropping it frees it.
pub(super) struct Seat {
    seats: Seats,
    namespace: String,
}

/// How many connections the ingress takes.
pub(crate) fn most_connections() -> usize {
    connections_for(getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(files, _)| files))
}

/// Each may need a second file for its program, and a quarter of the files stay for the rest of the node.
fn connections_for(files: u64) -> usize {
    MOST_CONNECTIONS.min(files / 8 * 3) as usize
}

impl Seats {
    pub(super) fn among(connections: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: connections * 7 / 8, held: HashMap::new() })))
    }

    pub(super) fn take(&self, namespace: &str) -> Option<Seat> {
        let mut state = self.lock();
        if state.held.get(namespace).copied().unwrap_or(0) >= state.free * HELD_PER_FREE {
            return None;
        }
        state.free -= 1;
        *state.held.entry(namespace.to_owned()).or_default() += 1;
        Some(Seat { seats: self.clone(), namespace: namespace.to_owned() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = self.seats.lock();
        state.free += 1;
        if let Some((namespace, held @ 2..)) = state.held.remove_entry(&self.namespace) {
            state.held.insert(namespace, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_leaves_seats_for_the_next_and_all_together_leave_connections() {
        let seats = Seats::among(connections_for(20_000));
        let fill = |namespace| Vec::from_iter(std::iter::from_fn(|| seats.take(namespace)));
        for _ in 0..2 {
            let held = ["a", "b", "c", "d", "e", "f", "g"].map(fill);
            assert_eq!(held.map(|seats| seats.len()), [5250, 1050, 210, 42, 8, 2, 0]);
        }
        assert!(seats.lock().held.is_empty());
    }
}
