//! Tries the swap before a woken container gets a call. The disk may have slowed down since the container was written,
//! and a run that has begun can't be moved to another container.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use nix::unistd::{SysconfVar, sysconf};

use crate::EngineError;

/// The swap is judged after each such sample, so a sound one is read only once.
const SAMPLE_BYTES: u64 = 256 << 10;
/// The search for pages ends after this long. A check fails if the swap has been too slow for half of it.
const PATIENCE: Duration = Duration::from_secs(1);
/// The format of `/proc/PID/pagemap`: 64 bits for each page, of which this one says that it is in swap.
const IS_SWAPPED: u64 = 1 << 62;
const ENTRY_BYTES: usize = 8;
const ENTRIES_AT_ONCE: usize = 4096;

/// Reads some pages of these processes back, and fails if `swap_mb` would take longer than `within` at that speed.
/// It passes if it may read none, or finds too few.
pub(crate) fn check(pids: &[i32], swap_mb: u64, within: Duration) -> Result<(), EngineError> {
    // One read that waits behind another program's writes can fail a check. The second reads other pages.
    check_once(pids, swap_mb, within).or_else(|_| check_once(pids, swap_mb, within))
}

fn check_once(pids: &[i32], swap_mb: u64, within: Duration) -> Result<(), EngineError> {
    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().map_or(4096, i64::unsigned_abs);
    let (began, mut read_bytes, mut took) = (Instant::now(), 0, Duration::ZERO);
    for pid in pids {
        let open = |name| File::open(format!("/proc/{pid}/{name}"));
        let (Ok(pagemap), Ok(memory)) = (open("pagemap"), open("mem")) else { continue };
        let chunks = writable_pages(*pid, page_bytes).into_iter().flat_map(chunks_of);
        for page in chunks.take_while(|_| began.elapsed() < PATIENCE).flat_map(|chunk| swapped(&pagemap, chunk)) {
            let asked = Instant::now();
            if memory.read_at(&mut [0], page * page_bytes).is_err() {
                break;
            }
            (read_bytes, took) = (read_bytes + page_bytes, took + asked.elapsed());
            let whole = took.mul_f64((swap_mb << 20) as f64 / read_bytes as f64);
            if read_bytes.is_multiple_of(SAMPLE_BYTES) && whole <= within {
                return Ok(());
            } else if took > PATIENCE / 2 && whole > within {
                let seconds = whole.as_secs();
                return Err(EngineError::Refused(format!("the swap would take {seconds} s to give {swap_mb} MB back")));
            }
        }
    }
    Ok(())
}

/// The page numbers of each mapping that can have pages in swap.
fn writable_pages(pid: i32, page_bytes: u64) -> Vec<Range<u64>> {
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let page = |address| Some(u64::from_str_radix(address, 16).ok()? / page_bytes);
    let maps = String::from_utf8_lossy(&maps);
    let ranges = maps.lines().filter_map(|line| line.split_once(" rw")?.0.split_once('-'));
    ranges.filter_map(|(start, end)| Some(page(start)?..page(end)?)).collect()
}

fn chunks_of(pages: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = pages.end;
    pages.step_by(ENTRIES_AT_ONCE).map(move |first| first..end.min(first + ENTRIES_AT_ONCE as u64))
}

fn swapped(pagemap: &File, pages: Range<u64>) -> Vec<u64> {
    let mut entries = [0; ENTRIES_AT_ONCE * ENTRY_BYTES];
    let length = pagemap.read_at(&mut entries, pages.start * ENTRY_BYTES as u64).unwrap_or(0);
    let entries = entries[..length].as_chunks().0.iter().map(|entry| u64::from_ne_bytes(*entry));
    pages.zip(entries).filter(|(_, entry)| entry & IS_SWAPPED != 0).map(|(page, _)| page).collect()
}
