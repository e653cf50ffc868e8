//! The swap and the allowances of simulated containers.

use async_trait::async_trait;
use embermesh_core::node::PageOut;
use embermesh_engine::{EngineError, Growth, HostSwap, Paged, Sleep};
use tokio::time::sleep;

use super::container::Container;
use super::{POLL_EVERY, SimulatedEngine, Table};

impl Sleep for SimulatedEngine {
    fn host_swap(&self) -> Result<HostSwap, EngineError> {
        let Table { containers, kernel, .. } = &mut *self.table();
        let kernel = kernel.as_mut().ok_or_else(|| EngineError::lacks("swap"))?;
        Ok(kernel.reclaim(containers.values_mut().map(|it| (it.held_mb(), &mut it.pages)).collect()))
    }

    fn protect(&self, id: &str, is_protected: bool) {
        if let Some(container) = self.table().containers.get_mut(id) {
            container.pages.is_protected = is_protected;
        }
    }

    /// A simulated program touches the same part at each request.
    fn end_first_request(&self, _: &str) {}

    /// The simulated kernel has no zswap, so it is asked only for a start.
    fn page_out(&self, id: &str, _: PageOut) -> Paged {
        let Table { containers, kernel, .. } = &mut *self.table();
        if let Some((kernel, container)) = kernel.as_mut().zip(containers.get_mut(id)) {
            kernel.page_out_untouched(container.held_mb(), &mut container.pages);
        }
        Paged::Wholly
    }

    /// The simulated kernel shows what it pages at once.
    fn measure_paused(&self) {}
}

#[async_trait]
impl Growth for SimulatedEngine {
    fn check_host(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Real engines write to a cgroup for this, so the engine's mode does not apply.
    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError> {
        sleep(POLL_EVERY).await;
        let mut in_force_mb = None;
        self.change(id, |c| {
            if c.held_mb() < allowance_mb {
                if c.is_stalled() {
                    self.observer.note("stalled container raised");
                }
                c.allowance_mb = Some(allowance_mb);
            }
            c.reported.0 = 0;
            in_force_mb = c.allowance_mb;
        })?;
        in_force_mb.ok_or_else(|| EngineError::Refused("the container has no allowance".to_owned()))
    }

    fn held_mb(&self, id: &str) -> Option<u64> {
        self.table().containers.get(id).map(Container::held_mb)
    }
}
