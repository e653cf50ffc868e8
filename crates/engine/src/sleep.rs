//! Moves a paused container's memory to swap, for any engine. Only meanwhile may its cgroup swap at all.

use std::time::{Duration, Instant};
use std::{fs, io};

use crate::EngineError;
use crate::cgroup::{MemoryController, NO_LIMIT, value_of};
use crate::memory::{Account, Held};

/// A resume waits for one such step at most, or with cgroup v1 for all of a network.
const STEP_BYTES: u64 = 8 << 20;
/// The kernel's counters lag by this much.
const REST_BYTES: u64 = 256 << 10;
/// Steps in a row that may free nothing, as while the disk writes. The pause between them doubles.
const MOST_IN_VAIN: u32 = 7;
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const DEADLINE: Duration = Duration::from_secs(100);
/// So long may a sleeper stay above its charge without shrinking, while the kernel reads ahead or writes.
const PUSH_PATIENCE: Duration = Duration::from_secs(2);
const PUSH_DEADLINE: Duration = Duration::from_secs(20);
const PUSH_PAUSE: Duration = Duration::from_millis(1);
const FULL: &str = "this host's swap is full";

type Reclaim = fn(&MemoryController, u64, u64) -> io::Result<()>;

/// What a container holds after it was paged out, in whole MB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PagedOut {
    /// Its new [charge](crate::Engine::pause).
    pub charge_mb: u64,
    pub swap_mb: u64,
    /// Why much of it has stayed in memory, unless a resume is the reason.
    pub shortfall: Option<String>,
}

/// The host's swap in MB: all of it, and what is free.
fn host_swap_mb() -> (u64, u64) {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mb = |key| value_of(&info, key).unwrap_or(0) >> 10;
    (mb("SwapTotal:"), mb("SwapFree:"))
}

/// Fails if the host's swap can't hold the budget.
pub(crate) fn check_host(budget_mb: u64) -> Result<(), EngineError> {
    match host_swap_mb().0 {
        0 => Err(EngineError::Refused("this host has no swap".to_owned())),
        // The header of a swap file takes a page.
        total_mb if total_mb + 1 < budget_mb => {
            Err(EngineError::Refused(format!("this host has only {total_mb} MB of swap")))
        }
        _ => Ok(()),
    }
}

/// Blocks until the container is paged out, the swap takes no more, or its account is released. `measure` adds the helpers.
/// `network` is not frozen, since it answers the keep-alive packets of the container's connections.
pub(crate) fn page_out(
    account: &Account,
    memory: &MemoryController,
    network: Option<&MemoryController>,
    measure: impl Fn() -> Option<Held>,
) -> Result<PagedOut, EngineError> {
    let refused = |error: &dyn std::fmt::Display| EngineError::Refused(error.to_string());
    // Its next call might meet a lowered limit, or a swap that nobody has tried.
    let unknown = |error: io::Error| EngineError::Indeterminate(account.condemn(error.to_string()));
    let (_paging, pause) = account.begin_paging().ok_or_else(|| refused(&"the container is not paused"))?;
    if host_swap_mb().1 << 20 < STEP_BYTES {
        return Err(refused(&check_host(0).map_or_else(|error| error.to_string(), |()| FULL.to_owned())));
    }
    let before = memory.usage().map_err(|error| refused(&error))?;
    memory.allow_swap(account.limit_mb << 20).map_err(|error| refused(&error))?;
    account.note_sleep();
    let began = Instant::now();
    let goes_on = || account.is_in(pause) && began.elapsed() < DEADLINE;
    // The budget counts a container with its limit at most, and that has to include its network.
    let beside = network.and_then(|network| network.usage().ok()).unwrap_or_default();
    let beyond_limit = |more: u64| (before.held + before.swapped + more).saturating_sub(account.limit_mb << 20);
    squeeze(memory, MemoryController::reclaim, beyond_limit(beside.swapped), goes_on);
    memory.forbid_swap(account.limit_mb << 20).map_err(unknown)?;
    if let Some(network) = network.filter(|_| beyond_limit(beside.held + beside.swapped) == 0) {
        network.allow_swap(NO_LIMIT).map_err(unknown)?;
        squeeze(network, MemoryController::reclaim_running, 0, goes_on);
        network.forbid_swap(NO_LIMIT).map_err(unknown)?;
    }
    let held = measure().ok_or_else(|| unknown(io::Error::other("the container can't be measured")))?;
    let (charge, is_paused) = account.charge_anew(pause, held);
    let shortfall = (is_paused && 2 * held.inside > before.held).then(|| match host_swap_mb().1 << 20 < STEP_BYTES {
        true => FULL.to_owned(),
        false => "the kernel has kept most of a container in memory".to_owned(),
    });
    Ok(PagedOut { charge_mb: charge.mb, swap_mb: held.swap_mb(), shortfall })
}

/// Blocks until a sleeper is within its charge again, or fails with the reason to end it.
///
/// When a container wakes, the kernel may read ahead whatever lies beside its pages on the disk, and charges that to the
/// sleepers who own it. Those pages are still in swap too, so dropping them needs no write.
pub(crate) fn push_back(
    account: &Account,
    memory: &MemoryController,
    network: Option<&MemoryController>,
) -> Result<(), String> {
    if account.is_paging() {
        return Ok(());
    }
    let Some((_paging, pause)) = account.begin_paging() else { return Ok(()) };
    let push = |cgroup: &MemoryController, reclaim: Reclaim, bytes: u64, limit_bytes: u64| {
        // The next measurement shows what came of it.
        cgroup.allow_swap(limit_bytes).and_then(|()| reclaim(cgroup, bytes.min(STEP_BYTES), cgroup.total()?)).ok();
        cgroup
            .forbid_swap(limit_bytes)
            .map_err(|error| account.condemn(format!("its limit could not be restored: {error}")))
    };
    let began = Instant::now();
    let (mut least, mut shrank) = (u64::MAX, began);
    while let Some(excess) = account.check_sleeper(memory, network)?
        && account.is_in(pause)
    {
        let bytes = excess.inside + excess.network;
        if bytes + REST_BYTES < least {
            (least, shrank) = (bytes, Instant::now());
        }
        if shrank.elapsed() > PUSH_PATIENCE || began.elapsed() > PUSH_DEADLINE {
            return account.end_sleeper(pause, "is the swap full, slow or turned off?");
        }
        match network.filter(|_| excess.inside == 0) {
            Some(network) => push(network, MemoryController::reclaim_running, excess.network, NO_LIMIT)?,
            None => push(memory, MemoryController::reclaim, excess.inside, account.limit_mb << 20)?,
        }
        std::thread::sleep(PUSH_PAUSE);
    }
    Ok(())
}

fn squeeze(memory: &MemoryController, reclaim: Reclaim, kept_bytes: u64, goes_on: impl Fn() -> bool) {
    let (mut least, mut in_vain) = (u64::MAX, 0);
    while let Ok(usage) = memory.usage()
        && usage.pageable > kept_bytes + REST_BYTES
        && in_vain < MOST_IN_VAIN
        && goes_on()
    {
        let total = usage.held + usage.cache;
        if total.saturating_add(REST_BYTES) < least {
            (least, in_vain) = (total, 0);
        } else {
            std::thread::sleep(FIRST_PAUSE * (1 << in_vain).min(16));
            in_vain += 1;
        }
        // The next measurement shows what came of it.
        reclaim(memory, (usage.pageable - kept_bytes).min(STEP_BYTES), total).ok();
    }
}
