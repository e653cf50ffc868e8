//! Moves a paused container's memory to swap, for any engine. Only meanwhile may its cgroup swap at all.

use std::io;
use std::time::{Duration, Instant};

use crate::EngineError;
use crate::cgroup::MemoryController;
use crate::host_swap::{HostSwap, forces_zswap};
use crate::memory::{Account, Held};

/// A resume waits for one such step at most.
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
const ZRAM: &str = "this host swaps to zram first, which takes memory itself, so no container goes to sleep";
const ZSWAP: &str = "this host's zswap would keep pages in memory without charging them, so no container goes to sleep";
const FULL: &str = "this host's swap is full";

/// What a container holds after it was paged out, in whole MB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PagedOut {
    /// Its new [charge](crate::Engine::pause).
    pub charge_mb: u64,
    pub swap_mb: u64,
    /// Why much of it has stayed in memory, unless a resume is the reason.
    pub shortfall: Option<String>,
}

/// Fails if the host's swap can't hold the budget.
pub(crate) fn check_host(budget_mb: u64) -> Result<(), EngineError> {
    let swap = HostSwap::read();
    match swap.total_mb {
        0 if swap.has_zram => Err(EngineError::Refused(ZRAM.to_owned())),
        0 => Err(EngineError::Refused("this host has no swap".to_owned())),
        _ if forces_zswap() => Err(EngineError::Refused(ZSWAP.to_owned())),
        // The header of a swap file takes a page.
        total_mb if total_mb + 1 < budget_mb => {
            Err(EngineError::Refused(format!("this host has only {total_mb} MB of swap")))
        }
        _ => Ok(()),
    }
}

/// Blocks until the container is paged out, the swap takes no more, or its account is released. `measure` adds the helpers.
pub(crate) fn page_out(
    account: &Account,
    memory: &MemoryController,
    measure: impl Fn() -> Option<Held>,
) -> Result<PagedOut, EngineError> {
    let refused = |error: &dyn std::fmt::Display| EngineError::Refused(error.to_string());
    // Its next call might meet a lowered limit, or a swap that nobody has tried.
    let unknown = |error: io::Error| EngineError::Indeterminate(account.condemn(error.to_string()));
    let (_paging, pause) = account.begin_paging().ok_or_else(|| refused(&"the container is not paused"))?;
    if is_swap_full() || forces_zswap() {
        return Err(refused(&check_host(0).map_or_else(|error| error.to_string(), |()| FULL.to_owned())));
    }
    let before = memory.usage().map_err(|error| refused(&error))?;
    memory.allow_swap(account.limit_mb << 20).map_err(|error| refused(&error))?;
    account.note_sleep();
    let began = Instant::now();
    let goes_on = || account.is_in(pause) && began.elapsed() < DEADLINE && !is_swap_full();
    // The budget counts a container with its limit at most.
    squeeze(memory, (before.held + before.swapped).saturating_sub(account.limit_mb << 20), goes_on);
    memory.forbid_swap(account.limit_mb << 20).map_err(unknown)?;
    let held = measure().ok_or_else(|| unknown(io::Error::other("the container can't be measured")))?;
    let (charge, is_paused) = account.charge_anew(pause, held);
    let shortfall = (is_paused && 2 * held.inside > before.held).then(|| match is_swap_full() {
        true => FULL.to_owned(),
        false => "the kernel has kept most of a container in memory".to_owned(),
    });
    Ok(PagedOut { charge_mb: charge.mb, swap_mb: held.swap_mb(), shortfall })
}

/// Blocks until a sleeper is within its charge again, or fails with the reason to end it.
///
/// When a container wakes, the kernel may read ahead whatever lies beside its pages on the disk, and charges that to the
/// sleepers who own it. Those pages are still in swap too, so dropping them needs no write.
pub(crate) fn push_back(account: &Account, memory: &MemoryController) -> Result<(), String> {
    if account.is_paging() {
        return Ok(());
    }
    let Some((_paging, pause)) = account.begin_paging() else { return Ok(()) };
    let limit_bytes = account.limit_mb << 20;
    let began = Instant::now();
    let (mut least, mut shrank) = (u64::MAX, began);
    while let Some(bytes) = account.check_sleeper(memory)?
        && account.is_in(pause)
    {
        if bytes + REST_BYTES < least {
            (least, shrank) = (bytes, Instant::now());
        }
        if shrank.elapsed() > PUSH_PATIENCE || began.elapsed() > PUSH_DEADLINE {
            return account.end_sleeper(pause, "is the swap full, slow or turned off?");
        }
        // The next measurement shows what came of it.
        memory.allow_swap(limit_bytes).and_then(|()| memory.reclaim(bytes.min(STEP_BYTES), memory.total()?)).ok();
        let restored = memory.forbid_swap(limit_bytes);
        restored.map_err(|error| account.condemn(format!("its limit could not be restored: {error}")))?;
        std::thread::sleep(PUSH_PAUSE);
    }
    Ok(())
}

fn is_swap_full() -> bool {
    HostSwap::read().free_mb << 20 < STEP_BYTES
}

fn squeeze(memory: &MemoryController, kept_bytes: u64, goes_on: impl Fn() -> bool) {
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
        memory.reclaim((usage.pageable - kept_bytes).min(STEP_BYTES), total).ok();
    }
}
