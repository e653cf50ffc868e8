//! Finds a process's cgroups, and reads and sets the memory controller of either cgroup version.
//!
//! The kernel answers from memory, so a call blocks for only microseconds unless it changes the hierarchy or reclaims.

use std::fmt::Display;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::shared_limit::{PROTECTED_SWAPPINESS, SWAPPINESS};
use crate::zswap::Zswap;

/// In v2, a cgroup whose children have a memory controller can't hold processes. The agent's go into this child.
pub(super) const AGENT_LEAF: &str = "embermesh-agent";
/// By so much `memory.stat` may lag behind what a cgroup holds.
const UNLISTED_BYTES: u64 = 1 << 20;
/// V1 shows the lack of a limit as a number near `i64::MAX`.
const NO_LIMIT_BYTES: u64 = 1 << 62;
/// The kernel may take more than it is asked for, so it is asked for this much at a time.
const RECLAIM_STEP_BYTES: u64 = 8 << 20;
/// A program that grows during a squeeze meets its lowered limit. The kernel would kill it if it found nothing to take.
const UNSQUEEZED_BYTES: u64 = 2 << 20;
/// How long a step waits for the writes of the one before, and how often it looks.
const WRITES_WITHIN: Duration = Duration::from_secs(2);
const LOOK_AT_WRITES_EVERY: Duration = Duration::from_millis(10);

/// The bytes that this process's cgroup and those above it allow, as set by systemd's `MemoryMax` or Docker's `--memory`.
pub fn own_memory_limit() -> Option<u64> {
    Placement::of("self").memory()?.lowest_limit()
}

/// The folders of one process's cgroups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) memory_v1: Option<PathBuf>,
    pub(super) cpu_v1: Option<PathBuf>,
    pub(super) pids_v1: Option<PathBuf>,
    /// Without v2, systemd tracks a unit's processes there.
    pub(super) systemd_v1: Option<PathBuf>,
    /// In the v2 hierarchy. Beside v1 it has a freezer, but no memory controller.
    pub(super) unified: Option<PathBuf>,
}

impl Placement {
    /// `process` is a pid, or `self`.
    pub(super) fn of(process: impl Display) -> Self {
        Self::parse(&read_lossy(format!("/proc/{process}/cgroup")), &read_lossy("/proc/self/mountinfo"))
    }

    /// The folders that exist of the cgroup with that path.
    pub(super) fn of_group(path: &str) -> Self {
        let groups = ["memory", "cpu", "pids", "name=systemd", ""].map(|controller| format!(":{controller}:{path}\n"));
        let Self { memory_v1, cpu_v1, pids_v1, systemd_v1, unified } =
            Self::parse(&groups.concat(), &read_lossy("/proc/self/mountinfo"));
        let [memory_v1, cpu_v1, pids_v1, systemd_v1, unified] =
            [memory_v1, cpu_v1, pids_v1, systemd_v1, unified].map(|folder| folder.filter(|folder| folder.is_dir()));
        Self { memory_v1, cpu_v1, pids_v1, systemd_v1, unified }
    }

    fn parse(groups: &str, mounts: &str) -> Self {
        let folder = |is_hierarchy: &dyn Fn(&str) -> bool, is_mount: &dyn Fn(&str, &str) -> bool| {
            let mut groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            let (_, group) = groups.find(|(controllers, _)| is_hierarchy(controllers))?;
            mounts.lines().find_map(|line| {
                let (mount, source) = line.split_once(" - ")?;
                let (mut mount, mut source) = (mount.split(' ').skip(3), source.split(' '));
                let (root, point) = (mount.next()?, mount.next()?);
                // A container may have only a part of the hierarchy mounted, and sees cgroups outside of it as `/..`.
                let below = Path::new(group).strip_prefix(root).ok().filter(|below| !below.starts_with(".."))?;
                is_mount(source.next()?, source.nth(1)?).then(|| Path::new(point).join(below))
            })
        };
        let v1 = |controller: &str| {
            let has_it = |list: &str| list.split(',').any(|name| name == controller);
            folder(&has_it, &|kind, options| kind == "cgroup" && has_it(options))
        };
        Self {
            memory_v1: v1("memory"),
            cpu_v1: v1("cpu"),
            pids_v1: v1("pids"),
            systemd_v1: v1("name=systemd"),
            unified: folder(&str::is_empty, &|kind, _| kind == "cgroup2"),
        }
    }

