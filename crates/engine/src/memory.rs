//! What a container holds and what it is charged while paused, for any engine.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use embermesh_host::pace;
use nix::time::ClockId;
use parking_lot::{Mutex, MutexGuard};

use crate::cgroup::{MemoryController, Usage};
use crate::{ContainerSpec, MemoryUse};

/// An exit this soon after an OOM kill is attributed to that kill. The runtime reports the kill before it exits.
pub(super) const OOM_EXIT_WINDOW: Duration = Duration::from_secs(6);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Sampling uses at most `1 / MAX_SHARE` of a core, so samples are rarer on a host with many processes.
const MAX_SHARE: u32 = 200;
/// Only a sample stops what `swapoff` brings back, which may be more than the host can hold.
const MAX_SHARE_WITH_SLEEPERS: u32 = 20;
/// By so much the kernel's counters of a cgroup may differ from its total while cached files are dropped.
const LAGGING_BYTES: u64 = 2 << 20;

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// The limit applies to these two together.
    pub(super) inside: u64,
    pub(super) swapped: u64,
    pub(super) cache: u64,
    /// See [`Usage::in_use`].
    pub(super) in_use: u64,
    /// The processes that exist only to serve this container: its supervisor or Docker's shim, and those of its network.
    pub(super) helper: u64,
}

impl Held {
    pub(super) fn of(usage: Usage, helper: u64) -> Self {
        let Usage { held: inside, swapped, cache, in_use, .. } = usage;
        Self { inside, swapped, cache, in_use, helper }
    }

    /// What the host has swapped out by itself is no sleep, and counts as memory.
    pub(super) fn without_sleep(self) -> Self {
        Self { inside: self.inside + self.swapped, swapped: 0, ..self }
    }

    pub(super) fn swap_mb(self) -> u64 {
        self.swapped.div_ceil(1 << 20)
    }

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
    /// Set if it has pages in swap, which `swapoff` would bring back: the most that its cgroup may have, with the cache.
    /// The kernel does not enforce it, since it would kill only some of the processes.
    pub(super) watched_bytes: Option<u64>,
    held: Held,
    since: Pause,
}

/// Tells one pause from the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause(Instant);

impl Charge {
    pub(super) fn new(held: Held, limit_mb: u64) -> Self {
        let has_swap = held.swap_mb() > 0;
        // A sleeper's counters settle only after its last pages have been written.
        let mb = (held.mb() + u64::from(has_swap)).min(limit_mb);
        let inside_bytes = (mb << 20) - if mb < limit_mb { held.helper } else { 0 };
        let watched_bytes = has_swap.then_some(inside_bytes + held.cache);
        Self { mb, inside_bytes, watched_bytes, held, since: Pause(Instant::now()) }
    }
}

/// One container's limit, use and charge.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) limit_mb: u64,
    pub(super) used: Arc<MemoryUse>,
    charge: Mutex<Option<Charge>>,
    /// Held while the container is paged out.
    paging: Mutex<()>,
    has_slept: AtomicBool,
    /// Why the sleeper has to end.
    verdict: OnceLock<String>,
}

impl Account {
    pub(super) fn new(spec: &ContainerSpec) -> Self {
        Self {
            limit_mb: spec.memory_mb,
            used: spec.memory_use.clone(),
            charge: Mutex::default(),
            paging: Mutex::default(),
            has_slept: AtomicBool::default(),
            verdict: OnceLock::new(),
        }
    }

    /// Charges a container that has stopped with what it holds.
    pub(super) fn charge(&self, held: Held) -> Charge {
        let held = self.note(held);
        *self.lock().insert(Charge::new(held, self.limit_mb))
    }

    /// Cuts a page-out short. A resume begins with this, then [`Self::await_paging`], then [`Self::check_verdict`].
    pub(super) fn release(&self) {
        *self.lock() = None;
    }

    /// `None` unless the container is paused and charged.
    pub(super) fn begin_paging(&self) -> Option<(MutexGuard<'_, ()>, Pause)> {
        let paging = self.paging.lock();
        Some((paging, self.lock().as_ref()?.since))
    }

    pub(super) fn is_in(&self, pause: Pause) -> bool {
        self.lock().is_some_and(|charge| charge.since == pause)
    }

