//! Tells the core what the kernel has paged out and how much more it can, and the operator what keeps containers from sleeping.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::node::PageOut;
use embermesh_core::time::SECOND;
use embermesh_engine::{Engine, EngineError, HostSwap, Paged};
use embermesh_host::processor::with_time_blocked;
use embermesh_types::mesh_api::{Problem, Sleep};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::table::ContainerTable;
use crate::context::Context;

const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// Leaves the disk time for reads.
const BETWEEN_PAGE_OUTS: Duration = Duration::from_millis(500);
const LOOK_AT_HEADROOM_EVERY: Duration = Duration::from_millis(50);
/// Each container lengthens the time between two measurements of the paused ones by this, which bounds their share of a core.
const REST_PER_CONTAINER: Duration = Duration::from_millis(10);
/// Less time lost to evictions is not worth a swap.
const NOTABLE_US: u64 = 10 * SECOND;

/// Follows the host's swap, and pages containers out when the core asks for that.
pub(crate) struct Pager {
    /// What keeps containers from using all of `engine.swap`.
    swap_lack: Mutex<Option<String>>,
    engine: Arc<dyn Engine>,
    table: Arc<ContainerTable>,
    context: Arc<Context>,
}

impl Pager {
    pub(super) fn new(engine: Arc<dyn Engine>, table: Arc<ContainerTable>, context: Arc<Context>) -> Self {
        Self { swap_lack: Mutex::default(), engine, table, context }
    }

    pub(crate) async fn watch_swap(self: Arc<Self>) {
        let Some(limit) = self.context.config().engine.shared_limit() else { return };
        let mut last = None;
        let mut measured = (HostSwap::default(), Instant::now());
        loop {
            let host = self.host_swap().await;
            let numbers = Vec::from_iter(self.table.read().keys().copied());
            let is_due = measured.1.elapsed() >= REST_PER_CONTAINER * numbers.len() as u32;
            if let Some(host) = host.filter(|host| *host != measured.0 && is_due) {
                self.with_sleep(|sleep| sleep.measure_paused()).await;
                measured = (host, Instant::now());
            }
            numbers.into_iter().for_each(|container| self.report_swap(container));
            if pool_mb(host) != pool_mb(last) {
                self.context.step(Input::ZswapMeasured { pool_mb: pool_mb(host) });
            }
            if let Some(input) = news_of(host, std::mem::replace(&mut last, host), limit.swap_mb) {
                self.context.step(input);
            }
            sleep(MEASURE_EVERY).await;
        }
    }

    /// Tells the core what the container has in swap, if that is news.
    pub(super) fn report_swap(&self, container: u64) {
        let Some(local) = self.table.get(container) else { return };
        let swap_mb = local.memory_use.swap_mb();
        if local.reported_swap_mb.swap(swap_mb, Ordering::Relaxed) != swap_mb {
            self.context.step(Input::SwapMeasured { container, swap_mb: swap_mb.into() });
        }
    }

    pub(crate) async fn end_first_request(&self, container: u64) {
        // After the page-out, this would only make the pages that it has kept look unused.
        let is_paged_out = || self.context.driver().look(|core| core.memory().is_start_paged_out(container));
        if self.context.config().engine.swap_mb() > 0 && !is_paged_out() {
            let id = self.table.id_of(container);
            self.with_sleep(move |sleep| sleep.end_first_request(&id)).await;
        }
    }

    /// One container at a time, so that a slow disk ties up one thread.
    pub(crate) async fn page_out(self: Arc<Self>) {
        if self.context.config().engine.shared_limit().is_none() {
            return;
        }
        loop {
            let (next, compresses) = self
                .context
                .driver()
                .look(|core| (core.pager().next(core.memory()), core.pager().keeps_starts_compressed(core.memory())));
            let began = Instant::now();
            if let Some((container, what)) = next {
                let id = self.table.id_of(container);
                let done = self.with_sleep(move |sleep| with_time_blocked(|| sleep.page_out(&id, what))).await;
                let (paged, blocked) = done.unwrap_or((Paged::Wholly, Duration::ZERO));
                if paged != Paged::Needless {
                    let (has_more, blocked_us) = (paged == Paged::Partly, blocked.as_micros() as u64);
                    self.context.step(Input::PagedOut { container, what, has_more, blocked_us });
                }
            }
            let pause = match next.map(|(_, what)| what) {
                Some(PageOut::Headroom) | None if compresses => LOOK_AT_HEADROOM_EVERY,
                Some(PageOut::Headroom) | None => BETWEEN_PAGE_OUTS,
                // What the kernel compresses first would stay in zswap for good, so these have to keep up with a burst of starts.
                Some(_) => began.elapsed().min(BETWEEN_PAGE_OUTS),
            };
            sleep(pause).await;
        }
    }

