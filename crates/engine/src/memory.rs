//! What a container holds and what it is charged while paused, for any engine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use embermesh_host::pace;
use embermesh_host::processor::thread_time;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;

use crate::cgroup::Usage;
use crate::{ContainerSpec, MemoryUse, resident};

/// An exit this soon after an OOM kill is attributed to that kill. The runtime reports the kill before it exits.
pub(super) const OOM_EXIT_WINDOW: Duration = Duration::from_secs(6);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Sampling uses at most `1 / MAX_SHARE` of a core, so samples are rarer on a host with many processes.
const MAX_SHARE: u32 = 200;
/// The same for the looks at which containers need a sample. With hundreds of containers, those are seconds apart.
pub(crate) const MAX_SHARE_OF_LOOKS: u32 = 2_000;
pub(crate) const LONGEST_REST_OF_LOOKS: Duration = Duration::from_secs(5);
/// A container whose memory is steady is sampled only so often, for its helpers.
const STEADY_SAMPLE_INTERVAL: Duration = Duration::from_secs(300);
/// A killed process has freed its memory after this long.
const KILL_TAKES: Duration = Duration::from_secs(2);

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// The limit applies to these two together.
    pub(super) inside: u64,
    pub(super) swapped: u64,
    pub(super) cache: u64,
    /// The processes that exist only to serve this container: its supervisor or Docker's shim, and those of its network.
    pub(super) helper: u64,
    /// See [`MemoryUse::faults`].
    pub(super) faults: u64,
}

impl Held {
    /// Unless the container may swap, what the host has swapped out by itself counts as memory.
    pub(super) fn of(usage: Usage, helper: u64, may_swap: bool) -> Self {
        let swapped = if may_swap { usage.swapped } else { 0 };
        let faults = if may_swap { usage.faults } else { 0 };
        Self { inside: usage.held + usage.swapped - swapped, swapped, cache: usage.cache, helper, faults }
    }

    /// What its limit applies to.
    pub(super) fn used_mb(self) -> u64 {
        (self.inside + self.swapped).div_ceil(1 << 20)
    }

    pub(super) fn swap_mb(self) -> u64 {
        self.swapped >> 20
    }

    /// With its helpers.
    fn mb(self) -> u64 {
        (self.inside + self.swapped + self.helper).div_ceil(1 << 20).max(1)
    }
}

/// What a paused container may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    pub(super) mb: u64,
    /// The part that is not for its helpers.
    pub(super) inside_bytes: u64,
    /// Tells one pause from the next.
    since: Instant,
}

impl Charge {
    pub(super) fn new(held: Held, limit_mb: u64) -> Self {
        let mb = held.mb().min(limit_mb);
        Self { mb, inside_bytes: (mb << 20) - if mb < limit_mb { held.helper } else { 0 }, since: Instant::now() }
    }
}

/// One container's limit, use and charge.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) limit_mb: u64,
    pub(super) used: Arc<MemoryUse>,
    charge: Mutex<Option<Charge>>,
    killed_at: Mutex<Option<Instant>>,
    sampled_at: Mutex<Option<Instant>>,
}

impl Account {
    pub(super) fn new(spec: &ContainerSpec) -> Self {
        Self {
            limit_mb: spec.memory_mb,
            used: spec.memory_use.clone(),
            charge: Mutex::default(),
            killed_at: Mutex::default(),
            sampled_at: Mutex::default(),
        }
    }

    /// Charges a container that has stopped with what it holds.
    pub(super) fn charge(&self, held: Held) -> Charge {
        self.note(held);
        *self.charge.lock().insert(Charge::new(held, self.limit_mb))
    }

    /// Before a resume.
    pub(super) fn release(&self) {
        *self.charge.lock() = None;
    }

    /// Whether the last sample may be out of date.
    pub(super) fn needs_sample(&self, now: Instant) -> bool {
        let is_current = |at: Instant| now - at < STEADY_SAMPLE_INTERVAL && self.used.is_steady_since(at.into());
        !self.sampled_at.lock().is_some_and(is_current)
    }

    pub(super) fn note(&self, held: Held) {
        *self.sampled_at.lock() = Some(Instant::now());
        self.used.set((held.mb() - held.swap_mb()).max(1), held.swap_mb());
        self.used.set_faults(held.faults);
        self.used.set_outside_bytes(held.helper);
    }

