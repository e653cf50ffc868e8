//! Carries out the core's [`PageOut`]s for a container of either engine. All calls block.

use std::io;
use std::path::Path;

use embermesh_core::node::PageOut;

use crate::cgroup::{MemoryController, Pages};
use crate::{Paged, compressed_pages, start_pages};

/// A limit divided by this is kept free, up to `MOST_HEADROOM_BYTES`. That holds the pages of a few visits.
const HEADROOM_DIVISOR: u64 = 16;
const MOST_HEADROOM_BYTES: u64 = 512 << 20;
const HEADROOM_STEP_BYTES: u64 = PageOut::HEADROOM_MB << 20;

/// The file `list` names the container's compressed pages.
pub(crate) fn page_out(what: PageOut, memory: &MemoryController, pids: impl Fn() -> Vec<i32>, list: &Path) -> Paged {
    let paged = match what {
        PageOut::StartToDisk => start_pages::to_disk(memory, &pids()).map(|()| Paged::Wholly),
        PageOut::StartToZswap => {
            let compressed = start_pages::to_zswap(memory, &pids());
            compressed.and(compressed_pages::note(memory, &pids(), list)).map(|()| Paged::Wholly)
        }
        PageOut::ZswapToDisk => compressed_pages::move_to_disk(memory, &pids(), list),
        PageOut::Headroom => make_headroom(memory),
    };
    paged.unwrap_or_else(|error| {
        tracing::debug!(cgroup = %memory.folder.display(), ?what, %error, "a page-out has ended early");
        Paged::Wholly
    })
}

/// Cached files don't count as free. The kernel would take those that visits need, and the disk is slower than zswap.
fn make_headroom(memory: &MemoryController) -> io::Result<Paged> {
    let is_short = |(limit, total): (u64, u64)| total + (limit / HEADROOM_DIVISOR).min(MOST_HEADROOM_BYTES) > limit;
    if !memory.limits_above().any(is_short) {
        return Ok(Paged::Needless);
    }
    let before = memory.total()?;
    memory.reclaim(Pages::Anonymous, memory.bytes_of(Pages::Anonymous)?.saturating_sub(HEADROOM_STEP_BYTES))?;
    let has_given = memory.total()? + HEADROOM_STEP_BYTES / 4 <= before;
    Ok(if has_given { Paged::Partly } else { Paged::Wholly })
}
