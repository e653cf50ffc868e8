//! Moves the pages of a container's start from zswap to the disk, and leaves those that its runs have written to since.
//!
//! The kernel has no call for that. So a file lists each page with its place in the swap. A page that still has that place is
//! read, and paged out again while zswap is off. Only a write costs a page its place, so one that a run has only read goes too,
//! unless it is in memory. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::ptr;
use std::sync::LazyLock;

use nix::errno::Errno;
use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};

use crate::Paged;
use crate::cgroup::{MemoryController, Pages};
use crate::host_swap::page_bytes;
use crate::zswap::Zswap;

/// The bits of an entry in `/proc/PID/pagemap`.
const IS_SWAPPED: u64 = 1 << 62;
const PLACE: u64 = (1 << 55) - 1;
const ENTRY_BYTES: usize = size_of::<u64>();
const ENTRIES_AT_ONCE: usize = 8192;
/// Runtimes reserve terabytes, and use their beginning. Only so many pages of a mapping and of a container are searched.
const MOST_PAGES_OF_MAPPING: u64 = 1 << 24;
const MOST_PAGES_OF_CONTAINER: usize = 1 << 27;
/// The most that `process_madvise` takes.
const PAGES_PER_CALL: usize = 1024;
const PAGES_PER_MOVE: usize = 16 * PAGES_PER_CALL;
/// Before that, a page that is read keeps its copy in zswap, so a page-out writes nothing.
const OLDEST_LINUX: [u32; 2] = [6, 9];
/// `CAP_SYS_PTRACE` to read a page, `CAP_SYS_ADMIN` to see its place, and `CAP_SYS_NICE` to page it out.
const CAPABILITIES: u64 = 1 << 19 | 1 << 21 | 1 << 23;

/// The list holds its three numbers.
#[derive(Debug, Clone, Copy)]
struct Page {
    place: u64,
    pid: u64,
    /// Its address divided by the size of a page.
    number: u64,
}

pub(crate) fn can_move() -> bool {
    static CAN: LazyLock<bool> = LazyLock::new(|| {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        // A filter may refuse the call.
        suffices(&read("/proc/sys/kernel/osrelease"), &read("/proc/self/status"))
            && pidfd_open(getpid(), PidfdFlags::empty()).is_ok_and(|own| advise_page_out(&own, &[]).is_ok())
    });
    *CAN
}

fn suffices(release: &str, status: &str) -> bool {
    let version = release.split(|c: char| !c.is_ascii_digit()).take(2).map(|number| number.parse().unwrap_or(0));
    let effective = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    version.ge(OLDEST_LINUX) && effective.is_some_and(|all| all & CAPABILITIES == CAPABILITIES)
}

/// Lists the pages that the processes have in swap now, in the order of the disk.
pub(crate) fn note(memory: &MemoryController, pids: &[i32], list: &Path) -> io::Result<()> {
    // Forked processes share pages, which have one place.
    let mut pages = BTreeMap::new();
    let searches = pids.iter().flat_map(|pid| searches_of(*pid));
    for (pid, numbers) in searches.take(MOST_PAGES_OF_CONTAINER / ENTRIES_AT_ONCE) {
        // A process may have ended.
        pages.extend(swapped_pages(pid, numbers).into_iter().flatten().map(|page| (page.place, page)));
    }
    let numbers = pages.into_values().flat_map(|page| [page.place, page.pid, page.number]);
    let written = fs::write(list, Vec::from_iter(numbers.flat_map(u64::to_ne_bytes)));
    // The container may have been removed meanwhile.
    written.and(memory.total().map(drop)).inspect_err(|_| drop(fs::remove_file(list)))
}

/// Moves the last pages of the list.
pub(crate) fn move_to_disk(memory: &MemoryController, pids: &[i32], list: &Path) -> io::Result<Paged> {
    let pages = take_last(list)?;
    let before_bytes = memory.bytes_of(Pages::Anonymous)?;
    for pid in pids {
        let own = Vec::from_iter(pages.iter().filter(|page| page.pid == u64::from(pid.unsigned_abs())));
        let Ok(process) = Process::open(*pid) else { continue };
        for some in own.chunks(PAGES_PER_CALL) {
            let read = Vec::from_iter(some.iter().filter(|page| process.read_if_unmoved(page)).map(|page| page.number));
            // With cgroup v2, a limit of 0 for the container's part of the pool would push its other pages out instead.
            if let Err(error) = Zswap::of_host().while_off(|| advise_page_out(&process.handle, &read)) {
                tracing::debug!(pid, %error, "cannot move pages from zswap to the disk");
            }
        }
    }
    // The written pages and those that were read ahead are still in memory, and the kernel is slow to look into a small cgroup.
    memory.reclaim(Pages::Anonymous, before_bytes).ok();
    Ok(if list.exists() { Paged::Partly } else { Paged::Wholly })
}

/// Shortens the list by the pages of one move, and removes it with the last of them.
fn take_last(list: &Path) -> io::Result<Vec<Page>> {
    let mut file = File::options().read(true).write(true).open(list)?;
    let listed = file.metadata()?.len() / size_of::<Page>() as u64;
    let kept_bytes = listed.saturating_sub(PAGES_PER_MOVE as u64) * size_of::<Page>() as u64;
    let mut taken = Vec::new();
    file.seek(SeekFrom::Start(kept_bytes))?;
    file.read_to_end(&mut taken)?;
    if kept_bytes == 0 { fs::remove_file(list) } else { file.set_len(kept_bytes) }?;
    let numbers = Vec::from_iter(numbers_in(&taken));
    Ok(numbers.as_chunks().0.iter().map(|&[place, pid, number]| Page { place, pid, number }).collect())
}