    pub(super) fn is_paging(&self) -> bool {
        self.paging.is_locked()
    }

    /// Blocks until a page-out has given the cgroup its limit back.
    pub(super) fn await_paging(&self) {
        drop(self.paging.lock());
    }

    /// Fails if the container has to end, which would take its next call along.
    pub(super) fn check_verdict(&self) -> Result<(), String> {
        self.verdict.get().cloned().map_or(Ok(()), Err)
    }

    /// Keeps the container from being resumed. Returns the first reason that was given.
    pub(super) fn condemn(&self, reason: String) -> String {
        self.verdict.get_or_init(|| reason).clone()
    }

    /// Replaces the charge if that pause still lasts, which the second value says.
    pub(super) fn charge_anew(&self, pause: Pause, held: Held) -> (Charge, bool) {
        self.note(held);
        let (anew, mut charge) = (Charge::new(held, self.limit_mb), self.lock());
        (anew, charge.as_mut().filter(|charge| charge.since == pause).map(|charge| *charge = anew).is_some())
    }

    /// Whether the container is paused with pages in swap.
    pub(super) fn is_watched(&self) -> bool {
        self.lock().is_some_and(|charge| charge.watched_bytes.is_some())
    }

    /// The bytes that a watched container holds beyond its charge. Fails with the reason to end it if its processes have got pages back.
    pub(super) fn check_sleeper(&self, memory: &MemoryController) -> Result<Option<u64>, String> {
        let Some(Charge { inside_bytes, watched_bytes: Some(most), held, since, .. }) = *self.lock() else {
            return Ok(None);
        };
        let (total, most_held) = (memory.total().unwrap_or(0), inside_bytes + LAGGING_BYTES);
        let usage = (total > most.min(most_held)).then(|| memory.usage().ok()).flatten();
        // Its pages may have taken the place of cached files that the host has dropped.
        let grown = usage.filter(|usage| total > most || usage.held > most_held).unwrap_or_default();
        if grown.in_use > held.in_use + LAGGING_BYTES {
            self.end_sleeper(since, "was the swap turned off?")?;
        }
        let excess = grown.held.saturating_sub(held.inside) + grown.cache.saturating_sub(held.cache);
        Ok((excess > 0 && self.is_in(since)).then_some(excess))
    }

    /// Fails with the reason to end the container, unless it has been resumed since that pause.
    pub(super) fn end_sleeper(&self, pause: Pause, guess: &str) -> Result<(), String> {
        let charge = self.lock();
        let Some(Charge { mb, .. }) = charge.filter(|charge| charge.since == pause) else { return Ok(()) };
        Err(self.condemn(format!("it outgrew its charge of {mb} MB while it slept: {guess}")))
    }

    /// From now on its swap is counted apart from its memory.
    pub(super) fn note_sleep(&self) {
        self.has_slept.store(true, Ordering::Relaxed);
    }

    /// Returns the measurement as it counts.
    pub(super) fn note(&self, held: Held) -> Held {
        let held = if self.has_slept.load(Ordering::Relaxed) { held } else { held.without_sleep() };
        self.used.set(held.mb(), held.swap_mb());
        self.used.set_outside_bytes(held.helper);
        held
    }

    /// Takes a sample. Fails with the reason to end the container if it has grown beyond its charge.
    pub(super) fn sample(&self, measure: impl FnOnce() -> Option<Held>) -> Result<Option<Held>, String> {
        // `check_sleeper` judges a watched container.
        let before = self.lock().filter(|charge| charge.watched_bytes.is_none());
        let Some(held) = measure() else { return Ok(None) };
        let held = self.note(held);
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
        self.charge.lock()
    }
}

