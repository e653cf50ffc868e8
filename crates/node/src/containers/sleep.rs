//! Tells the core what the kernel has paged out and how much more it can, and the operator what keeps containers from sleeping.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::time::SECOND;
use embermesh_engine::{EngineError, HostSwap};
use embermesh_types::mesh_api::{Problem, Sleep};
use tokio::time::{Instant, sleep};

use super::Containers;

const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// Each container lengthens the time between two measurements of the paused ones by this, which bounds their share of a core.
const REST_PER_CONTAINER: Duration = Duration::from_millis(10);
/// Less time lost to evictions is not worth a swap.
const NOTABLE_US: u64 = 10 * SECOND;

impl Containers {
    pub(crate) async fn watch_swap(self: Arc<Self>) {
        if self.context.config().engine.shared_limit().is_none() {
            return;
        }
        let mut last = None;
        let mut measured = (HostSwap::default(), Instant::now());
        loop {
            let host = self.host_swap().await;
            let numbers = Vec::from_iter(self.read().keys().copied());
            let is_due = measured.1.elapsed() >= REST_PER_CONTAINER * numbers.len() as u32;
            if let Some(host) = host.filter(|host| *host != measured.0 && is_due) {
                self.measure_paused().await;
                measured = (host, Instant::now());
            }
            numbers.into_iter().for_each(|container| self.report_swap(container));
            if let Some(input) = news_of(host, std::mem::replace(&mut last, host)) {
                self.context.step(input);
            }
            sleep(MEASURE_EVERY).await;
        }
    }

    /// Tells the core what the container has in swap, if that is news.
    pub(super) fn report_swap(&self, container: u64) {
        let Some(local) = self.get(container) else { return };
        let swap_mb = local.memory_use.swap_mb();
        if local.reported_swap_mb.swap(swap_mb, Ordering::Relaxed) != swap_mb {
            self.context.step(Input::SwapMeasured { container, swap_mb: swap_mb.into() });
        }
    }

    /// Before a resume, so that the next run's record and the overview tell of the wake.
    pub(super) fn note_wake(&self, container: u64) {
        if let Some(local) = self.get(container) {
            local.is_waking.store(true, Ordering::Relaxed);
            self.context.telemetry().calls().count(&local.entry.namespace, &local.entry.name, |calls| calls.wakes += 1);
        }
    }

    pub(crate) fn sleep_status(&self) -> Sleep {
        let view = self.context.driver().look(|core| core.sleep_view());
        let budget_mb = self.context.config().engine.swap.as_mb();
        let mut problems = Vec::new();
        let mut report = |found: String, mend: &str| problems.push(Problem { found, mend: mend.to_owned() });
        if let Some(why) = &*self.swap_lack.lock() {
            report(
                format!("engine.swap is {budget_mb} MB, but {why}"),
                "see docs/reference/sleep.md#what-a-host-needs",
            );
        }
        if view.lacks_writes {
            report(
                "containers are removed, since the daily write budget engine.swap_writes is used up for now".to_owned(),
                "wait for the budget to refill, or raise engine.swap_writes (more writes wear an SSD faster)",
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

    /// `None` if containers can't swap. Notes what the host lacks.
    async fn host_swap(&self) -> Option<HostSwap> {
        let engine = self.engine.clone();
        let read = move || engine.sleep().ok_or_else(|| EngineError::lacks("sleep"))?.host_swap();
        let host = self.context.lifecycle().blocking().run(read).await.ok()?;
        *self.swap_lack.lock() = match &host {
            Ok(host) => lack_of(host, self.context.config().engine.swap.as_mb()),
            Err(error) => Some(error.to_string()),
        };
        host.ok()
    }

    async fn measure_paused(&self) {
        let engine = self.engine.clone();
        self.context.lifecycle().blocking().run(move || engine.sleep().map(|it| it.measure_paused())).await.ok();
    }
}

/// One reading that fails is passed over, since the core would evict all that is in swap.
fn news_of(host: Option<HostSwap>, last: Option<HostSwap>) -> Option<Input> {
    let Some(host) = host else {
        return last.is_none().then_some(Input::HostSwapMeasured { size_mb: 0, written_mb: 0 });
    };
    // With other devices, other writes count.
    let before_mb = last.filter(|last| last.total_mb == host.total_mb).map_or(host.written_mb, |last| last.written_mb);
    Some(Input::HostSwapMeasured {
        size_mb: (host.own_mb + host.free_mb).min(host.total_mb),
        written_mb: host.written_mb.saturating_sub(before_mb),
    })
}

fn lack_of(host: &HostSwap, budget_mb: u64) -> Option<String> {
    match host.total_mb {
        0 => Some("this host has no swap".to_owned()),
        // The header of a swap file takes a page.
        total_mb if total_mb + 1 < budget_mb => Some(format!("this host has only {total_mb} MB of swap")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: HostSwap = HostSwap { total_mb: 1000, free_mb: 300, own_mb: 500, written_mb: 9000 };

    fn figures(host: Option<HostSwap>, last: Option<HostSwap>) -> Option<(u64, u64)> {
        let Input::HostSwapMeasured { size_mb, written_mb } = news_of(host, last)? else { return None };
        Some((size_mb, written_mb))
    }

    #[test]
    fn writes_count_only_between_two_readings_of_the_same_swap() {
        let before = HostSwap { written_mb: 8000, ..HOST };
        let lasts = [Some(before), Some(HostSwap { total_mb: 2000, ..before }), None];
        assert_eq!(lasts.map(|last| figures(Some(HOST), last)), [Some((800, 1000)), Some((800, 0)), Some((800, 0))]);
    }

    #[test]
    fn the_swap_counts_as_gone_only_after_two_readings_have_failed() {
        assert_eq!([Some(HOST), None].map(|last| figures(None, last)), [None, Some((0, 0))]);
    }
}
