//! Notices the services whose containers keep ending by themselves, or failing to start, and the workers that end in their trial.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::input::StartFailure;
use embermesh_core::{ActionId, Input, Revision};
use embermesh_proto::v1::TrialReply;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Containers;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;

/// So many crashes of one revision within that time are a loop.
const LEAST_CRASHES: u64 = 3;
const WINDOW: Duration = Duration::from_mins(30);
const MOST_KEPT: usize = 1024;

/// The oldest first.
#[derive(Default)]
pub(crate) struct Crashes(Mutex<VecDeque<(Instant, ActionId, Revision)>>);

impl Containers {
    /// A worker's trial goes on after its start, and fails if it crashes meanwhile.
    pub(super) fn report_death(self: &Arc<Self>, container: u64, reason: String) {
        if is_clean_exit(&reason) {
            self.context.step(Input::ContainerDied { container });
            return;
        }
        let Some(trial) = self.context.driver().look(|core| core.inventory().trial_of_worker(container)) else {
            self.context.step(Input::ProgramCrashed { container });
            self.context.step(Input::ContainerDied { container });
            return;
        };
        let containers = self.clone();
        tokio::spawn(async move {
            let logs = containers.start_logs(container).await;
            let error = format!("The worker ended within seconds of its start: {reason}");
            containers.trials.note_failure(&trial, container, Ok(TrialReply { error, logs, ..TrialReply::default() }));
            containers.context.step(Input::ContainerFailed { container, failure: StartFailure::Init });
            containers.trials.take_failure(&trial, container);
        });
    }
}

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

/// A worker may do its jobs, exit with 0 and be started again. An engine tells of an image's status, and a proxy of its command's.
fn is_clean_exit(reason: &str) -> bool {
    reason.split(';').next() == Some("exit status 0") || reason.contains("the action's process ended: exit code 0")
}
