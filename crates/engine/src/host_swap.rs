//! Reads how much swap the host has, how much has been written to its disks, and whether they are encrypted.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use nix::sys::stat::{major, minor};
use nix::unistd::{SysconfVar, sysconf};

use crate::cgroup::{read_lossy, value_of};

const SECTOR_BYTES: u64 = 512;
/// The place of the sectors written in a block device's `stat`.
const WRITTEN_FIELD: usize = 6;
/// The place of the memory that it takes in a zram device's `mm_stat`.
const USED_FIELD: usize = 2;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostSwap {
    /// All that the host has, without its swap.
    pub memory_mb: u64,
    pub total_mb: u64,
    /// It includes the places of pages that are back in memory, which the kernel frees when it needs them.
    pub free_mb: u64,
    /// What this engine's containers have there.
    pub own_mb: u64,
    /// By any program, since the host's start. zram is no disk.
    pub written_mb: u64,
    /// How often this engine's containers have waited for a page, in all.
    pub faults: u64,
    /// The memory that holds their compressed pages.
    pub compressed_mb: u64,
    /// The memory that holds compressed pages of any program.
    pub zram_mb: u64,
    pub zswap_mb: u64,
    /// Whether this engine can move chosen pages from zswap to the disk.
    pub empties_zswap: bool,
}

impl HostSwap {
    /// The figures that are not about containers.
    pub fn read() -> Self {
        let memory = read_lossy("/proc/meminfo");
        let mb = |key| value_of(&memory, key).unwrap_or(0) >> 10;
        let written_bytes = value_of(&read_lossy("/proc/vmstat"), "pswpout").unwrap_or(0) * page_bytes();
        let swaps = read_lossy("/proc/swaps");
        let of_zram = |file: &str, field: usize| -> u64 {
            let number = |name| {
                read_lossy(format!("/sys/block/{name}/{file}")).split_whitespace().nth(field)?.parse::<u64>().ok()
            };
            zram_devices(&swaps).filter_map(number).sum()
        };
        Self {
            memory_mb: mb("MemTotal:"),
            total_mb: mb("SwapTotal:"),
            free_mb: (mb("SwapFree:") + mb("SwapCached:")).min(mb("SwapTotal:")),
            written_mb: written_bytes.saturating_sub(of_zram("stat", WRITTEN_FIELD) * SECTOR_BYTES) >> 20,
            zram_mb: of_zram("mm_stat", USED_FIELD) >> 20,
            zswap_mb: mb("Zswap:"),
            ..Self::default()
        }
    }

    /// The swap files and partitions whose disks this host does not encrypt, as far as that shows.
    pub fn unencrypted() -> Vec<String> {
        let swaps = read_lossy("/proc/swaps");
        let on_disks = swaps.lines().skip(1).filter(|line| zram_devices(line).next().is_none());
        let paths = on_disks.filter_map(|line| Some(line.split_whitespace().next()?.replace("\\040", " ")));
        paths.filter(|path| !is_on_encrypted_disk(path.as_ref())).collect()
    }

    /// Whether a swap is not encrypted, while the disk of that folder is.
    pub fn is_less_protected_than(folder: &Path) -> bool {
        is_on_encrypted_disk(folder) && !Self::unencrypted().is_empty()
    }
}

fn is_on_encrypted_disk(path: &Path) -> bool {
    let Ok(file) = fs::metadata(path) else { return false };
    let device = if file.file_type().is_block_device() { file.rdev() } else { file.dev() };
    is_encrypted(Path::new(&format!("/sys/dev/block/{}:{}", major(device), minor(device))))
}

pub(crate) fn page_bytes() -> u64 {
    sysconf(SysconfVar::PAGE_SIZE).ok().flatten().map_or(4096, i64::unsigned_abs)
}

/// Whether a block device's folder in /sys is that of dm-crypt, or of a volume that lies only on such devices.
fn is_encrypted(device: &Path) -> bool {
    let below = Vec::from_iter(fs::read_dir(device.join("slaves")).into_iter().flatten().flatten());
    read_lossy(device.join("dm/uuid")).starts_with("CRYPT-")
        || (!below.is_empty() && below.iter().all(|lower| is_encrypted(&lower.path())))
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
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_volume_is_encrypted_only_if_all_devices_below_it_are() {
        let volume = tempfile::tempdir().unwrap();
        let add = |name: &str, uuid: &str| {
            let folder = volume.path().join("slaves").join(name).join("dm");
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("uuid"), uuid).unwrap();
            is_encrypted(volume.path())
        };
        assert!(!is_encrypted(volume.path()));
        assert_eq!([add("dm-0", "CRYPT-LUKS2-1-root"), add("dm-1", "LVM-2")], [true, false]);
    }

    #[test]
    fn zram_is_told_from_a_file_of_that_name() {
        let table = "Filename\tType\tSize\tUsed\tPriority\n/zram\\040old file\t8192\t1024\t5\n/dev/zram0   partition\t4096\t0\t9\n";
        assert_eq!(Vec::from_iter(zram_devices(table)), ["zram0"]);
    }
}