/// The parts of a process's `pagemap` that are worth a read.
fn searches_of(pid: i32) -> impl Iterator<Item = (i32, Range<u64>)> {
    let smaps = fs::read(format!("/proc/{pid}/smaps")).unwrap_or_default();
    swapped_mappings(&String::from_utf8_lossy(&smaps), page_bytes()).into_iter().flat_map(
        move |Range { start, end }| {
            (start..end)
                .step_by(ENTRIES_AT_ONCE)
                .map(move |first| (pid, first..end.min(first + ENTRIES_AT_ONCE as u64)))
        },
    )
}

fn swapped_pages(pid: i32, numbers: Range<u64>) -> io::Result<Vec<Page>> {
    let mut entries = vec![0; (numbers.end - numbers.start) as usize * ENTRY_BYTES];
    File::open(format!("/proc/{pid}/pagemap"))?.read_exact_at(&mut entries, numbers.start * ENTRY_BYTES as u64)?;
    let page = |(entry, number)| Some(Page { place: place_in(entry)?, pid: pid.unsigned_abs().into(), number });
    Ok(numbers_in(&entries).zip(numbers).filter_map(page).collect())
}

/// The numbers of the pages of each mapping that has some in swap.
fn swapped_mappings(smaps: &str, page_bytes: u64) -> Vec<Range<u64>> {
    let number = |address| u64::from_str_radix(address, 16).ok().map(|address| address / page_bytes);
    let mut swapped = Vec::new();
    let mut mapping = 0..0;
    for line in smaps.lines() {
        let mut words = line.split_ascii_whitespace();
        let key = words.next().unwrap_or_default();
        if let Some((first, end)) = key.split_once('-').and_then(|(first, end)| number(first).zip(number(end))) {
            mapping = first..end.min(first + MOST_PAGES_OF_MAPPING);
        } else if key == "Swap:" && words.next() != Some("0") {
            swapped.push(mapping.clone());
        }
    }
    swapped
}

fn numbers_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes)
}

fn place_in(entry: u64) -> Option<u64> {
    (entry & IS_SWAPPED != 0).then_some(entry & PLACE)
}

struct Process {
    handle: OwnedFd,
    pagemap: File,
    memory: File,
}

impl Process {
    fn open(pid: i32) -> io::Result<Self> {
        Ok(Self {
            handle: pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?, PidfdFlags::empty())?,
            pagemap: File::open(format!("/proc/{pid}/pagemap"))?,
            memory: File::open(format!("/proc/{pid}/mem"))?,
        })
    }

    /// Brings the page back into memory, if it still lies where it was listed.
    fn read_if_unmoved(&self, page: &Page) -> bool {
        let mut entry = [0; ENTRY_BYTES];
        self.pagemap.read_exact_at(&mut entry, page.number * ENTRY_BYTES as u64).is_ok()
            && place_in(u64::from_ne_bytes(entry)) == Some(page.place)
            && self.memory.read_exact_at(&mut [0], page.number * page_bytes()).is_ok()
    }
}

#[allow(unsafe_code, reason = "neither nix nor rustix wraps this call")]
fn advise_page_out(process: &OwnedFd, numbers: &[u64]) -> nix::Result<()> {
    let size = page_bytes() as usize;
    let range =
        |number: &u64| libc::iovec { iov_base: ptr::without_provenance_mut(*number as usize * size), iov_len: size };
    let ranges = Vec::from_iter(numbers.iter().map(range));
    // SAFETY: the call only reads `ranges`, and a page-out changes no process's memory.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_process_madvise,
            process.as_raw_fd(),
            ranges.as_ptr(),
            ranges.len(),
            libc::MADV_PAGEOUT,
            0,
        )
    };
    Errno::result(outcome).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn an_older_kernel_or_an_agent_that_lacks_a_capability_cannot_move_pages() {
        let root = "Name:\tembermesh\nCapEff:\t000001ffffffffff\n";
        let releases = ["6.9.0\n", "6.12.41+deb13-amd64", "7.0-rc1", "6.8.0-45-generic", "5.15.0", ""];
        assert_eq!(releases.map(|release| suffices(release, root)), [true, true, true, false, false, false]);
        assert!(!suffices("6.9.0", "CapEff:\t00000000a80425fb\n"));
    }

    #[test]
    fn a_list_is_taken_from_its_end_and_goes_with_its_last_page() {
        let folder = tempfile::tempdir().unwrap();
        let list = folder.path().join("list");
        let numbers = (0..PAGES_PER_MOVE as u64 + 2).flat_map(|place| [place, 7, 9]);
        fs::write(&list, Vec::from_iter(numbers.flat_map(u64::to_ne_bytes))).unwrap();
        let moves = [0; 2].map(|_| take_last(&list).map(|pages| (pages[0].place, pages.len(), list.exists())).unwrap());
        assert_eq!(moves, [(2, PAGES_PER_MOVE, true), (0, 2, false)]);
    }

    #[test]
    fn only_mappings_with_swapped_pages_are_searched_and_a_vast_one_only_at_its_beginning() {
        let smaps = "1000-3000 rw-p 0 00:00 0 [heap]\nSwap: 4 kB\nSwapPss: 4 kB\n\
                     3000-9000 r-xp 0 08:01 7 /bin/a-b\nSwap: 0 kB\n\
                     10000-10000010000 rw-p 0 00:00 0\nSwap: 800 kB\n";
        assert_eq!(swapped_mappings(smaps, 4096), [1..3, 16..16 + MOST_PAGES_OF_MAPPING]);
    }
}
