//! How much of a processor this host gives the agent.

use std::fs;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use nix::unistd::{Pid, getpid};

/// More than a scheduler lets a process overdraw its quota.
const WORK: Duration = Duration::from_millis(10);
const LONGEST_WORK: Duration = Duration::from_secs(2);
/// A share that needs no second look.
const PLENTY_PERCENT: u32 = 25;
/// `USER_HZ` is 100 on every Linux.
const TICK_MS: u64 = 10;

/// Keeps this thread busy for a moment, and returns how much of one processor the agent and its containers got meanwhile.
/// A quota, stolen time and a busy neighbour lower that. Busy containers do not, since their time is part of it.
pub fn percent(processes_of_containers: impl FnOnce() -> Vec<i32>) -> Option<u32> {
    let (own, took) = work()?;
    if share(own, took) >= PLENTY_PERCENT {
        return Some(share(own, took));
    }
    let (mut processes, began) = (processes_of_containers(), Instant::now());
    processes.push(getpid().as_raw());
    let before = Vec::from_iter(processes.iter().map(|pid| time_of(*pid)));
    let (own, took) = work()?;
    let used = processes.iter().zip(before).map(|(pid, before)| time_of(*pid).saturating_sub(before)).sum();
    Some(share(own, took).max(share(used, began.elapsed())))
}

/// The processor time that the work got, and the time that it took.
fn work() -> Option<(Duration, Duration)> {
    let (began, before) = (Instant::now(), thread_time()?);
    loop {
        let (used, took) = (thread_time()?.saturating_sub(before), began.elapsed());
        if used >= WORK || took >= LONGEST_WORK {
            return Some((used, took));
        }
    }
}

/// The processor time that this thread has used.
pub fn thread_time() -> Option<Duration> {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().ok().map(Duration::from)
}

fn share(used: Duration, took: Duration) -> u32 {
    (100.0 * used.div_duration_f64(took)) as u32
}

/// The processor time of a process and of the children that it has waited for.
pub fn time_of(pid: i32) -> Duration {
    let own = ClockId::pid_cpu_clock_id(Pid::from_raw(pid)).and_then(ClockId::now).map(Duration::from);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name before these fields may hold anything.
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let ticks_of_children: u64 = fields.skip(13).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    own.unwrap_or_default() + Duration::from_millis(ticks_of_children * TICK_MS)
}

/// Does the work, and returns for how long this thread was blocked meanwhile: neither running nor waiting for a processor.
pub fn with_time_blocked<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let runnable = || {
        let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        Duration::from_nanos(stat.split(' ').take(2).filter_map(|field| field.parse::<u64>().ok()).sum())
    };
    let (before, began) = (runnable(), Instant::now());
    let result = work();
    (result, began.elapsed().saturating_sub(runnable().saturating_sub(before)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_counts_as_blocked_and_a_computation_does_not() {
        let ((), blocked) = with_time_blocked(|| std::thread::sleep(20 * WORK));
        assert!(blocked >= 10 * WORK, "{blocked:?}");

        let began = Instant::now();
        let (used, blocked) = with_time_blocked(|| (0..20).filter_map(|_| Some(work()?.0)).sum::<Duration>());
        assert!(used > WORK && blocked + used / 2 < began.elapsed(), "{blocked:?}");
    }
}
