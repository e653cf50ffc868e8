//! Wakes a container's thread when the container may have grown.
//!
//! The kernel watches only a cgroup's total, which includes cached files. So a ring means only "measure again", and
//! the lines move with the cache.
//!
//! | | rings at | rings when memory takes the place of cached files |
//! | --- | --- | --- |
//! | v1 | a [threshold](Thresholds) | `memory.pressure_level`, and a threshold below the total |
//! | v2 | `memory.high` | `memory.events` |

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use embermesh_host::processor::thread_time;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::EventFd;

use super::thresholds::{Thresholds, new_event, subscribe};
use crate::cgroup::{MemoryController, Version};

/// About what one core can take.
const GROWTH_BYTES_PER_MS: u64 = 2 << 20;
const LEAST_REST: Duration = Duration::from_millis(1);
/// The thread goes before all programs, so it rests this many times as long as it has worked, however often the bell rings.
const RESTS_PER_WORK: u32 = 4;
/// Above `memory.high` the kernel makes a thread sleep for up to 2 s, which no raise cuts short. So a container that
/// has grown or been resumed within this time is polled, and `memory.high` is further away.
const LIVELY: Duration = Duration::from_millis(200);
const LIVELY_SLACK_BYTES: u64 = 8 << 20;
const NOTABLE_GROWTH_BYTES: u64 = 1 << 20;

/// Values of a cgroup's total, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lines {
    pub(super) total: u64,
    /// The part of `total` that is cached files.
    pub(super) cache: u64,
    /// Above this, the container is to be reported or stalled.
    pub(super) next_level: u64,
    pub(super) allowance: u64,
}

pub(super) struct Bell {
    memory: MemoryController,
    rope: Arc<EventFd>,
    source: Source,
    /// What the thread had used when it last woke.
    processor_time: Duration,
}

enum Source {
    /// Only the rope rings.
    Silent,
    V1(Thresholds),
    V2 {
        events: File,
        lively_since: Instant,
        least_total: u64,
    },
}

impl Bell {
    pub(super) fn new(memory: &MemoryController) -> io::Result<Self> {
        let rope = Arc::new(new_event()?);
        let source = match memory.version {
            Version::V1 => {
                subscribe(&memory.folder, &rope, "memory.pressure_level", "low")?;
                Source::V1(Thresholds::default())
            }
            Version::V2 => {
                memory.throttle_above(None)?;
                let events = File::open(memory.folder.join("memory.events"))?;
                Source::V2 { events, lively_since: Instant::now(), least_total: 0 }
            }
        };
        Ok(Self { memory: memory.clone(), rope, source, processor_time: Duration::ZERO })
    }

    /// For a cgroup that is paged. Its total says nothing of its growth, and `memory.high` would page it needlessly.
    pub(super) fn silent(memory: &MemoryController) -> io::Result<Self> {
        let rope = Arc::new(new_event()?);
        Ok(Self { memory: memory.clone(), rope, source: Source::Silent, processor_time: Duration::ZERO })
    }

    /// A write to it rings the bell.
    pub(super) fn rope(&self) -> Arc<EventFd> {
        self.rope.clone()
    }

    /// Returns when to look again, if the bell can't be relied on yet.
    ///
    /// A server that `is_starting` gets no `memory.high`, since Node.js would size its heap by that for good.
    pub(super) fn set(&mut self, lines: Option<Lines>, is_starting: bool) -> io::Result<Option<Duration>> {
        let Some(lines) = lines else {
            if let Source::V1(thresholds) = &mut self.source {
                *thresholds = Thresholds::default();
            }
            return self.memory.throttle_above(None).map(|()| None);
        };
        let needs_polling = match &mut self.source {
            Source::Silent => false,
            Source::V1(thresholds) => !thresholds.cover(&self.memory.folder, lines)?,
            Source::V2 { .. } if is_starting => true,
            Source::V2 { lively_since, least_total, .. } => {
                if lines.total >= *least_total + NOTABLE_GROWTH_BYTES {
                    *lively_since = Instant::now();
                    *least_total = lines.total;
                }
                *least_total = lines.total.min(*least_total);
                let is_lively = lively_since.elapsed() < LIVELY;
                self.memory.throttle_above(Some(lines.allowance + if is_lively { LIVELY_SLACK_BYTES } else { 0 }))?;
                is_lively
            }
        };
        let room_bytes = lines.allowance.saturating_sub(lines.total);
        Ok(needs_polling.then(|| Duration::from_millis(room_bytes / GROWTH_BYTES_PER_MS)))
    }

    /// Blocks until it rings. Only a paused container has no `rest`; its resume or removal rings.
    pub(super) fn wait(&mut self, rest: Option<Duration>) {
        let worked = thread_time().unwrap_or_default().saturating_sub(self.processor_time);
        let began = Instant::now();
        let kernels = match &self.source {
            Source::Silent => None,
            Source::V1(thresholds) => thresholds.event().map(|event| PollFd::new(event.as_fd(), PollFlags::POLLIN)),
            Source::V2 { events, .. } => Some(PollFd::new(events.as_fd(), PollFlags::POLLPRI)),
        };
        let mut sources = vec![PollFd::new(self.rope.as_fd(), PollFlags::POLLIN)];
        sources.extend(rest.and(kernels));
        let timeout = rest.and_then(|rest| PollTimeout::try_from(rest + LEAST_REST).ok());
        // A wait that fails only makes for an early look.
        poll(&mut sources, timeout.unwrap_or(PollTimeout::NONE)).ok();
        thread::sleep(LEAST_REST.max(worked * RESTS_PER_WORK).saturating_sub(began.elapsed()));
        self.processor_time = thread_time().unwrap_or_default();
        // Reading silences them.
        let was_pulled = self.rope.read().is_ok();
        match &mut self.source {
            Source::Silent => {}
            Source::V1(thresholds) => thresholds.forget_if_signalled(),
            Source::V2 { events, lively_since, .. } => {
                events.read_at(&mut [0; 256], 0).ok();
                if was_pulled {
                    *lively_since = Instant::now();
                }
            }
        }
    }
}
