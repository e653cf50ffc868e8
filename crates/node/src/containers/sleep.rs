//! Pages containers out for the core, and tells the operator what keeps them from sleeping.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::time::SECOND;
use embermesh_engine::{EngineError, PagedOut};
use embermesh_types::mesh_api::{Problem, Sleep};
use tokio::time::timeout;

use super::{Containers, LocalContainer};

/// Longer than an engine tries. Only a disk that hangs takes so long.
const PAGE_OUT: Duration = Duration::from_secs(120);
/// For a resume and its check of the swap. The call then gets another container.
const WAKE: Duration = Duration::from_secs(10);
/// Less time lost to evictions is not worth a swap.
const NOTABLE_US: u64 = 10 * SECOND;

impl LocalContainer {
    pub(super) fn may_read_swap(&self) -> bool {
        self.is_waking.load(Ordering::Relaxed) || self.memory_use.swap_mb() > 0
    }
}

impl Containers {
    pub(crate) fn spawn_page_out(self: &Arc<Self>, container: u64) {
        let containers = self.clone();
        tokio::spawn(async move {
            let (charge_mb, swap_mb) = containers.page_out(container).await;
            containers.context.step(Input::PagedOut { container, charge_mb, swap_mb });
        });
    }

    /// After a pause, which has measured the container.
    pub(super) fn report_swap(&self, container: u64) {
        if let Some(local) = self.get(container).filter(|_| self.context.config().engine.swap.bytes() > 0) {
            self.context.step(Input::SwapMeasured { container, swap_mb: local.memory_use.swap_mb().into() });
        }
    }

    /// Before a resume, so that the next run's record and the overview tell of the wake.
    pub(super) fn note_wake(&self, container: u64) {
        if let Some(local) = self.get(container) {
            local.is_waking.store(true, Ordering::Relaxed);
            self.context.telemetry().calls().count(&local.entry.namespace, &local.entry.name, |calls| calls.wakes += 1);
        }
    }

    /// Resumes a sleeper. Fails if reading its memory back would leave a run less than half of its time.
    pub(super) async fn wake(&self, local: &LocalContainer) -> bool {
        let within = Duration::from_millis(local.entry.limits.timeout / 2);
        let woken = async {
            self.engine.resume(&local.id).await?;
            // Only now has a page-out that was cut short told what it wrote.
            self.engine_sleep()?.check_swap(&local.id, local.memory_use.swap_mb().into(), within).await
        };
        let woken = timeout(WAKE, woken).await.unwrap_or(Err(EngineError::Timeout(WAKE)));
        woken.inspect_err(|why| tracing::warn!(container = %local.id, %why, "a sleeper could not be woken")).is_ok()
    }

    pub(crate) fn sleep_status(&self) -> Sleep {
        let (view, budget_mb) =
            (self.context.driver().look(|core| core.sleep_view()), self.context.config().engine.swap.as_mb());
        let mut problems = Vec::new();
        let mut report = |found: String, mend: &str| problems.push(Problem { found, mend: mend.to_owned() });
        let lack =
            (budget_mb > 0).then(|| self.engine_sleep().and_then(|sleep| sleep.check_host(budget_mb)).err()).flatten();
        if let Some(why) = lack.map(|lack| lack.to_string()).or_else(|| self.sleep_failure.lock().clone()) {
            report(
                format!("engine.swap is {budget_mb} MB, but {why}"),
                "see docs/reference/sleep.md#what-a-host-needs",
            );
        }
        if view.lacks_writes {
            report(
                "no container goes to sleep: the daily write budget engine.swap_writes is used up for now".to_owned(),
                "wait for the budget to refill, or raise engine.swap_writes (more writes wear an SSD faster)",
            );
        }
        if view.is_slow {
            report(
                "no container goes to sleep: the swap was too slow a moment ago".to_owned(),
                "move the swap to a faster disk",
            );
        }
        if view.missed_us >= NOTABLE_US {
            let mend = match budget_mb {
                0 => "set engine.swap: see docs/reference/sleep.md",
                _ => "raise engine.swap, and the host's swap with it",
            };
            report(
                format!("starts after evictions have taken {} s that sleep would have saved", view.missed_us / SECOND),
                mend,
            );
        }
        let [sleeps, wakes] = self.context.metrics().sleeps_and_wakes();
        Sleep { budget_mb, swap_mb: view.swap_mb, sleepers: view.sleepers, sleeps, wakes, problems }
    }

    /// Returns the new charge, and what is in swap, as far as the engine tells them.
    async fn page_out(&self, container: u64) -> (Option<u64>, Option<u64>) {
        let Some(local) = self.get(container) else { return (None, Some(0)) };
        let paged = async { self.engine_sleep()?.page_out(&local.id).await };
        let paged = timeout(PAGE_OUT, paged).await.unwrap_or(Err(EngineError::Timeout(PAGE_OUT)));
        let (result, failure) = match paged {
            Ok(PagedOut { charge_mb, swap_mb, shortfall }) => ((Some(charge_mb), Some(swap_mb)), shortfall),
            Err(EngineError::Refused(why)) => ((None, Some(local.memory_use.swap_mb().into())), Some(why)),
            Err(error) => ((None, None), Some(error.to_string())),
        };
        // A resume or a removal that cuts it short is no failure.
        if self.context.driver().look(|core| core.is_paging_out(container)) {
            let mut last = self.sleep_failure.lock();
            if let Some(why) = failure.as_ref().filter(|why| last.as_ref() != Some(why)) {
                tracing::warn!(container = %local.id, why, "a container could not be put to sleep");
            }
            *last = failure;
        }
        result
    }

    fn engine_sleep(&self) -> Result<&dyn embermesh_engine::Sleep, EngineError> {
        self.engine.sleep().ok_or_else(|| EngineError::lacks("sleep"))
    }
}
