//! The number of connections that this host allows, and a stream's hold on its seat among them.

use std::sync::Arc;

use embermesh_core::service;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;

const MOST_CONNECTIONS: u64 = 16_384;

#[derive(Clone)]
pub(crate) struct Seats(Arc<Mutex<service::Seats>>);

/// One stream's. Dropping it frees it.
pub(crate) struct Seat {
    seats: Seats,
    namespace: String,
}

/// How many connections the ingress takes. Each may need a second file for its program, and a quarter of the files stay
/// for the rest of the node.
pub(crate) fn most_connections() -> usize {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(files, _)| files);
    MOST_CONNECTIONS.min(files / 8 * 3) as usize
}

impl Seats {
    pub(crate) fn among(connections: usize) -> Self {
        Self(Arc::new(Mutex::new(service::Seats::among(connections))))
    }

    pub(crate) fn take(&self, namespace: &str) -> Option<Seat> {
        self.0.lock().take(namespace).then(|| Seat { seats: self.clone(), namespace: namespace.to_owned() })
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.0.lock().give_back(&self.namespace);
    }
}
