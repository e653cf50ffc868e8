//! The keeper of a single service, which freezes it when its lease ends.

use std::sync::Arc;
use std::time::Duration;

use embermesh_engine::ContainerSpec;
use embermesh_engine::service::KeeperLease;
use tokio::time::{Instant, sleep};

use super::{POLL_EVERY, SimulatedEngine};

impl SimulatedEngine {
    /// Returns the first value of the container's `leased_until`.
    pub(super) fn start_keeper(&self, spec: &ContainerSpec) -> Option<Duration> {
        let lease = spec.service.as_ref()?.lease.clone()?;
        tokio::spawn(self.clone().keep(spec.id.to_string(), lease));
        Some(Duration::ZERO)
    }

    /// Only a task of the host can read the host's clock. A stopped node's tasks go on, so its renewals are taken back.
    async fn keep(self, id: String, lease: Arc<KeeperLease>) {
        let mut was_stopped = false;
        loop {
            let (now, is_stopped) = {
                let table = self.table();
                (table.now, table.is_agent_stopped)
            };
            let follow = self.change(&id, |container| {
                if is_stopped || was_stopped {
                    lease.set(container.leased_until.map(|until| Instant::now() + until.saturating_sub(now)));
                } else {
                    container.leased_until = Some(lease.until().map_or(now, |until| now + (until - Instant::now())));
                }
            });
            if follow.is_err() {
                return;
            }
            was_stopped = is_stopped;
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns when the container has a lease, or has gone.
    pub(super) async fn await_lease(&self, id: &str) {
        let is_frozen = || {
            let table = self.table();
            table.containers.get(id).is_some_and(|container| container.is_frozen(table.now))
        };
        while is_frozen() {
            sleep(POLL_EVERY).await;
        }
    }
}
