//! Watches the containers whose memory is steady, so that their own threads can sleep.
//!
//! A container's thread has to wake, and to parse several files, for one look. The lookout reads one or two open
//! counters of each container in one pass, and rings the bell of those that have moved.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::{io, mem, thread};

use embermesh_host::supervision::Vital;
use nix::sys::eventfd::EventFd;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::thresholds::JITTER_BYTES;
use super::{Guard, REPORT_INTERVAL, STACK_BYTES};
use crate::MemoryUse;
use crate::memory::{LONGEST_REST_OF_LOOKS, MAX_SHARE_OF_LOOKS, processor_time};

/// One for each engine. Its thread runs while any container is steady, and inherits the priority of a container's.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lookout(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Those that the thread has not taken yet.
    new: Vec<Steady>,
    has_thread: bool,
}

#[derive(Debug)]
struct Steady {
    /// Tells this steady time from a later one.
    since: Instant,
    /// Each with its value at that moment.
    counters: Vec<(File, u64)>,
    used: Arc<MemoryUse>,
    rope: Arc<EventFd>,
}

impl Lookout {
    /// The container counts as [steady](MemoryUse::steady_since) from now on.
    pub(super) fn add(&self, guard: &Guard) -> io::Result<()> {
        let with_value = |file| value_in(&file).map(|value| (file, value)).ok_or(io::ErrorKind::InvalidData);
        let files = guard.brake.memory.open_counters(guard.brake.may_swap)?;
        let counters = files.into_iter().map(with_value).collect::<Result<_, _>>()?;
        let mut state = self.0.lock();
        if !state.has_thread {
            let lookout = self.clone();
            thread::Builder::new().name("lookout".into()).stack_size(STACK_BYTES).spawn(move || lookout.watch())?;
            state.has_thread = true;
        }
        let since = Instant::now();
        guard.used.set_steady_since(Some(since));
        state.new.push(Steady { since, counters, used: guard.used.clone(), rope: guard.rope.clone() });
        Ok(())
    }

    fn watch(&self) {
        let _vital = Vital;
        let (mut all, mut rest) = (Vec::new(), REPORT_INTERVAL);
        loop {
            thread::sleep(rest.clamp(REPORT_INTERVAL, LONGEST_REST_OF_LOOKS));
            let mut state = self.0.lock();
            all.extend(mem::take(&mut state.new));
            if all.is_empty() {
                state.has_thread = false;
                return;
            }
            drop(state);
            rest = processor_time(|| all.retain(Steady::check)) * MAX_SHARE_OF_LOOKS;
        }
    }
}

impl Steady {
    /// Rings if the container has moved. Returns whether it is still to be watched.
    fn check(&self) -> bool {
        if self.used.steady_since() != Some(self.since) {
            return false;
        }
        let is_near =
            |(file, then): &(File, u64)| value_in(file).is_some_and(|now| now.abs_diff(*then) <= JITTER_BYTES);
        let is_steady = self.counters.iter().all(is_near);
        if !is_steady {
            self.used.set_steady_since(None);
            self.rope.write(1).ok();
        }
        is_steady
    }
}

fn value_in(counter: &File) -> Option<u64> {
    let mut digits = [0; 24];
    let length = counter.read_at(&mut digits, 0).ok()?;
    str::from_utf8(&digits[..length]).ok()?.trim_end().parse().ok()
}
