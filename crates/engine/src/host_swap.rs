//! The part of the host's swap in which a page takes no memory.
//!
//! zram keeps its pages in memory, and charges them to nobody. The kernel fills devices by priority, so only those that
//! come before all zram count. zswap is a cache in memory before all devices, which a cgroup has to switch off.

use std::fs;

use crate::cgroup::Placement;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HostSwap {
    pub(crate) total_mb: u64,
    pub(crate) free_mb: u64,
    pub(crate) has_zram: bool,
}

/// A line of `/proc/swaps`.
struct Device {
    is_zram: bool,
    size_kb: u64,
    used_kb: u64,
    priority: i32,
}

impl HostSwap {
    pub(crate) fn read() -> Self {
        Self::parse(&String::from_utf8_lossy(&fs::read("/proc/swaps").unwrap_or_default()))
    }

    fn parse(table: &str) -> Self {
        let mut devices = Vec::from_iter(table.lines().filter_map(Device::parse));
        let zram_priority = devices.iter().filter(|device| device.is_zram).map(|device| device.priority).max();
        devices.retain(|device| Some(device.priority) > zram_priority);
        Self {
            total_mb: devices.iter().map(|device| device.size_kb).sum::<u64>() >> 10,
            free_mb: devices.iter().map(|device| device.size_kb.saturating_sub(device.used_kb)).sum::<u64>() >> 10,
            has_zram: zram_priority.is_some(),
        }
    }
}

/// Whether the host uses zswap, and a cgroup can't do without it. That takes cgroup v2 and Linux 5.19.
pub(crate) fn forces_zswap() -> bool {
    let statistics = || fs::read_to_string(Placement::of("self").memory()?.folder.join("memory.stat")).ok();
    fs::read("/sys/module/zswap/parameters/enabled").is_ok_and(|enabled| enabled.starts_with(b"Y"))
        && !statistics().is_some_and(|statistics| statistics.contains("zswapped"))
}

impl Device {
    fn parse(line: &str) -> Option<Self> {
        let [path, .., kind, size, used, priority] = Vec::from_iter(line.split_whitespace())[..] else { return None };
        Some(Self {
            is_zram: kind == "partition" && path.rsplit('/').next()?.starts_with("zram"),
            size_kb: size.parse().ok()?,
            used_kb: used.parse().ok()?,
            priority: priority.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_swap_that_the_kernel_fills_before_zram_counts() {
        let disk = "Filename\tType\tSize\tUsed\tPriority\n/zram\\040old file\t8192\t1024\t5\n";
        let with_zram = |priority| HostSwap::parse(&format!("{disk}/dev/zram0   partition\t4096\t0\t{priority}\n"));
        assert_eq!(HostSwap::parse(disk), HostSwap { total_mb: 8, free_mb: 7, has_zram: false });
        assert_eq!(with_zram(-2), HostSwap { total_mb: 8, free_mb: 7, has_zram: true });
        for priority in [5, 100] {
            assert_eq!(with_zram(priority), HostSwap { has_zram: true, ..HostSwap::default() });
        }
    }
}
