//! What a container holds and what it is charged while paused, for any engine.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use embermesh_host::pace;
use nix::time::ClockId;

use crate::ContainerSpec;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Sampling uses at most `1 / MAX_SHARE` of a core, so samples are rarer on a host with many processes.
const MAX_SHARE: u32 = 200;

/// The latest sample of what a container holds. Its engine writes it.
#[derive(Debug, Default)]
pub struct MemoryUse(AtomicU32);

impl MemoryUse {
    /// In whole MB. `None` if the engine can't measure the container.
    pub fn mb(&self) -> Option<u32> {
        Some(self.0.load(Ordering::Relaxed)).filter(|mb| *mb > 0)
    }
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Held {
    /// What the limit applies to.
    pub(super) inside: u64,
    /// The processes that exist only to serve this container: its supervisor or Docker's shim, and those of its network.
    pub(super) helper: u64,
}

impl Held {
    fn mb(self) -> u64 {
        (self.inside + self.helper).div_ceil(1 << 20).max(1)
    }
}

/// What a paused container may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    pub(super) mb: u64,
    /// The part for [`Held::inside`].
    pub(super) inside_bytes: u64,
    /// Tells one pause from the next.
    since: Instant,
}

impl Charge {
    pub(super) fn new(held: Held, limit_mb: u64) -> Self {
        let mb = held.mb().min(limit_mb);
        let inside_bytes = (mb << 20) - if mb < limit_mb { held.helper } else { 0 };
        Self { mb, inside_bytes, since: Instant::now() }
    }
}

/// One container's limit, use and charge.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) limit_mb: u64,
    used: Arc<MemoryUse>,
    charge: Mutex<Option<Charge>>,
}

impl Account {
    pub(super) fn new(spec: &ContainerSpec) -> Self {
        Self { limit_mb: spec.memory_mb, used: spec.memory_use.clone(), charge: Mutex::default() }
    }

    /// Charges a container that has stopped with what it holds.
    pub(super) fn charge(&self, held: Held) -> Charge {
        self.note(held);
        *self.lock().insert(Charge::new(held, self.limit_mb))
    }

    /// Must precede the container's resumption.
    pub(super) fn release(&self) {
        *self.lock() = None;
    }

    pub(super) fn note(&self, held: Held) {
        self.used.0.store(u32::try_from(held.mb()).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Takes a sample. Fails with the reason to end the container if it has grown beyond its charge.
    pub(super) fn sample(&self, measure: impl FnOnce() -> Option<Held>) -> Result<Option<Held>, String> {
        let before = *self.lock();
        let Some(held) = measure() else { return Ok(None) };
        self.note(held);
        // The container may have been resumed during the measurement.
        match before.filter(|charge| held.inside > charge.inside_bytes && *self.lock() == before) {
            Some(charge) => {
                Err(format!("it grew to {} MB while paused, over its charge of {} MB", held.mb(), charge.mb))
            }
            None => Ok(Some(held)),
        }
    }

    pub(super) fn out_of_memory(&self, used_mb: u64) -> String {
        format!("out of memory: over the limit of {} MB, with {used_mb} MB in use", self.limit_mb)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Charge>> {
        self.charge.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs the passes that `next` gives on a blocking thread, at intervals that grow with their cost, until it gives none.
pub(super) async fn sample_repeatedly<T: Send + 'static>(mut next: impl FnMut() -> Option<Vec<T>>, pass: fn(&[T])) {
    let mut cost = Duration::ZERO;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL.max(std::mem::take(&mut cost) * MAX_SHARE)).await;
        let Some(containers) = next() else { return };
        if !containers.is_empty() {
            let pass = move || processor_time(|| pace::run(true, || pass(&containers)));
            cost = tokio::task::spawn_blocking(pass).await.unwrap_or_default();
        }
    }
}

/// The time that this thread computes during `work`, without its pauses.
fn processor_time(work: impl FnOnce()) -> Duration {
    let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or(Duration::ZERO, Duration::from);
    let before = used();
    work();
    used().saturating_sub(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(inside_kb: u64) -> Held {
        Held { inside: inside_kb << 10, helper: 512 << 10 }
    }

    #[test]
    fn a_charge_is_rounded_up_includes_the_helper_and_is_at_most_the_limit() {
        let charge = |kb| Charge::new(held(kb), 8);
        assert_eq!([0, 512, 513, 9000].map(|kb| charge(kb).mb), [1, 1, 2, 8]);
        assert_eq!([513, 9000].map(|kb| charge(kb).inside_bytes >> 10), [1536, 8192]);
    }

    #[test]
    fn growth_counts_against_a_charge_only_while_the_same_pause_lasts() {
        let account = Account { limit_mb: 8, used: Arc::default(), charge: Mutex::default() };
        account.charge(held(513));
        assert!(account.sample(|| Some(held(1536))).is_ok());
        assert!(account.sample(|| Some(held(1537))).is_err_and(|why| why.contains("3 MB") && why.contains("2 MB")));
        let resumed_meanwhile = || {
            account.release();
            Some(held(4000))
        };
        assert!(account.sample(resumed_meanwhile).is_ok());
        assert_eq!(account.used.mb(), Some(5));
    }
}