    pub(super) fn cpu(self) -> Option<PathBuf> {
        self.cpu_v1.or(self.unified)
    }

    /// Where the memory controller is, if it is enabled.
    pub(super) fn memory(&self) -> Option<MemoryController> {
        let v1 = self.memory_v1.clone().map(|folder| MemoryController { folder, version: Version::V1 });
        v1.or_else(|| self.unified.clone().map(|folder| MemoryController { folder, version: Version::V2 }))
    }
}

/// A file of the kernel, or nothing if it can't be read.
pub(super) fn read_lossy(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy_owned(fs::read(path).unwrap_or_default())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Version {
    V1,
    V2,
}

/// The memory controller of one cgroup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MemoryController {
    pub(super) folder: PathBuf,
    pub(super) version: Version,
}

/// The two kinds of pages that the kernel can take from a cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pages {
    Anonymous,
    Files,
}

/// What a cgroup is charged by the kernel, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// What the kernel can't drop: anonymous pages, files in memory, and its own structures.
    pub(super) held: u64,
    /// The part of `held` that could go to swap.
    pageable: u64,
    /// The part of `pageable` that processes or files in memory have. The kernel has read the rest ahead, or still writes it.
    in_use: u64,
    pub(super) swapped: u64,
    /// Cached files. They are charged to whoever read them first, though all containers share them.
    pub(super) cache: u64,
    /// No size: how often its processes have waited for a page.
    pub(super) faults: u64,
}

impl MemoryController {
    pub(super) fn usage(&self) -> io::Result<Usage> {
        // The total includes what each processor has charged in advance, so it errs upwards.
        Ok(self.usage_of(self.total()?, &self.stat()?))
    }

    /// The same for a cgroup that may be reading or deleting files. Pages on their way into the cache or out of it are
    /// only in the total, and would seem to be held.
    pub(super) fn usage_while_running(&self) -> io::Result<Usage> {
        let total = self.total()?;
        let stat = self.stat()?;
        let usage = self.usage_of(total, &stat);
        let bytes = |key| value_of(&stat, key).unwrap_or(0);
        let kernel = match self.version {
            Version::V1 => self.number("memory.kmem.usage_in_bytes").ok(),
            // Since Linux 5.18.
            Version::V2 => value_of(&stat, "kernel").map(|kernel| kernel + bytes("sock") + bytes("hugetlb")),
        };
        let Some(kernel) = kernel else { return Ok(usage) };
        let known = usage.in_use.max(usage.pageable + bytes("unevictable")) + kernel;
        let held = usage.held.min(known + UNLISTED_BYTES);
        Ok(Usage { held, cache: total - held, ..usage })
    }

    fn usage_of(&self, total: u64, stat: &str) -> Usage {
        let bytes = |key| value_of(stat, key).unwrap_or(0);
        let (files, mapped, swapped) = match self.version {
            Version::V1 => (bytes("cache"), bytes("rss"), bytes("swap")),
            Version::V2 => {
                let slots = self.number("memory.swap.current").unwrap_or(0);
                // Before Linux 5.12, any page in memory may have a slot too.
                let twice = value_of(stat, "swapcached").unwrap_or_else(|| bytes("anon"));
                (bytes("file"), bytes("anon"), slots.saturating_sub(twice))
            }
        };
        let pageable = (bytes("active_anon") + bytes("inactive_anon")).min(total);
        // Pages that have a copy in swap may be counted as files too.
        let cache = files.saturating_sub(bytes("shmem") + bytes("unevictable")).min(total - pageable);
        // What zswap has compressed counts in `swapped`.
        Usage {
            held: (total - cache).saturating_sub(bytes("zswap")),
            pageable,
            in_use: mapped + bytes("shmem"),
            swapped,
            cache,
            faults: bytes("pgmajfault"),
        }
    }

