//! A host's kernel and its swap disk, as far as containers notice them.
//!
//! Containers share one limit. Beyond it, the memory that was used longest ago goes to the swap. A run touches a part of its
//! container, always the same, and waits until the disk has given that back.

use std::sync::Arc;
use std::time::Duration;

use embermesh_engine::{HostSwap, MemoryUse, SharedLimit};

/// A run touches what its container holds divided by this.
const TOUCHED_DIVISOR: u64 = 5;
const PAGES_PER_MB: u64 = 256;
const READ_PER_MB: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Kernel {
    limit: SharedLimit,
    written_mb: u64,
    faults: u64,
    free_mb: u64,
    /// The disk reads for one run after the other.
    busy_until: Duration,
}

/// Where one container's memory is.
#[derive(Debug, Default)]
pub(super) struct Pages {
    pub(super) swap_mb: u64,
    pub(super) is_protected: bool,
    touched_at: Duration,
    pub(super) shown: Arc<MemoryUse>,
}

impl Pages {
    pub(super) fn new(shown: Arc<MemoryUse>, now: Duration) -> Self {
        Self { swap_mb: 0, is_protected: false, touched_at: now, shown }
    }
}

impl Kernel {
    pub(super) fn new(limit: SharedLimit) -> Self {
        Self { limit, written_mb: 0, faults: 0, free_mb: limit.swap_mb, busy_until: Duration::ZERO }
    }

    /// Returns how long the run waits for the disk.
    pub(super) fn touch(&mut self, held_mb: u64, pages: &mut Pages, now: Duration) -> Duration {
        let read_mb = (held_mb / TOUCHED_DIVISOR).saturating_sub(held_mb.saturating_sub(pages.swap_mb));
        pages.swap_mb -= read_mb;
        self.faults += PAGES_PER_MB * read_mb;
        pages.shown.set_faults(pages.shown.faults() + PAGES_PER_MB * read_mb);
        pages.touched_at = now;
        if read_mb == 0 {
            return Duration::ZERO;
        }
        self.busy_until = self.busy_until.max(now) + READ_PER_MB * read_mb as u32;
        self.busy_until - now
    }

    pub(super) fn page_out_untouched(&mut self, held_mb: u64, pages: &mut Pages) {
        let written_mb = (held_mb - held_mb / TOUCHED_DIVISOR).saturating_sub(pages.swap_mb).min(self.free_mb);
        pages.swap_mb += written_mb;
        self.free_mb -= written_mb;
        self.written_mb += written_mb;
    }

    /// Pages out what exceeds the limit. Each container comes with what it holds.
    pub(super) fn reclaim(&mut self, mut containers: Vec<(u64, &mut Pages)>) -> HostSwap {
        containers.sort_by_key(|(_, pages)| (pages.is_protected, pages.touched_at));
        let resident_mb: u64 = containers.iter().map(|(held_mb, pages)| held_mb.saturating_sub(pages.swap_mb)).sum();
        let mut excess_mb = resident_mb.saturating_sub(self.limit.memory_mb);
        let mut free_mb = self.limit.swap_mb;
        for (held_mb, pages) in containers {
            let written_mb = excess_mb.min(held_mb.saturating_sub(pages.swap_mb));
            pages.swap_mb = (pages.swap_mb + written_mb).min(held_mb);
            pages.shown.set(held_mb - pages.swap_mb, pages.swap_mb);
            excess_mb -= written_mb;
            free_mb = free_mb.saturating_sub(pages.swap_mb);
            self.written_mb += written_mb;
        }
        self.free_mb = free_mb;
        HostSwap {
            total_mb: self.limit.swap_mb,
            free_mb,
            own_mb: self.limit.swap_mb - free_mb,
            written_mb: self.written_mb,
            faults: self.faults,
            ..HostSwap::default()
        }
    }
}
