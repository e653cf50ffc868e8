//! Detects the host's cores, memory and Docker socket.

use std::env;
use std::fs;
use std::num::NonZero;
use std::path::PathBuf;
use std::thread;

/// The memory assumed when neither the kernel nor a cgroup reports a size.
const FALLBACK_BYTES: u64 = 4 << 30;

/// The cores that this process may use, respecting its cgroup and CPU affinity.
pub(super) fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Memory that this process may use: the host's, or its cgroup's limit where that is less.
pub(super) fn memory_bytes() -> u64 {
    let host = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total_of(&text));
    let group = fs::read_to_string("/sys/fs/cgroup/memory.max").ok().and_then(|text| text.trim().parse().ok());
    host.into_iter().chain(group).min().unwrap_or(FALLBACK_BYTES)
}

/// The Docker socket from `DOCKER_HOST`, or the default. An address that is not a path is rejected later.
pub(super) fn docker_socket() -> PathBuf {
    socket_of(&env::var("DOCKER_HOST").unwrap_or_default())
}

fn socket_of(docker_host: &str) -> PathBuf {
    match docker_host.trim() {
        "" => PathBuf::from("/var/run/docker.sock"),
        told => PathBuf::from(told.strip_prefix("unix://").unwrap_or(told)),
    }
}

fn total_of(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_read_from_meminfo() {
        assert_eq!(total_of("MemTotal:        8048576 kB\nMemFree: 12 kB\n"), Some(8_048_576 * 1024));
        assert_eq!(total_of("MemFree: 12 kB\n"), None);
        assert_eq!(total_of("MemTotal: much\n"), None);
    }

    #[test]
    fn the_engine_is_where_other_tools_find_it() {
        for (told, socket) in [
            ("", "/var/run/docker.sock"),
            ("unix:///run/user/1000/docker.sock", "/run/user/1000/docker.sock"),
            ("tcp://10.0.0.1:2375", "tcp://10.0.0.1:2375"),
        ] {
            assert_eq!(socket_of(told), PathBuf::from(socket), "{told}");
        }
    }

    #[test]
    fn this_host_has_memory() {
        assert!(memory_bytes() > 64 << 20);
    }
}