    /// All that it has in memory, cached files too. One read.
    pub(super) fn total(&self) -> io::Result<u64> {
        self.number(self.total_file())
    }

    fn total_file(&self) -> &'static str {
        match self.version {
            Version::V1 => "memory.usage_in_bytes",
            Version::V2 => "memory.current",
        }
    }

    /// Files with one number each. Unless cached files make way, the cgroup can't grow without changing one of them.
    pub(super) fn open_counters(&self, may_swap: bool) -> io::Result<Vec<File>> {
        let of_swap = may_swap.then_some(match self.version {
            Version::V1 => "memory.memsw.usage_in_bytes",
            Version::V2 => "memory.swap.current",
        });
        [self.total_file()].into_iter().chain(of_swap).map(|file| File::open(self.folder.join(file))).collect()
    }

    /// What it has in swap, with the cgroups below it.
    pub(super) fn swapped_mb(&self) -> u64 {
        let bytes = match self.version {
            Version::V1 => self.stat().ok().and_then(|stat| value_of(&stat, "swap")),
            Version::V2 => self.number("memory.swap.current").ok(),
        };
        bytes.unwrap_or(0) >> 20
    }

    /// How often its processes have waited for a page, with those of the cgroups below it.
    pub(super) fn faults(&self) -> u64 {
        self.stat().ok().and_then(|stat| value_of(&stat, "pgmajfault")).unwrap_or(0)
    }

    /// What its compressed pages take. Only v2 counts that.
    pub(super) fn zswap_mb(&self) -> u64 {
        self.number("memory.zswap.current").unwrap_or(0) >> 20
    }

    /// How much it and the cgroups above it allow in swap, beside a full memory.
    pub(super) fn allowed_swap_mb(&self) -> u64 {
        let number = |folder: &Path, file| fs::read_to_string(folder.join(file)).ok()?.trim().parse::<u64>().ok();
        let allowed = |folder| match self.version {
            Version::V1 => {
                let sum = number(folder, "memory.memsw.limit_in_bytes").filter(|bytes| *bytes < NO_LIMIT_BYTES)?;
                Some(sum.saturating_sub(number(folder, "memory.limit_in_bytes")?))
            }
            Version::V2 => number(folder, "memory.swap.max"),
        };
        self.folder.ancestors().filter_map(allowed).min().unwrap_or(u64::MAX) >> 20
    }

    /// The limit and the total of each cgroup above it that has a limit.
    pub(super) fn limits_above(&self) -> impl Iterator<Item = (u64, u64)> {
        self.folder.ancestors().skip(1).filter_map(|folder| {
            let above = Self { folder: folder.to_owned(), version: self.version };
            let limit = above.number(self.limit_file()).ok().filter(|bytes| *bytes < NO_LIMIT_BYTES)?;
            Some((limit, above.total().ok()?))
        })
    }

    pub(super) fn parent(&self) -> Self {
        Self { folder: self.folder.parent().unwrap_or(&self.folder).to_owned(), version: self.version }
    }

    /// Has the kernel page its siblings out first, or ends that.
    pub(super) fn protect(&self, is_protected: bool) -> io::Result<()> {
        match (self.version, is_protected) {
            (Version::V1, true) => self.set_swappiness(PROTECTED_SWAPPINESS.into()),
            (Version::V1, false) => self.set_swappiness(self.parent().swappiness()),
            (Version::V2, true) => write(&self.folder.join("memory.low"), "max"),
            (Version::V2, false) => write(&self.folder.join("memory.low"), 0),
        }
    }

    /// That of the containers below it, with v1.
    pub(super) fn swappiness(&self) -> u64 {
        self.number("memory.swappiness").unwrap_or(0).max(SWAPPINESS.into())
    }

    /// V1 goes by the value of the cgroup that has the page, so the members of a stack get it too.
    fn set_swappiness(&self, swappiness: u64) -> io::Result<()> {
        for member in folders_in(&self.folder) {
            write(&member.join("memory.swappiness"), swappiness).ok();
        }
        write(&self.folder.join("memory.swappiness"), swappiness)
    }

    pub(super) fn bytes_of(&self, pages: Pages) -> io::Result<u64> {
        let stat = self.stat()?;
        let bytes = |key| value_of(&stat, key).unwrap_or(0);
        Ok(match pages {
            // With those on their way to the swap, which no process maps any more.
            Pages::Anonymous => (bytes("active_anon") + bytes("inactive_anon")).saturating_sub(bytes("shmem")),
            Pages::Files => bytes("active_file") + bytes("inactive_file"),
        })
    }

    /// A page stays in memory until a reclaim finds it written. One that comes too early takes used pages instead.
    fn await_writes(&self) -> io::Result<()> {
        let key = match self.version {
            Version::V1 => "writeback",
            Version::V2 => "file_writeback",
        };
        let began = Instant::now();
        while value_of(&self.stat()?, key) >= Some(UNLISTED_BYTES) && began.elapsed() < WRITES_WITHIN {
            thread::sleep(LOOK_AT_WRITES_EVERY);
        }
        Ok(())
    }

    /// Has the kernel take the least used pages of that kind, until about `kept_bytes` are left.
    pub(super) fn reclaim(&self, pages: Pages, kept_bytes: u64) -> io::Result<()> {
        // With a swappiness of 0, v1 would kill a program that grows just then. `squeeze` must tell this one from a protection.
        let swappiness = if pages == Pages::Anonymous { 200 } else { PROTECTED_SWAPPINESS + 1 };
        // The program may grow meanwhile, and an older kernel takes pages of both kinds.
        for _ in 0..=self.total()? / RECLAIM_STEP_BYTES {
            if pages == Pages::Anonymous {
                self.await_writes()?;
            }
            let bytes = self.bytes_of(pages)?.saturating_sub(kept_bytes).min(RECLAIM_STEP_BYTES);
            if bytes < UNLISTED_BYTES {
                break;
            }
            match self.version {
                Version::V1 => self.squeeze(bytes, swappiness)?,
                // Linux has the file since 5.19, and its option since 6.11. Without that, it would take anonymous pages for files.
                Version::V2 => {
                    let file = self.folder.join("memory.reclaim");
                    match write(&file, format!("{bytes} swappiness={swappiness}")) {
                        Err(_) if pages == Pages::Anonymous => write(&file, bytes)?,
                        outcome => outcome?,
                    }
                }
            }
        }
        Ok(())
    }

    /// V1 reclaims only for a lower limit. It sets that once it has succeeded, and kills nothing for it.
    fn squeeze(&self, bytes: u64, swappiness: u8) -> io::Result<()> {
        let pageable_bytes = self.bytes_of(Pages::Anonymous)? + self.bytes_of(Pages::Files)?;
        let bytes = bytes.min(pageable_bytes.saturating_sub(UNSQUEEZED_BYTES));
        let limit_bytes = self.number("memory.limit_in_bytes")?;
        let usual = self.number("memory.swappiness")?;
        // Linux before 5.8 takes at most 100.
        self.set_swappiness(swappiness.into()).ok();
        let squeezed = self.total().and_then(|total| self.set_limit(total.saturating_sub(bytes)));
        let restored = self.set_limit(limit_bytes);
        // `protect` may have written another meanwhile.
        if self.number("memory.swappiness")? == u64::from(swappiness) {
            self.set_swappiness(usual)?;
        }
        restored.and(squeezed)
    }

    /// Undoes what an agent has set that died during a page-out.
    pub(super) fn end_page_out(&self, limit_bytes: u64) -> io::Result<()> {
        match self.version {
            Version::V1 => self.set_limit(limit_bytes),
            Version::V2 => write(&self.folder.join("memory.zswap.max"), "max"),
        }
    }

    /// V2 has the file since Linux 5.19.
    pub(super) fn can_pass_zswap(&self) -> bool {
        self.version == Version::V1 || self.folder.join("memory.zswap.max").exists()
    }

    /// What is paged out during `work` goes to the disk, and takes no room in zswap.
    pub(super) fn past_zswap<T>(&self, work: impl FnOnce() -> T) -> T {
        if self.version == Version::V1 {
            return Zswap::of_host().while_off(work);
        }
        let file = self.folder.join("memory.zswap.max");
        write(&file, 0).ok();
        let outcome = work();
        write(&file, "max").ok();
        outcome
    }

    /// Has v2 drop cached files, and then slow the cgroup down, above that total. V1 has nothing like it.
    pub(super) fn throttle_above(&self, bytes: Option<u64>) -> io::Result<()> {
        match (self.version, bytes) {
            (Version::V1, _) => Ok(()),
            (Version::V2, Some(bytes)) => write(&self.folder.join("memory.high"), bytes),
            (Version::V2, None) => write(&self.folder.join("memory.high"), "max"),
        }
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.number("memory.high").is_ok()
    }

    fn lowest_limit(&self) -> Option<u64> {
        let of_v2 = |folder: &Path| fs::read_to_string(folder.join("memory.max")).ok()?.trim().parse().ok();
        match self.version {
            Version::V1 => value_of(&self.read("memory.stat").ok()?, "hierarchical_memory_limit"),
            Version::V2 => self.folder.ancestors().filter_map(of_v2).min(),
        }
    }

    /// Sets the limit of a new cgroup. Only v1 can bound memory and swap together, so [`Account`](crate::memory::Account) does for v2.
    pub(super) fn configure(&self, limit_bytes: u64, may_swap: bool) -> io::Result<()> {
        self.set_limit(limit_bytes)?;
        let swappiness = if may_swap { self.parent().swappiness() } else { 0 };
        let optional: &[(&str, u64)] = match self.version {
            // A cgroup inherits `oom_kill_disable`, with which it would hang at its limit.
            Version::V1 => &[
                ("memory.memsw.limit_in_bytes", limit_bytes),
                ("memory.swappiness", swappiness),
                ("memory.oom_control", 0),
            ],
            Version::V2 => &[("memory.swap.max", if may_swap { limit_bytes } else { 0 }), ("memory.oom.group", 1)],
        };
        for (file, value) in optional {
            // Kernels lack some of these, depending on their age and configuration.
            write(&self.folder.join(file), value).ok();
        }
        Ok(())
    }

    /// A limit below the present usage makes the kernel drop pages, or kill.
    pub(super) fn set_limit(&self, bytes: u64) -> io::Result<()> {
        write(&self.folder.join(self.limit_file()), bytes)
    }

    fn limit_file(&self) -> &'static str {
        match self.version {
            Version::V1 => "memory.limit_in_bytes",
            Version::V2 => "memory.max",
        }
    }

    /// At the limit the kernel then kills one process instead of all, as it always does with v1.
    pub(super) fn kill_singly(&self) {
        write(&self.folder.join("memory.oom.group"), 0).ok();
    }

    /// The processes that the kernel has killed for memory.
    pub(super) fn kills(&self) -> u64 {
        let file = match self.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        self.read(file).ok().and_then(|text| value_of(&text, "oom_kill")).unwrap_or(0)
    }

    /// Whether the kernel has killed a process because the cgroup, and not the host, was out of memory.
    pub(super) fn ran_out(&self, limit_bytes: u64) -> bool {
        let counted = |file, key| self.read(file).is_ok_and(|text| value_of(&text, key).is_some_and(|n| n > 0));
        match self.version {
            Version::V1 => {
                let reached = |file| self.number(file).is_ok_and(|peak| peak.div_ceil(1 << 20) << 20 >= limit_bytes);
                counted("memory.oom_control", "oom_kill")
                    && (reached("memory.max_usage_in_bytes") || reached("memory.memsw.max_usage_in_bytes"))
            }
            Version::V2 => counted("memory.events", "oom_kill") && counted("memory.events", "oom"),
        }
    }

    /// The figures of `memory.stat` that count the cgroups below it too.
    fn stat(&self) -> io::Result<String> {
        let all = self.read("memory.stat")?;
        Ok(match self.version {
            Version::V1 => all.split_inclusive('\n').filter_map(|line| line.strip_prefix("total_")).collect(),
            Version::V2 => all,
        })
    }

    fn number(&self, file: &str) -> io::Result<u64> {
        self.read(file)?.trim().parse().map_err(io::Error::other)
    }

    fn read(&self, file: &str) -> io::Result<String> {
        fs::read_to_string(self.folder.join(file))
    }
}

