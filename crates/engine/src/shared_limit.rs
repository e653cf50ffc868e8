//! The one limit of a node's containers that may swap. It is that of their parent cgroup, so the kernel pages the least
//! used memory of any of them out when they reach it together.

use std::{fs, io};

use crate::cgroup::{MemoryController, Version, write};

/// A page in swap costs as little as a cached file that has to be read again. Docker takes no more than this.
pub(crate) const SWAPPINESS: u8 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedLimit {
    pub memory_mb: u64,
    pub swap_mb: u64,
}

impl SharedLimit {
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
                write(&file("memory.swappiness"), SWAPPINESS)?;
                // Neither may pass the other, and the limits of an earlier start may have been higher or lower.
                let set_sum = || write(&swap_limit, (self.memory_mb + self.swap_mb) << 20);
                set_sum().ok();
                parent.set_limit(self.memory_mb << 20)?;
                set_sum()
            }
            Version::V2 => {
                write(&swap_limit, self.swap_mb << 20)?;
                parent.set_limit(self.memory_mb << 20)
            }
        }
    }
}

/// Cgroup v2 follows the host's swappiness. With none, the kernel would kill containers instead of paging.
pub(crate) fn check_swappiness(version: Version) -> io::Result<()> {
    if version == Version::V2 && fs::read_to_string("/proc/sys/vm/swappiness").is_ok_and(|it| it.trim() == "0") {
        return Err(io::Error::other("vm.swappiness is 0, so the kernel pages no container out"));
    }
    Ok(())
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
        assert_eq!(impose(Version::V1, &v1).unwrap(), ["1048576", "3145728", "100"]);
        assert_eq!(impose(Version::V2, &["memory.max", "memory.swap.max"]).unwrap(), ["1048576", "2097152"]);
    }

    #[test]
    fn a_kernel_that_counts_no_swap_is_refused_with_its_boot_option() {
        assert!(impose(Version::V2, &["memory.max"]).unwrap_err().to_string().contains("swapaccount=1"));
    }
}
