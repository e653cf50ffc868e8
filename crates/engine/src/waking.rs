//! Lets a thawed container catch up before it gets a call.
//!
//! During its pause, servers have closed its connections and its timers have come due. A call that overtook that news would
//! be handed a dead connection. A thaw wakes every thread that has something to do, so the container has caught up when
//! all sleep again. That holds for any language, event loop or server, and costs a warm call nothing.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// On a busy host, threads may have to wait for a core.
const DEADLINE: Duration = Duration::from_millis(500);
/// A container that has computed for so many hundredths of a second has other work, and may never sleep.
const BUSY_TICKS: u64 = 3;
const LEAST_PAUSE: Duration = Duration::from_micros(50);
/// A thread that has been looked at may be woken by another, which sleeps before its own turn.
const QUIET_LOOKS: u32 = 2;

/// Blocks until the threads of these processes sleep.
pub(crate) fn let_catch_up(pids: &[i32]) {
    let began = Instant::now();
    let (mut first_ticks, mut quiet_looks) = (None, 0);
    while quiet_looks < QUIET_LOOKS && began.elapsed() < DEADLINE {
        let threads: Vec<_> = pids.iter().flat_map(threads_of).filter_map(|folder| Thread::read(&folder)).collect();
        let ticks: u64 = threads.iter().map(|thread| thread.ticks).sum();
        if ticks >= *first_ticks.get_or_insert(ticks) + BUSY_TICKS {
            return;
        }
        if threads.iter().any(|thread| thread.is_awake) {
            quiet_looks = 0;
            thread::sleep(LEAST_PAUSE.max(began.elapsed() / 8));
        } else {
            quiet_looks += 1;
        }
    }
}

pub(crate) fn threads_of(pid: &i32) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().map(|entry| entry.path())
}

struct Thread {
    /// It runs, or waits for a core or a disk.
    is_awake: bool,
    /// The processor time that it has used.
    ticks: u64,
}

impl Thread {
    fn read(folder: &Path) -> Option<Self> {
        let mut stat = [0; 512];
        let length = File::open(folder.join("stat")).ok()?.read_at(&mut stat, 0).ok()?;
        // The thread's name comes first, and may hold anything.
        let after_name = stat[..length].rsplit(|byte| *byte == b')').next()?;
        let mut fields = str::from_utf8(after_name).ok()?.split_ascii_whitespace();
        let is_awake = matches!(fields.next()?, "R" | "D");
        let ticks = fields.skip(10).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
        Some(Self { is_awake, ticks })
    }
}