    /// Takes a sample. Fails with the reason to end the container if it has grown beyond its charge.
    pub(super) fn sample(&self, measure: impl FnOnce() -> Option<Held>) -> Result<Option<Held>, String> {
        let before = *self.charge.lock();
        let Some(held) = measure() else { return Ok(None) };
        self.note(held);
        // The container may have been resumed during the measurement. Paging moves the kernel's counters too.
        match before
            .filter(|charge| held.swapped == 0 && held.inside > charge.inside_bytes && *self.charge.lock() == before)
        {
            Some(charge) => {
                Err(format!("it grew to {} MB while paused, over its charge of {} MB", held.mb(), charge.mb))
            }
            None => Ok(Some(held)),
        }
    }

    /// Does what the kernel would at the limit, which with cgroup v2 leaves the swap out. Returns whether it has killed one.
    pub(super) fn kill_largest(&self, pids: &[i32]) -> bool {
        let mut killed_at = self.killed_at.lock();
        if killed_at.is_some_and(|at| at.elapsed() < KILL_TAKES) {
            return false;
        }
        *killed_at = Some(Instant::now());
        resident::largest_of(pids).is_some_and(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok())
    }

    pub(super) fn out_of_memory(&self, used_mb: u64) -> String {
        format!("out of memory: over the limit of {} MB, with {used_mb} MB in use", self.limit_mb)
    }
}

/// Runs the passes that `next` gives on a blocking thread, at intervals that grow with their cost, until it gives none.
pub(super) async fn sample_repeatedly<T: Send + 'static>(mut next: impl FnMut() -> Option<Vec<T>>, pass: fn(&[T])) {
    let mut rest = Duration::ZERO;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL.max(std::mem::take(&mut rest))).await;
        let mut containers = None;
        rest = (processor_time(|| containers = next()) * MAX_SHARE_OF_LOOKS).min(LONGEST_REST_OF_LOOKS);
        let Some(containers) = containers else { return };
        if !containers.is_empty() {
            let pass = move || processor_time(|| pace::run(true, || pass(&containers)));
            rest = rest.max(tokio::task::spawn_blocking(pass).await.unwrap_or_default() * MAX_SHARE);
        }
    }
}

/// The time that this thread computes during `work`, without its pauses.
pub(crate) fn processor_time(work: impl FnOnce()) -> Duration {
    let before = thread_time().unwrap_or_default();
    work();
    thread_time().unwrap_or_default().saturating_sub(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account() -> Account {
        Account {
            limit_mb: 8,
            used: Arc::default(),
            charge: Mutex::default(),
            killed_at: Mutex::default(),
            sampled_at: Mutex::default(),
        }
    }

    fn held(inside_kb: u64) -> Held {
        Held { inside: inside_kb << 10, helper: 512 << 10, ..Held::default() }
    }

    #[test]
    fn a_charge_is_rounded_up_includes_the_helper_and_is_at_most_the_limit() {
        let charge = |kb| Charge::new(held(kb), 8);
        assert_eq!([0, 512, 513, 9000].map(|kb| charge(kb).mb), [1, 1, 2, 8]);
        assert_eq!([513, 9000].map(|kb| charge(kb).inside_bytes >> 10), [1536, 8192]);
    }

    #[test]
    fn a_charge_includes_the_swap_which_is_shown_apart() {
        let account = account();
        assert_eq!(account.charge(Held { swapped: 4 << 20, ..held(512) }).mb, 5);
        assert_eq!((account.used.mb(), account.used.swap_mb()), (Some(1), 4));
    }

    #[test]
    fn a_steady_container_is_sampled_once_and_then_seldom() {
        let account = account();
        account.note(held(512));
        assert!(account.needs_sample(Instant::now()));
        account.used.set_steady_since(Some(Instant::now().into()));
        account.note(held(512));
        assert!(!account.needs_sample(Instant::now()));
        assert!(account.needs_sample(Instant::now() + STEADY_SAMPLE_INTERVAL));
        account.used.set_steady_since(Some((Instant::now() + SAMPLE_INTERVAL).into()));
        assert!(account.needs_sample(Instant::now()), "it has changed since the sample");
    }

    #[test]
    fn growth_counts_against_a_charge_only_while_the_same_pause_lasts() {
        let account = account();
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
