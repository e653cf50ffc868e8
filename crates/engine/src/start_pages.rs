//! Pages out what only a container's start has touched. To the kernel those pages look as fresh as the ones that runs need.
//!
//! When the start has ended, the pages' marks of use are cleared. Later the cgroup gives up as much as is still unmarked, and
//! the kernel takes unmarked pages first. All calls block.

use std::fs;
use std::io;

use crate::cgroup::{MemoryController, Pages};

/// What a container's processes map, in kB. A page that they share counts for each.
#[derive(Debug, Default, PartialEq, Eq)]
struct Marks {
    anonymous: u64,
    used_anonymous: u64,
    used_files: u64,
}

/// If the marks stay, nothing will be paged out.
pub(crate) fn clear_marks(pids: &[i32]) {
    for pid in pids {
        fs::write(format!("/proc/{pid}/clear_refs"), "1").ok();
    }
}

/// Many servers load and compile at their first request. If that has touched most of the memory, it counts as part of the start.
pub(crate) fn end_first_request(pids: &[i32]) {
    if Marks::of(pids).is_ok_and(|marks| 2 * marks.used_anonymous > marks.anonymous) {
        clear_marks(pids);
    }
}

pub(crate) fn to_disk(memory: &MemoryController, pids: &[i32]) -> io::Result<()> {
    let marks = Marks::of(pids)?;
    memory.past_zswap(|| marks.reclaim_unused(memory))?;
    memory.reclaim(Pages::Files, marks.used_files << 10)
}

/// Asks for no cached files, which would have to be read from the disk again. The kernel may still take inactive ones.
pub(crate) fn to_zswap(memory: &MemoryController, pids: &[i32]) -> io::Result<()> {
    Marks::of(pids)?.reclaim_unused(memory)
}

impl Marks {
    fn reclaim_unused(&self, memory: &MemoryController) -> io::Result<()> {
        let anonymous_kb = memory.bytes_of(Pages::Anonymous)? >> 10;
        memory.reclaim(Pages::Anonymous, (anonymous_kb * self.used_anonymous / self.anonymous.max(1)) << 10)
    }

    fn of(pids: &[i32]) -> io::Result<Self> {
        let mut marks = Self::default();
        for pid in pids {
            match fs::read(format!("/proc/{pid}/smaps")) {
                // The process has ended.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                smaps => marks.add(&String::from_utf8_lossy(&smaps?)),
            }
        }
        Ok(marks)
    }

    /// `Referenced` comes before `Anonymous` in each mapping.
    fn add(&mut self, smaps: &str) {
        let mut used = 0;
        for line in smaps.lines() {
            let kb = |key| line.strip_prefix(key)?.split_whitespace().next()?.parse::<u64>().ok();
            if let Some(referenced) = kb("Referenced:") {
                used = referenced;
            } else if let Some(anonymous) = kb("Anonymous:") {
                self.anonymous += anonymous;
                self.used_anonymous += used.min(anonymous);
                self.used_files += used.saturating_sub(anonymous);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_used_pages_of_a_mapping_count_as_anonymous_as_far_as_it_has_such_pages() {
        let mut marks = Marks::default();
        marks.add("00-10 rw-p [heap]\nRss: 800 kB\nReferenced: 200 kB\nAnonymous: 800 kB\nAnonHugePages: 0 kB\n");
        marks.add("10-20 r-xp /bin/app\nRss: 900 kB\nReferenced: 500 kB\nAnonymous: 4 kB\n");
        assert_eq!(marks, Marks { anonymous: 804, used_anonymous: 204, used_files: 496 });
    }
}
