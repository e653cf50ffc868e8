//! Steers the host's zswap, if `embermesh swap on` has set that up. Otherwise the settings are the operator's, and stay.
//!
//! A pool that is full writes single pages to the disk, which is slower than having none. So it may grow for what runs touch, and
//! the rest passes it by when that needs the room. All calls block.

use std::fs::{self, File};
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};

use crate::cgroup::write;

/// Up to so many times the memory in swap, the pool may take `MOST_PERCENT` of the memory. With real servers it then holds all
/// that their visits touch. Beyond that it overflows anyway, so it shrinks by the further swap divided by `SHRINK_DIVISOR`.
const PAYS_UP_TO_TIMES: u64 = 4;
pub(crate) const MOST_PERCENT: u64 = 66;
const SHRINK_DIVISOR: u64 = 5;

pub(crate) struct Zswap<'p> {
    /// Holds the pool's least size, in percent. Its shared locks stand for the agents that have zswap turned off.
    consent: &'p Path,
    settings: &'p Path,
}

impl Zswap<'_> {
    pub(crate) fn of_host() -> Self {
        Self { consent: Path::new("/run/embermesh-swap.zswap"), settings: Path::new("/sys/module/zswap/parameters") }
    }

    /// What any program pages out during `work` goes to the disk. The pages in the pool stay.
    pub(crate) fn while_off<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(lock) = self.lock(FlockArg::LockSharedNonblock) else { return work() };
        write(&self.settings.join("enabled"), "N").ok();
        let outcome = work();
        drop(lock);
        self.turn_on();
        outcome
    }

    /// Sizes the pool for a node of `memory_mb`, and turns zswap on after an agent that has died with it off.
    /// Returns whether the kernel has taken the size from this agent.
    pub(crate) fn review(&self, memory_mb: u64, swapped_mb: u64, host_mb: u64) -> bool {
        let least = fs::read_to_string(self.consent).ok().and_then(|text| text.trim().parse::<u64>().ok());
        let Some(least_percent) = least else { return false };
        let beyond_mb = swapped_mb.saturating_sub(PAYS_UP_TO_TIMES * memory_mb);
        let pool_mb = (memory_mb * MOST_PERCENT / 100).saturating_sub(beyond_mb / SHRINK_DIVISOR);
        let percent = (100 * pool_mb).div_ceil(host_mb.max(1)).min(MOST_PERCENT).max(least_percent);
        self.turn_on();
        write(&self.settings.join("max_pool_percent"), percent).is_ok()
    }

    fn turn_on(&self) {
        let enabled = self.settings.join("enabled");
        if fs::read_to_string(&enabled).is_ok_and(|it| it.trim() == "N")
            && let Some(_alone) = self.lock(FlockArg::LockExclusiveNonblock)
        {
            write(&enabled, "Y").ok();
        }
    }

    fn lock(&self, kind: FlockArg) -> Option<Flock<File>> {
        Flock::lock(File::open(self.consent).ok()?, kind).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn with_host(test: impl FnOnce(&Zswap<'_>)) {
        let folder = tempfile::tempdir().unwrap();
        for (file, text) in [("enabled", "Y"), ("max_pool_percent", "33"), ("consent", "33\n")] {
            fs::write(folder.path().join(file), text).unwrap();
        }
        test(&Zswap { consent: &folder.path().join("consent"), settings: folder.path() });
    }

    fn setting(zswap: &Zswap<'_>, name: &str) -> String {
        fs::read_to_string(zswap.settings.join(name)).unwrap()
    }

    #[test]
    fn no_setting_changes_on_a_host_without_swap_on() {
        with_host(|zswap| {
            fs::remove_file(zswap.consent).unwrap();
            assert!(!zswap.review(7000, 0, 8000));
            assert_eq!(zswap.while_off(|| ["enabled", "max_pool_percent"].map(|it| setting(zswap, it))), ["Y", "33"]);
        });
    }

    #[test]
    fn zswap_stays_off_until_the_last_of_two_agents_is_done() {
        with_host(|zswap| {
            zswap.while_off(|| {
                zswap.while_off(|| zswap.review(7000, 0, 8000));
                assert_eq!(setting(zswap, "enabled"), "N");
            });
            assert_eq!(setting(zswap, "enabled"), "Y");
        });
    }

    #[test]
    fn zswap_comes_back_after_an_agent_has_died_with_it_off() {
        with_host(|zswap| {
            fs::write(zswap.settings.join("enabled"), "N").unwrap();
            zswap.review(7000, 0, 8000);
            assert_eq!(setting(zswap, "enabled"), "Y");
        });
    }

    #[test]
    fn the_pool_is_large_until_the_swap_holds_four_times_the_memory_and_never_less_than_was_set_up() {
        with_host(|zswap| {
            let percents =
                [(7000, 28_000), (7000, 32_000), (7000, 56_000), (1000, 0)].map(|(memory_mb, swapped_mb)| {
                    zswap.review(memory_mb, swapped_mb, 8000);
                    setting(zswap, "max_pool_percent")
                });
            assert_eq!(percents, ["58", "48", "33", "33"]);
        });
    }
}
