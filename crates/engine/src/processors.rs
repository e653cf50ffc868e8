//! Reads how busy the processors are that the agent may use, and whether a quota holds it back.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use embermesh_host::processor::time_of;
use nix::sched::sched_getaffinity;
use nix::unistd::getpid;

use crate::cgroup::value_of;

/// Counters that only rise. Two readings give the use between them.
#[derive(Debug, Clone)]
pub struct ProcessorTimes {
    at: Instant,
    host: Ticks,
    quota: Option<Quota>,
    /// The processor time of each container that was asked for.
    pub containers: Vec<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Ticks {
    processors: u32,
    all: u64,
    spare: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Quota {
    percent: u32,
    /// The length of the periods in which it was used up.
    used_up: Duration,
}

impl ProcessorTimes {
    /// The lowest quota of `cgroup` and those above it counts.
    pub(crate) fn read(cgroup: Option<&Path>, containers: impl Iterator<Item = Duration>) -> Option<Self> {
        let allowed = sched_getaffinity(getpid()).ok()?;
        let stat = fs::read_to_string("/proc/stat").ok()?;
        Some(Self {
            at: Instant::now(),
            host: Ticks::parse(&stat, |processor| allowed.is_set(processor).unwrap_or(false)),
            quota: cgroup.into_iter().flat_map(Path::ancestors).filter_map(Quota::of).min_by_key(|quota| quota.percent),
            containers: containers.collect(),
        })
    }

    /// In percent of one processor.
    pub fn available_percent(&self) -> u32 {
        self.quota.map_or(u32::MAX, |quota| quota.percent).min(100 * self.host.processors)
    }

    /// The share of the time in which the processors were busy, or the quota was used up. `None` if the host counts nothing.
    pub fn busy_percent_since(&self, before: &Self) -> Option<u32> {
        let spare = self.host.spare.saturating_sub(before.host.spare);
        let spare_percent = (100 * spare).checked_div(self.host.all.checked_sub(before.host.all)?)? as u32;
        let used_up = self.quota.zip(before.quota).map(|(now, then)| now.used_up.saturating_sub(then.used_up));
        Some(100_u32.saturating_sub(spare_percent).max(self.percent_since(before, used_up.unwrap_or_default())))
    }

    /// So much time as a share of that between the readings.
    pub fn percent_since(&self, before: &Self, time: Duration) -> u32 {
        (100.0 * time.div_duration_f64(self.at - before.at)).round() as u32
    }
}

/// The processor time of a container. `unified` is its cgroup in the v2 hierarchy, whose one file is cheaper to read.
pub(crate) fn time_of_container(unified: Option<&Path>, processes: impl FnOnce() -> Vec<i32>) -> Duration {
    let used_us = unified.and_then(|folder| value_of(&fs::read_to_string(folder.join("cpu.stat")).ok()?, "usage_usec"));
    used_us.map_or_else(|| processes().into_iter().map(time_of).sum(), Duration::from_micros)
}

impl Ticks {
    /// The time of processes with a lowered priority is spare, since they yield it.
    fn parse(stat: &str, is_allowed: impl Fn(usize) -> bool) -> Self {
        let mut sum = Self::default();
        for (name, numbers) in stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' ')) {
            // Later fields repeat parts of these.
            let ticks =
                Vec::from_iter(numbers.split_ascii_whitespace().take(8).filter_map(|it| it.parse::<u64>().ok()));
            if name.parse().is_ok_and(&is_allowed)
                && let [_, nice, _, idle, waiting, ..] = ticks[..]
            {
                sum.processors += 1;
                sum.all += ticks.iter().sum::<u64>();
                sum.spare += nice + idle + waiting;
            }
        }
        sum
    }
}

impl Quota {
    fn of(folder: &Path) -> Option<Self> {
        let read = |file: &str| fs::read_to_string(folder.join(file)).ok();
        let limit = read("cpu.max").or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
        let mut numbers = limit.split_ascii_whitespace().map(|number| number.parse::<u64>().ok());
        let quota_us = numbers.next()??;
        let period_us = numbers.next()??;
        let periods = value_of(&read("cpu.stat")?, "nr_throttled")?;
        Some(Self {
            percent: (100 * quota_us).checked_div(period_us)? as u32,
            used_up: Duration::from_micros(periods * period_us),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_the_allowed_processors_count_and_stolen_time_is_not_spare() {
        let stat = "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 9 9 9 9 9 9 9 9 9 9\ncpu1 50 5 10 20 5 0 0 10 40 0\nintr 1\n";
        assert_eq!(Ticks::parse(stat, |processor| processor == 1), Ticks { processors: 1, all: 100, spare: 30 });
    }

    #[test]
    fn a_quota_is_read_in_both_versions_of_cgroups() {
        let quota = Some(Quota { percent: 20, used_up: Duration::from_millis(700) });
        for (file, limit, expected) in [
            ("cpu.max", "20000 100000\n", quota),
            ("cpu.max", "max 100000\n", None),
            ("cpu.cfs_quota_us", "20000\n", quota),
            ("cpu.cfs_quota_us", "-1\n", None),
        ] {
            let folder = tempfile::tempdir().unwrap();
            for (file, text) in [(file, limit), ("cpu.cfs_period_us", "100000\n"), ("cpu.stat", "nr_throttled 7\n")] {
                fs::write(folder.path().join(file), text).unwrap();
            }
            assert_eq!(Quota::of(folder.path()), expected, "{limit}");
        }
    }
}
