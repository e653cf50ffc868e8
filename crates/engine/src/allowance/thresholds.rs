//! Has cgroup v1 signal when a cgroup's total leaves a range.
//!
//! The kernel takes 8 to 20 ms to register a threshold, since it waits for RCU. So another thread does that, and the
//! caller polls meanwhile.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread::{self, JoinHandle};

use nix::sys::eventfd::{EfdFlags, EventFd};

use super::bell::Lines;
use crate::cgroup::write;

/// The kernel's total moves in steps of 256 KB for each processor, which should neither ring nor move a threshold.
pub(super) const JITTER_BYTES: u64 = 512 << 10;
/// A threshold that the total is at while it is registered may count as crossed, so another lies this far above it.
const SECOND_CHANCE_BYTES: u64 = 2 << 20;
/// So much of the cache may go unnoticed, and so be replaced by memory that the container holds.
const SHRINK_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub(super) struct Thresholds {
    registered: Option<Registered>,
    pending: Option<JoinHandle<io::Result<Registered>>>,
}

struct Registered {
    /// Closing it removes the thresholds.
    event: EventFd,
    quiet: Range<u64>,
}

impl Thresholds {
    /// Whether thresholds that suit these lines were in force when they were measured. If not, it sees to that.
    pub(super) fn cover(&mut self, cgroup: &Path, lines: Lines) -> io::Result<bool> {
        if let Some(finished) = self.pending.take_if(|pending| pending.is_finished()) {
            self.registered = finished.join().ok().transpose()?;
            return Ok(false);
        }
        let floor = if lines.cache > SHRINK_BYTES { lines.total - SHRINK_BYTES } else { 0 };
        let wanted = floor..lines.next_level + JITTER_BYTES;
        let suits = |Registered { quiet, .. }: &Registered| {
            quiet.contains(&lines.total)
                && quiet.end <= wanted.end + JITTER_BYTES
                && quiet.start + SHRINK_BYTES >= wanted.start
        };
        if self.registered.as_ref().is_some_and(suits) {
            return Ok(true);
        }
        if self.pending.is_none() {
            let cgroup = cgroup.to_owned();
            self.pending = Some(thread::Builder::new().spawn(move || register(&cgroup, wanted))?);
        }
        Ok(false)
    }

    /// The total may be back below a threshold that the kernel still takes for crossed, and that won't signal again.
    pub(super) fn forget_if_signalled(&mut self) {
        self.registered.take_if(|registered| registered.event.read().is_ok());
    }

    pub(super) fn event(&self) -> Option<&EventFd> {
        self.registered.as_ref().map(|registered| &registered.event)
    }
}

fn register(cgroup: &Path, quiet: Range<u64>) -> io::Result<Registered> {
    let event = new_event()?;
    for bytes in [quiet.end, quiet.end + SECOND_CHANCE_BYTES, quiet.start].into_iter().filter(|bytes| *bytes > 0) {
        subscribe(cgroup, &event, "memory.usage_in_bytes", bytes)?;
    }
    Ok(Registered { event, quiet })
}

pub(super) fn new_event() -> io::Result<EventFd> {
    Ok(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?)
}

pub(super) fn subscribe(cgroup: &Path, event: &EventFd, file: &str, argument: impl Display) -> io::Result<()> {
    let file = File::open(cgroup.join(file))?;
    write(&cgroup.join("cgroup.event_control"), format_args!("{} {} {argument}", event.as_raw_fd(), file.as_raw_fd()))
}