    /// It takes one write to a cgroup, so the calls keep their order.
    pub(crate) fn protect(&self, container: u64, is_protected: bool) {
        if let Some(sleep) = self.engine.sleep() {
            sleep.protect(&self.table.id_of(container), is_protected);
        }
    }

    /// Before a resume, so that the next run's record and the overview tell of the wake.
    pub(super) fn note_wake(&self, container: u64) {
        if let Some(local) = self.table.get(container) {
            local.is_waking.store(true, Ordering::Relaxed);
            self.context.telemetry().calls().count(&local.entry.namespace, &local.entry.name, |calls| calls.wakes += 1);
        }
    }

    pub(crate) fn sleep_status(&self) -> Sleep {
        let view = self.context.driver().look(|core| core.memory().sleep_view());
        let lack = self.swap_lack.lock().clone();
        let budget_mb = self.context.config().engine.swap_mb();
        let mut problems = Vec::new();
        let mut report = |found: String, mend: &str| problems.push(Problem { found, mend: mend.to_owned() });
        if let Some(why) = lack {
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
        if view.is_paging {
            let memory_mb = self.context.identity().memory_mb();
            report(
                format!(
                    "containers keep waiting for the swap: {} MB of them share {memory_mb} MB of memory",
                    view.charged_mb
                ),
                "add memory, or join another node",
            );
        }
        if view.missed_us >= NOTABLE_US {
            let mend = match budget_mb {
                0 => "add memory, or run `embermesh swap on` as root, or set engine.swap: see docs/reference/sleep.md",
                _ => "add memory, or raise the host's swap and engine.swap",
            };
            report(
                format!(
                    "memory is short: starts after evictions have taken {} s that sleep would have saved",
                    view.missed_us / SECOND
                ),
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
        let lack = match &host {
            Ok(host) => lack_of(host, self.context.config().engine.swap_mb()),
            Err(error) => Some(error.to_string()),
        };
        *self.swap_lack.lock() = lack;
        host.ok()
    }

    async fn with_sleep<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn embermesh_engine::Sleep) -> T + Send + 'static,
    ) -> Option<T> {
        let engine = self.engine.clone();
        self.context.lifecycle().blocking().run(move || engine.sleep().map(work)).await.ok()?
    }
}

/// One reading that fails is passed over, since the core would evict all that is in swap.
fn news_of(host: Option<HostSwap>, last: Option<HostSwap>, budget_mb: u64) -> Option<Input> {
    let Some(host) = host else {
        return last.is_none().then_some(Input::HostSwapMeasured { size_mb: 0, written_mb: 0, faults: 0 });
    };
    // With other devices, other writes count.
    let before_mb = last.filter(|last| last.total_mb == host.total_mb).map_or(host.written_mb, |last| last.written_mb);
    Some(Input::HostSwapMeasured {
        size_mb: (host.own_mb + host.free_mb).min(host.total_mb).min(budget_mb).saturating_sub(host.compressed_mb),
        written_mb: host.written_mb.saturating_sub(before_mb),
        faults: last.map_or(0, |last| host.faults.saturating_sub(last.faults)),
    })
}

fn pool_mb(host: Option<HostSwap>) -> Option<u64> {
    host.filter(|host| host.empties_zswap).map(|host| host.compressed_mb)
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

    const HOST: HostSwap = HostSwap {
        memory_mb: 1000,
        total_mb: 1000,
        free_mb: 300,
        own_mb: 500,
        written_mb: 9000,
        faults: 0,
        compressed_mb: 0,
        zram_mb: 0,
        zswap_mb: 0,
        empties_zswap: false,
    };

    fn figures(host: Option<HostSwap>, last: Option<HostSwap>) -> Option<(u64, u64)> {
        let Input::HostSwapMeasured { size_mb, written_mb, .. } = news_of(host, last, 1000)? else { return None };
        Some((size_mb, written_mb))
    }

    #[test]
    fn writes_count_only_between_two_readings_of_the_same_swap() {
        let before = HostSwap { written_mb: 8000, ..HOST };
        let lasts = [Some(before), Some(HostSwap { total_mb: 2000, ..before }), None];
        assert_eq!(lasts.map(|last| figures(Some(HOST), last)), [Some((800, 1000)), Some((800, 0)), Some((800, 0))]);
    }

    #[test]
    fn a_swap_adds_no_room_for_the_memory_that_its_compressed_pages_take() {
        assert_eq!(figures(Some(HostSwap { compressed_mb: 200, ..HOST }), None), Some((600, 0)));
    }

    #[test]
    fn the_swap_counts_as_gone_only_after_two_readings_have_failed() {
        assert_eq!([Some(HOST), None].map(|last| figures(None, last)), [None, Some((0, 0))]);
    }
}
