//! Reads how much swap the host has, and how much has been written to its disks.

use std::fs;

use nix::unistd::{SysconfVar, sysconf};

use crate::cgroup::value_of;

const SECTOR_BYTES: u64 = 512;
/// The place of the sectors written in a block device's `stat`.
const WRITTEN_FIELD: usize = 6;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostSwap {
    pub total_mb: u64,
    /// It includes the places of pages that are back in memory, which the kernel frees when it needs them.
    pub free_mb: u64,
    /// What this engine's containers have there.
    pub own_mb: u64,
    /// By any program, since the host's start. zram is no disk.
    pub written_mb: u64,
}

impl HostSwap {
    pub(crate) fn read() -> Self {
        let read = |file: &str| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned();
        let memory = read("/proc/meminfo");
        let mb = |key| value_of(&memory, key).unwrap_or(0) >> 10;
        let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().map_or(4096, i64::unsigned_abs);
        let written_bytes = value_of(&read("/proc/vmstat"), "pswpout").unwrap_or(0) * page_bytes;
        let sectors =
            |name| read(&format!("/sys/block/{name}/stat")).split_whitespace().nth(WRITTEN_FIELD)?.parse::<u64>().ok();
        let zram_sectors: u64 = zram_devices(&read("/proc/swaps")).filter_map(sectors).sum();
        Self {
            total_mb: mb("SwapTotal:"),
            free_mb: (mb("SwapFree:") + mb("SwapCached:")).min(mb("SwapTotal:")),
            own_mb: 0,
            written_mb: written_bytes.saturating_sub(zram_sectors * SECTOR_BYTES) >> 20,
        }
    }
}

/// Their names, from the lines of `/proc/swaps`.
fn zram_devices(table: &str) -> impl Iterator<Item = &str> {
    table.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let name = words.next()?.rsplit('/').next()?;
        (name.starts_with("zram") && words.next() == Some("partition")).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zram_is_told_from_a_file_of_that_name() {
        let table = "Filename\tType\tSize\tUsed\tPriority\n/zram\\040old file\t8192\t1024\t5\n/dev/zram0   partition\t4096\t0\t9\n";
        assert_eq!(Vec::from_iter(zram_devices(table)), ["zram0"]);
    }
}