/// The processes of one cgroup.
pub(super) fn processes_in(folder: &Path) -> Vec<i32> {
    read_lossy(folder.join("cgroup.procs")).lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// The same, with those of the cgroups below it.
pub(super) fn processes_below(folder: &Path) -> Vec<i32> {
    folders_in(folder).flat_map(|below| processes_below(&below)).chain(processes_in(folder)).collect()
}

fn folders_in(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// Writes a control file in one call.
pub(super) fn write(file: &Path, value: impl Display) -> io::Result<()> {
    let written = OpenOptions::new().write(true).truncate(true).open(file);
    let written = written.and_then(|mut opened| opened.write_all(value.to_string().as_bytes()));
    written
        .map_err(|error| io::Error::new(error.kind(), format!("cannot write {value} to {}: {error}", file.display())))
}

/// The number after `key` in the kernel's lists, such as `shmem 4096` or `RssAnon: 8 kB`.
pub(super) fn value_of(list: &str, key: &str) -> Option<u64> {
    list.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace();
        (words.next()? == key).then(|| words.next()?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const HYBRID: &str = "37 36 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                          40 36 0:36 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
                          46 36 0:42 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

    fn controller(version: Version, files: &[(&str, &str)]) -> (tempfile::TempDir, MemoryController) {
        let folder = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| fs::write(folder.path().join(name), text).unwrap());
        let controller = MemoryController { folder: folder.path().to_owned(), version };
        (folder, controller)
    }

    #[test]
    fn cgroups_are_found_in_both_versions_and_in_a_partial_mount() {
        let folders = |groups, mounts| {
            let found = Placement::parse(groups, mounts);
            [found.memory_v1, found.unified].map(Option::unwrap_or_default)
        };
        let both = ["/sys/fs/cgroup/memory/a", "/sys/fs/cgroup/unified/b:c"];
        assert_eq!(folders("1:cpu:/x\n4:memory:/a\n0::/b:c\n", HYBRID), both.map(PathBuf::from));
        let v2 = "30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,memory_recursiveprot";
        assert_eq!(folders("0::/a.service\n", v2), ["", "/sys/fs/cgroup/a.service"].map(PathBuf::from));
        let partial = "40 36 0:36 /docker/a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory";
        assert_eq!(folders("4:memory:/docker/a/b\n", partial), ["/sys/fs/cgroup/memory/b", ""].map(PathBuf::from));
        for (groups, mounts) in [("4:memory:/docker/ab", partial), ("0::/../other", v2), ("rubbish", HYBRID)] {
            assert_eq!(Placement::parse(groups, mounts), Placement::default(), "{groups}");
        }
    }

    #[test]
    fn cached_files_are_not_held_but_files_in_memory_are_and_no_page_counts_twice() {
        let stat = "cache 1\ntotal_cache 600\ntotal_rss 300\ntotal_shmem 100\ntotal_swap 7\n";
        let (_folder, v1) = controller(Version::V1, &[("memory.usage_in_bytes", "1000\n"), ("memory.stat", stat)]);
        assert_eq!(
            v1.usage().unwrap(),
            Usage { held: 500, pageable: 0, in_use: 400, swapped: 7, cache: 500, faults: 0 }
        );
        let stat = "anon 300\nfile 600\nkernel 100\nshmem 100\nfile_mapped 9\nswapcached 5\nunevictable 50\n";
        let (_folder, v2) = controller(Version::V2, &[("memory.current", "1000\n"), ("memory.stat", stat)]);
        assert_eq!(
            v2.usage().unwrap(),
            Usage { held: 550, pageable: 0, in_use: 400, swapped: 0, cache: 450, faults: 0 }
        );
        let stat = "anon 450\nfile 600\nactive_anon 500\ninactive_anon 200\nswapcached 300\n";
        let files = [("memory.current", "1000\n"), ("memory.stat", stat), ("memory.swap.current", "350\n")];
        let (_folder, woken) = controller(Version::V2, &files);
        assert_eq!(
            woken.usage().unwrap(),
            Usage { held: 700, pageable: 700, in_use: 450, swapped: 50, cache: 300, faults: 0 }
        );
    }

    #[test]
    fn pages_of_a_file_that_is_being_deleted_are_not_held() {
        let stat = "anon 2097152\nfile 0\nkernel 1048576\n";
        let (_folder, v2) = controller(Version::V2, &[("memory.current", "67108864"), ("memory.stat", stat)]);
        assert_eq!(v2.usage_while_running().unwrap().held, (3 << 20) + UNLISTED_BYTES);
    }

    #[test]
    fn the_lowest_limit_may_be_that_of_a_cgroup_further_up() {
        let (slice, _) = controller(Version::V2, &[("memory.max", "4096\n")]);
        let own = MemoryController { folder: slice.path().join("unit/agent"), version: Version::V2 };
        fs::create_dir_all(&own.folder).unwrap();
        for (of_unit, lowest) in [("max\n", 4096), ("8192\n", 4096), ("1024\n", 1024)] {
            fs::write(slice.path().join("unit/memory.max"), of_unit).unwrap();
            assert_eq!(own.lowest_limit(), Some(lowest));
        }
        let (_folder, v1) = controller(Version::V1, &[("memory.stat", "rss 1\nhierarchical_memory_limit 2048\n")]);
        assert_eq!(v1.lowest_limit(), Some(2048));
    }

    #[test]
    fn a_cgroup_further_up_may_allow_less_swap_or_none() {
        let (unit, _) = controller(Version::V2, &[("memory.swap.max", "0\n")]);
        assert_eq!(MemoryController { folder: unit.path().join("agent"), version: Version::V2 }.allowed_swap_mb(), 0);
        let none = "9223372036854771712";
        for (memory, sum, allowed_mb) in
            [("1048576", "1048576", 0), ("1048576", "3145728", 2), (none, none, u64::MAX >> 20)]
        {
            let files = [("memory.limit_in_bytes", memory), ("memory.memsw.limit_in_bytes", sum)];
            assert_eq!(controller(Version::V1, &files).1.allowed_swap_mb(), allowed_mb);
        }
    }

    #[test]
    fn v2_gets_a_limit_without_swap_and_a_missing_controller_is_an_error() {
        let (_folder, v2) = controller(Version::V2, &[("memory.max", "max\n"), ("memory.swap.max", "max\n")]);
        v2.configure(4096, false).unwrap();
        assert_eq!(["memory.max", "memory.swap.max"].map(|file| v2.read(file).unwrap()), ["4096", "0"]);
        let (_folder, disabled) = controller(Version::V2, &[]);
        assert!(disabled.configure(4096, false).unwrap_err().to_string().contains("memory.max"));
    }

    #[test]
    fn a_kill_for_the_hosts_want_of_memory_is_not_put_down_to_the_limit() {
        let ran_out = |version, files: &[(&str, &str)]| controller(version, files).1.ran_out(8 << 20);
        assert!(ran_out(Version::V2, &[("memory.events", "max 9\noom 1\noom_kill 2\n")]));
        assert!(!ran_out(Version::V2, &[("memory.events", "max 0\noom 0\noom_kill 2\n")]));
        let killed = ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n");
        assert!(ran_out(Version::V1, &[killed, ("memory.max_usage_in_bytes", "8388608\n")]));
        assert!(!ran_out(Version::V1, &[killed, ("memory.max_usage_in_bytes", "4096\n")]));
    }
}
