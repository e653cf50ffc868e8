//! Notices the services whose containers keep ending by themselves, or failing to start.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use embermesh_core::{ActionId, Revision};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::actions::Actions;
use crate::actions::registry::entity::Action;

/// So many crashes of one revision within that time are a loop.
const LEAST_CRASHES: u64 = 3;
const WINDOW: Duration = Duration::from_mins(30);
const MOST_KEPT: usize = 1024;

/// The oldest first.
#[derive(Default)]
pub(crate) struct Crashes(Mutex<VecDeque<(Instant, ActionId, Revision)>>);

impl Crashes {
    /// Counts only for a service.
    pub(super) fn note(&self, entry: &Action) {
        if entry.service().is_none() {
            return;
        }
        let mut crashes = self.0.lock();
        if crashes.len() == MOST_KEPT {
            crashes.pop_front();
        }
        let service = ActionId::new(&entry.namespace, &entry.name);
        crashes.push_back((Instant::now(), service, Revision::from(&entry.revision)));
    }

    /// The services that are in a crash loop here, with the crashes of their present revision.
    pub(crate) fn loops(&self, actions: &Actions) -> BTreeMap<ActionId, u64> {
        let crashes = self.0.lock().clone();
        let mut counts = BTreeMap::new();
        for (at, service, revision) in crashes {
            let present = actions.registry().get_any(service.namespace(), service.name());
            let is_present = present.is_some_and(|entry| Revision::from(&entry.revision) == revision);
            if is_present && at.elapsed() < WINDOW {
                *counts.entry(service).or_default() += 1;
            }
        }
        counts.retain(|_, count| *count >= LEAST_CRASHES);
        counts
    }
}
