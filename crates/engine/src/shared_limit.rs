//! The one limit of a node's containers that may swap. It is that of their parent cgroup, so the kernel pages the least
//! used memory of any of them out when they reach it together.

use std::{fs, io};

use crate::cgroup::{MemoryController, Placement, Version, write};
use crate::zswap::{self, Zswap};
use crate::{HostSwap, compressed_pages};

/// With cgroup v1, unless the host has more: a page in swap costs no more than a cached file that has to be read again.
pub(crate) const SWAPPINESS: u8 = 100;
/// That of a protected container with cgroup v1. With none, the kernel would rather kill it than page it out.
pub(crate) const PROTECTED_SWAPPINESS: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedLimit {
    pub memory_mb: u64,
    pub swap_mb: u64,
}

/// One engine's part of the memory, where a node has [two](crate::BothEngines).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Portion {
    pub(crate) permille: u64,
    /// What the other engine's containers have in swap.
    pub(crate) others_swap_mb: u64,
}

impl Portion {
    pub(crate) const WHOLE: Self = Self { permille: 1000, others_swap_mb: 0 };
}

impl SharedLimit {
    /// Sizes zswap's pool, and returns the swap's figures with the limit that is due now. The memory that the containers' compressed pages
    /// take comes off that, where the kernel charges it to no cgroup.
    pub(crate) fn review(self, parent: &MemoryController, portion: Portion) -> (HostSwap, Self) {
        let host = HostSwap { own_mb: parent.swapped_mb(), faults: parent.faults(), ..HostSwap::read() };
        let swapped_mb = host.own_mb + portion.others_swap_mb;
        let is_steered = parent.can_pass_zswap() && Zswap::of_host().review(self.memory_mb, swapped_mb, host.memory_mb);
        let empties_zswap = is_steered && compressed_pages::can_move();
        let own = Self { memory_mb: self.memory_mb * portion.permille / 1000, ..self };
        let uncharged_mb = own.uncharged_mb(host, parent.version);
        let limit = Self { memory_mb: own.memory_mb - uncharged_mb, ..self };
        (HostSwap { compressed_mb: uncharged_mb + parent.zswap_mb(), empties_zswap, ..host }, limit)
    }

    fn uncharged_mb(self, host: HostSwap, version: Version) -> u64 {
        let of_host_mb = host.zram_mb + if version == Version::V1 { host.zswap_mb } else { 0 };
        let taken_mb = (host.total_mb - host.free_mb).max(host.own_mb).max(1);
        (of_host_mb * host.own_mb / taken_mb).min(self.memory_mb * 2 / 3)
    }

    /// Fails with what the host lacks for that.
    pub(crate) fn impose(self, parent: &MemoryController) -> io::Result<()> {
        let file = |name| parent.folder.join(name);
        let swap_limit = match parent.version {
            Version::V1 => file("memory.memsw.limit_in_bytes"),
            Version::V2 => file("memory.swap.max"),
        };
        if !swap_limit.exists() {
            return Err(io::Error::other("the kernel counts no swap by cgroup: boot with swapaccount=1"));
        }
        match parent.version {
            Version::V1 => {
                // Linux before 5.11 may not count the children otherwise.
                write(&file("memory.use_hierarchy"), 1).ok();
                write(&file("memory.swappiness"), parent.parent().swappiness().max(hosts_swappiness().unwrap_or(0)))?;
                // Neither may pass the other, and the limits of an earlier start may have been higher or lower.
                let set_sum = || write(&swap_limit, (self.memory_mb + self.swap_mb) << 20);
                set_sum().ok();
                // The kernel refuses a limit that it can't reach yet, and the next call tries again.
                parent
                    .set_limit(self.memory_mb << 20)
                    .and_then(|()| set_sum())
                    .or_else(|error| if error.kind() == io::ErrorKind::ResourceBusy { Ok(()) } else { Err(error) })
            }
            Version::V2 => {
                // The host's pool may be larger than this node, whose memory its compressed pages would then fill.
                write(&file("memory.zswap.max"), (self.memory_mb * zswap::MOST_PERCENT / 100) << 20).ok();
                write(&swap_limit, self.swap_mb << 20)?;
                parent.set_limit(self.memory_mb << 20)
            }
        }
    }
}

/// How much of the host's swap containers could fill, as far as that shows before an engine runs. Those of the process engine
/// lie `below_agent`, and so within its limits.
pub fn usable_swap_mb(below_agent: bool) -> u64 {
    let Some(own) = Placement::of("self").memory() else { return 0 };
    let counts_swap = own.version == Version::V2 || own.folder.join("memory.memsw.limit_in_bytes").exists();
    if !counts_swap || check_swappiness(own.version).is_err() {
        return 0;
    }
    HostSwap::read().total_mb.min(if below_agent { own.allowed_swap_mb() } else { u64::MAX })
}

/// Cgroup v2 follows the host's swappiness. With none, the kernel would kill containers instead of paging.
pub(crate) fn check_swappiness(version: Version) -> io::Result<()> {
    if version == Version::V2 && hosts_swappiness() == Some(0) {
        return Err(io::Error::other("vm.swappiness is 0, so the kernel pages no container out"));
    }
    Ok(())
}

fn hosts_swappiness() -> Option<u64> {
    fs::read_to_string("/proc/sys/vm/swappiness").ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn impose(version: Version, files: &[&str]) -> io::Result<Vec<String>> {
        let folder = tempfile::tempdir()?;
        files.iter().try_for_each(|name| fs::write(folder.path().join(name), ""))?;
        SharedLimit { memory_mb: 1, swap_mb: 2 }
            .impose(&MemoryController { folder: folder.path().to_owned(), version })?;
        files.iter().map(|name| fs::read_to_string(folder.path().join(name))).collect()
    }

    #[test]
    fn v1_bounds_memory_and_swap_together_and_v2_apart() {
        let v1 = ["memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.swappiness"];
        let swappiness = hosts_swappiness().unwrap().max(100).to_string();
        assert_eq!(impose(Version::V1, &v1).unwrap(), ["1048576", "3145728", &swappiness]);
        assert_eq!(impose(Version::V2, &["memory.max", "memory.swap.max"]).unwrap(), ["1048576", "2097152"]);
    }

    #[test]
    fn the_containers_part_of_uncharged_compressed_memory_comes_off_their_limit_up_to_two_thirds() {
        let limit = SharedLimit { memory_mb: 1000, swap_mb: 4000 };
        let left_mb = |version, zram_mb| {
            let host =
                HostSwap { total_mb: 4000, free_mb: 2000, own_mb: 1000, zram_mb, zswap_mb: 200, ..HostSwap::default() };
            limit.memory_mb - limit.uncharged_mb(host, version)
        };
        let cases = [(Version::V1, 0), (Version::V2, 0), (Version::V2, 400), (Version::V2, 1800)];
        assert_eq!(cases.map(|(version, zram_mb)| left_mb(version, zram_mb)), [900, 1000, 800, 334]);
    }

    #[test]
    fn a_kernel_that_counts_no_swap_is_refused_with_its_boot_option() {
        assert!(impose(Version::V2, &["memory.max"]).unwrap_err().to_string().contains("swapaccount=1"));
    }
}
