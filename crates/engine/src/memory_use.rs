//! What an engine has seen of one container's memory. The engine writes it, and the driver reads it.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Stalls extend the timeout of a start by this much at most.
pub const MOST_EXTENSION: Duration = Duration::from_secs(60);
/// A call may take so much longer for each MB that its container has in swap: 256 reads at 3,000 a second.
const READ_PER_MB: Duration = Duration::from_millis(85);
/// A container that waits for so many pages within [`PAGING_STEP`] is still reading from swap.
const PAGING_FAULTS: u64 = 16;
const PAGING_STEP: Duration = Duration::from_secs(1);
/// A timeout that is all but over is checked only so often during a stall.
const LEAST_EXTENSION: Duration = Duration::from_millis(50);

/// The latest sample of what a container holds, and the time that it has been [stalled](crate::Growth).
#[derive(Debug, Default)]
pub struct MemoryUse {
    held_mb: AtomicU32,
    swap_mb: AtomicU32,
    faults: AtomicU64,
    outside_bytes: AtomicU64,
    stalls: Mutex<Stalls>,
    steady_since: Mutex<Option<Instant>>,
    call_extension: Duration,
}

/// A timeout that has begun, and that stands still while its container is stalled or may read from swap, up to a bound.
#[derive(Debug)]
pub struct Timeout<'a> {
    used: &'a MemoryUse,
    usual_end: Instant,
    stalled_before: Duration,
    reading: Duration,
    most_extension: Duration,
}

#[derive(Debug, Default)]
struct Stalls {
    ended: Duration,
    current_since: Option<Instant>,
}

impl MemoryUse {
    /// Stalls extend the timeout of a call by `call_extension` at most.
    pub fn new(call_extension: Duration) -> Self {
        Self { call_extension, ..Self::default() }
    }

    /// In whole MB. `None` if the engine can't measure the container.
    pub fn mb(&self) -> Option<u32> {
        Some(self.held_mb.load(Ordering::Relaxed)).filter(|mb| *mb > 0)
    }

    /// What it has in swap, beside that.
    pub fn swap_mb(&self) -> u32 {
        self.swap_mb.load(Ordering::Relaxed)
    }

    pub fn set(&self, held_mb: u64, swap_mb: u64) {
        for (figure, mb) in [(&self.held_mb, held_mb), (&self.swap_mb, swap_mb)] {
            figure.store(u32::try_from(mb).unwrap_or(u32::MAX), Ordering::Relaxed);
        }
    }

    /// How often it has waited for a page, if it may swap.
    pub fn faults(&self) -> u64 {
        self.faults.load(Ordering::Relaxed)
    }

    pub fn set_faults(&self, faults: u64) {
        self.faults.store(faults, Ordering::Relaxed);
    }

    /// Since then it has run, and its memory and its cached files have stayed within half a MB. So it has written little.
    /// The end of that shows within a second, or five among hundreds of containers. `None` also if the engine can't tell.
    pub fn steady_since(&self) -> Option<Instant> {
        *self.steady_since.lock()
    }

    pub fn is_steady_since(&self, moment: Instant) -> bool {
        self.steady_since().is_some_and(|since| since <= moment)
    }

    pub(crate) fn set_steady_since(&self, since: Option<Instant>) {
        *self.steady_since.lock() = since;
    }

    /// The sum of all its stalls until now.
    pub fn stalled(&self) -> Duration {
        let stalls = self.stalls.lock();
        stalls.ended + stalls.current_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub fn start_timeout(&self, length: Duration) -> Timeout<'_> {
        self.timeout(length, MOST_EXTENSION)
    }

    pub fn call_timeout(&self, length: Duration) -> Timeout<'_> {
        self.timeout(length, self.call_extension)
    }

    pub(crate) fn timeout(&self, length: Duration, most_extension: Duration) -> Timeout<'_> {
        Timeout {
            used: self,
            usual_end: Instant::now() + length,
            stalled_before: self.stalled(),
            reading: READ_PER_MB * self.swap_mb(),
            most_extension,
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalls.lock().current_since.is_some()
    }

    pub(crate) fn note_stall(&self, is_stalled: bool) {
        let mut stalls = self.stalls.lock();
        if is_stalled {
            stalls.current_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = stalls.current_since.take() {
            stalls.ended += since.elapsed();
        }
    }

    /// What its helpers hold outside of its cgroup. That changes little, and is slow to measure.
    pub(crate) fn outside_bytes(&self) -> u64 {
        self.outside_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_outside_bytes(&self, bytes: u64) {
        self.outside_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Timeout<'_> {
    pub async fn expiry(mut self) {
        let mut end = self.usual_end;
        loop {
            let is_paging = self.pages_until(end).await;
            // Readahead and new page-outs make a container read more than it had in swap.
            if is_paging {
                self.reading += PAGING_STEP;
            }
            let stalled = self.used.stalled().saturating_sub(self.stalled_before);
            let extended = self.usual_end + (stalled + self.reading).min(self.most_extension);
            if extended <= end {
                return;
            }
            end = extended.max(end + LEAST_EXTENSION);
        }
    }

    /// Sleeps until `end`, and says whether the container was reading from swap just before.
    async fn pages_until(&self, end: Instant) -> bool {
        if self.reading.is_zero() {
            sleep_until(end).await;
            return false;
        }
        sleep_until(end.checked_sub(PAGING_STEP).unwrap_or(end)).await;
        let faults_before = self.used.faults();
        sleep_until(end).await;
        self.used.faults() >= faults_before + PAGING_FAULTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_extends_a_timeout_by_its_length_up_to_a_bound() {
        for (stall_s, start_s, call_s) in [(0, 5, 5), (2, 7, 7), (30, 35, 15), (1000, 65, 15)] {
            let used = MemoryUse::new(Duration::from_secs(10));
            let length = Duration::from_secs(5);
            let stall = async {
                used.note_stall(true);
                tokio::time::sleep(Duration::from_secs(stall_s)).await;
                used.note_stall(false);
            };
            let lasted = tokio::join!(stall, seconds(used.start_timeout(length)), seconds(used.call_timeout(length)));
            assert_eq!(lasted, ((), start_s, call_s));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_gets_time_to_read_its_container_back_from_swap_up_to_a_bound() {
        for (swap_mb, call_s) in [(50, 9), (1000, 15)] {
            let used = MemoryUse::new(Duration::from_secs(10));
            used.set(1, swap_mb);
            assert_eq!(seconds(used.call_timeout(Duration::from_secs(5))).await, call_s);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_whose_container_still_reads_from_swap_gets_more_time_up_to_a_bound() {
        for (swap_mb, paging_s, call_s) in [(12, 9, 10), (12, 1000, 15), (0, 1000, 5)] {
            let used = MemoryUse::new(Duration::from_secs(10));
            used.set(1, swap_mb);
            let paging = async {
                for _ in 0..10 * paging_s {
                    used.set_faults(used.faults() + 10);
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            };
            assert_eq!(tokio::join!(paging, seconds(used.call_timeout(Duration::from_secs(5)))), ((), call_s));
        }
    }

    async fn seconds(timeout: Timeout<'_>) -> u64 {
        let began = Instant::now();
        timeout.expiry().await;
        began.elapsed().as_secs()
    }
}
