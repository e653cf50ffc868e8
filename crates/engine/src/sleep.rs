//! Moves a paused container's memory to swap, for any engine. Only meanwhile may its cgroup swap at all.

use std::fs;
use std::time::{Duration, Instant};

use crate::EngineError;
use crate::cgroup::{MemoryController, value_of};
use crate::memory::{Account, Held};

/// A resume waits for one such step at most.
const STEP_BYTES: u64 = 8 << 20;
/// The kernel's counters lag by this much.
const REST_BYTES: u64 = 256 << 10;
/// Steps in a row that may free nothing, as while the disk writes. The pause between them doubles.
const MOST_IN_VAIN: u32 = 7;
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const DEADLINE: Duration = Duration::from_secs(100);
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
pub(crate) fn page_out(
    account: &Account,
    memory: &MemoryController,
    measure: impl Fn() -> Option<Held>,
) -> Result<PagedOut, EngineError> {
    let refused = |error: &dyn std::fmt::Display| EngineError::Refused(error.to_string());
    let (_paging, pause) = account.begin_paging().ok_or_else(|| refused(&"the container is not paused"))?;
    if host_swap_mb().1 << 20 < STEP_BYTES {
        return Err(refused(&check_host(0).map_or_else(|error| error.to_string(), |()| FULL.to_owned())));
    }
    let before = memory.usage().map_err(|error| refused(&error))?;
    memory.allow_swap(account.limit_mb << 20).map_err(|error| refused(&error))?;
    account.note_sleep();
    squeeze(memory, || account.is_in(pause));
    memory.forbid_swap(account.limit_mb << 20).map_err(|error| EngineError::Indeterminate(error.to_string()))?;
    let held = measure().ok_or_else(|| EngineError::Indeterminate("the container can't be measured".to_owned()))?;
    let (charge, is_paused) = account.charge_anew(pause, held);
    let shortfall = (is_paused && 2 * held.inside > before.held).then(|| match host_swap_mb().1 << 20 < STEP_BYTES {
        true => FULL.to_owned(),
        false => "the kernel has kept most of a container in memory".to_owned(),
    });
    Ok(PagedOut { charge_mb: charge.mb, swap_mb: held.swapped.div_ceil(1 << 20), shortfall })
}

fn squeeze(memory: &MemoryController, goes_on: impl Fn() -> bool) {
    let (began, mut least, mut in_vain) = (Instant::now(), u64::MAX, 0);
    while let Ok(usage) = memory.usage()
        && usage.pageable > REST_BYTES
        && in_vain < MOST_IN_VAIN
        && began.elapsed() < DEADLINE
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
        memory.reclaim(usage.pageable.min(STEP_BYTES), total).ok();
    }
}
