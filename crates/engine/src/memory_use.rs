//! What an engine has seen of one container's memory. The engine writes it, and the driver reads it.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Stalls extend the timeout of a start by this much at most.
pub const MOST_EXTENSION: Duration = Duration::from_secs(60);
/// A timeout that is all but over is checked only so often during a stall.
const LEAST_EXTENSION: Duration = Duration::from_millis(50);

/// The latest sample of what a container holds, and the time that it has been [stalled](crate::Growth).
#[derive(Debug, Default)]
pub struct MemoryUse {
    held_mb: AtomicU32,
    swap_mb: AtomicU32,
    outside_bytes: AtomicU64,
    stalls: Mutex<Stalls>,
}

#[derive(Debug, Default)]
struct Stalls {
    ended: Duration,
    current_since: Option<Instant>,
}

impl MemoryUse {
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

    /// The sum of all its stalls until now.
    pub fn stalled(&self) -> Duration {
        let stalls = self.stalls.lock();
        stalls.ended + stalls.current_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Awaits `work` for `patience`, not counting stalls up to [`MOST_EXTENSION`]. `None` if it takes longer.
    pub async fn timeout_without_stalls<T>(&self, patience: Duration, work: impl Future<Output = T>) -> Option<T> {
        let usual_end = Instant::now() + patience;
        let stalled_before = self.stalled();
        let mut work = pin!(work);
        let mut end = usual_end;
        loop {
            if let Ok(done) = timeout_at(end, &mut work).await {
                return Some(done);
            }
            let extended = usual_end + self.stalled().saturating_sub(stalled_before).min(MOST_EXTENSION);
            if extended <= end {
                return None;
            }
            end = extended.max(end + LEAST_EXTENSION);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_extends_a_timeout_by_its_length_up_to_a_bound() {
        for (stall_s, expected_s) in [(0, 5), (2, 7), (30, 35), (1000, 65)] {
            let used = MemoryUse::default();
            let began = Instant::now();
            let work = async {
                used.note_stall(true);
                tokio::time::sleep(Duration::from_secs(stall_s)).await;
                used.note_stall(false);
                std::future::pending::<()>().await;
            };
            assert_eq!(used.timeout_without_stalls(Duration::from_secs(5), work).await, None);
            assert_eq!(began.elapsed().as_secs(), expected_s);
        }
    }
}