/// Runs the passes that `next` gives on a blocking thread, at intervals that grow with their cost, until it gives none.
pub(super) async fn sample_repeatedly<T: Send + 'static>(
    mut next: impl FnMut() -> Option<Vec<T>>,
    sleeps: fn(&T) -> bool,
    pass: fn(&[T]),
) {
    let mut rest = Duration::ZERO;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL.max(std::mem::take(&mut rest))).await;
        let Some(containers) = next() else { return };
        if !containers.is_empty() {
            let share = if containers.iter().any(sleeps) { MAX_SHARE_WITH_SLEEPERS } else { MAX_SHARE };
            let pass = move || processor_time(|| pace::run(true, || pass(&containers)));
            rest = tokio::task::spawn_blocking(pass).await.unwrap_or_default() * share;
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
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;
    use crate::cgroup::Version;
    use crate::sleep::push_back;

    fn account() -> Account {
        Account {
            limit_mb: 8,
            used: Arc::default(),
            charge: Mutex::default(),
            paging: Mutex::default(),
            has_slept: AtomicBool::default(),
            verdict: OnceLock::new(),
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
    fn swap_is_charged_as_memory_until_the_container_has_been_put_to_sleep() {
        let (account, swapped) = (account(), Held { swapped: 4 << 20, ..held(512) });
        assert_eq!((account.charge(swapped).mb, account.is_watched()), (5, false));
        account.note_sleep();
        assert_eq!((account.charge(swapped).mb, account.is_watched()), (2, true));
    }

    /// Plain files in the place of a v1 cgroup, with so many MB that are mapped, read ahead from swap, and cached files.
    fn cgroup_with(mb: [u64; 3]) -> (tempfile::TempDir, MemoryController) {
        let (folder, [mapped, ahead, cached]) = (tempfile::tempdir().unwrap(), mb.map(|mb| mb << 20));
        let stat = format!("cache {cached}\nrss {mapped}\nactive_anon {mapped}\ninactive_anon {ahead}\n");
        fs::write(folder.path().join("memory.stat"), stat).unwrap();
        fs::write(folder.path().join("memory.usage_in_bytes"), (mapped + ahead + cached).to_string()).unwrap();
        let controller = MemoryController { folder: folder.path().to_owned(), version: Version::V1 };
        (folder, controller)
    }

    #[test]
    fn a_sleeper_is_ended_for_pages_that_its_processes_get_back_and_not_for_those_that_were_read_ahead() {
        let account = account();
        account.note_sleep();
        account.charge(Held { swapped: 6 << 20, cache: 5 << 20, in_use: 1 << 20, ..held(1024) });
        let check = |mb| account.check_sleeper(&cgroup_with(mb).1);
        assert_eq!(check([1, 1, 5]), Ok(None));
        for cached_mb in [5, 0] {
            assert_eq!(check([1, 5, cached_mb]), Ok(Some(5 << 20)));
            assert!(check([6, 0, cached_mb]).is_err_and(|why| why.contains("turned off")));
        }
        assert!(account.sample(|| Some(held(6 << 10))).is_ok());
    }

    #[test]
    fn a_sleeper_is_ended_if_the_kernel_keeps_what_it_has_read_ahead() {
        let (account, (folder, memory)) = (account(), cgroup_with([1, 5, 0]));
        for file in ["memory.memsw.usage_in_bytes", "memory.swappiness", "memory.limit_in_bytes"] {
            fs::write(folder.path().join(file), "0").unwrap();
        }
        account.note_sleep();
        account.charge(Held { swapped: 6 << 20, in_use: 1 << 20, ..held(1024) });
        assert!(push_back(&account, &memory).is_err_and(|why| why.contains("full")));
        let read = |file| fs::read_to_string(folder.path().join(file)).unwrap();
        assert_eq!(["memory.swappiness", "memory.limit_in_bytes"].map(read), ["0", "8388608"]);
    }

    #[test]
    fn a_sleeper_that_has_to_end_is_not_resumed_and_a_resumed_one_is_not_ended() {
        let account = account();
        let pause = account.charge(held(512)).since;
        account.release();
        assert_eq!((account.end_sleeper(pause, "late"), account.check_verdict()), (Ok(()), Ok(())));
        let ended = account.end_sleeper(account.charge(held(512)).since, "in time");
        assert!(ended.is_err());
        account.release();
        assert_eq!(account.check_verdict(), ended);
    }

    #[test]
    fn a_sleeper_whose_limit_cannot_be_restored_is_not_resumed() {
        let (account, (_folder, without_limit_file)) = (account(), cgroup_with([1, 5, 0]));
        account.note_sleep();
        account.charge(Held { swapped: 6 << 20, in_use: 1 << 20, ..held(1024) });
        assert!(push_back(&account, &without_limit_file).is_err());
        account.release();
        assert!(account.check_verdict().is_err_and(|why| why.contains("its limit could not be restored")));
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
