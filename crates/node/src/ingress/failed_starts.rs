//! The revisions that have lately failed to start for a request at this node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::actions::registry::entity::Action;

/// A failure has to lapse, since a load balancer sends no request that could disprove it.
const REMEMBERED: Duration = Duration::from_secs(30);
const MOST_REMEMBERED: usize = 256;

/// The latest first.
#[derive(Default)]
pub(super) struct FailedStarts(Mutex<Vec<(Arc<Action>, Instant)>>);

impl FailedStarts {
    pub(super) fn note(&self, action: &Arc<Action>) {
        let mut all = self.0.lock();
        all.retain(|(failed, at)| !Arc::ptr_eq(failed, action) && at.elapsed() < REMEMBERED);
        all.insert(0, (action.clone(), Instant::now()));
        all.truncate(MOST_REMEMBERED);
    }

    pub(super) fn has(&self, action: &Arc<Action>) -> bool {
        let all = self.0.lock();
        all.iter().any(|(failed, at)| Arc::ptr_eq(failed, action) && at.elapsed() < REMEMBERED)
    }
}
