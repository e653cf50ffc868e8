//! The system's allocator behind a per-thread cache of small blocks.
//!
//! The agent serves calls in batches, so it frees hundreds of equal blocks at once and then needs them again. glibc's
//! own cache keeps seven of a size, and none as large as a call's futures. mimalloc does not fit the binary, which
//! also runs in every container: its arenas would add to each container's memory.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;

/// The blocks of a class have one size, which is a multiple of their alignment.
const STEP: usize = 16;
const NARROW_CLASSES: usize = 128;
/// The alignment of tokio's tasks.
const WIDE_STEP: usize = 128;
const WIDE_CLASSES: usize = 32;
const CLASSES: usize = NARROW_CLASSES + WIDE_CLASSES;
/// What a thread keeps of one class at most: 20 MiB in all.
const CLASS_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub struct Allocator;

/// A stack of free blocks of one class. Each block begins with the address of the next.
struct FreeList {
    top: Cell<*mut u8>,
    bytes: Cell<usize>,
}

// Neither has a destructor or a lazy initialiser, so using them never allocates and works while a thread ends.
thread_local! {
    static LIMIT: Cell<usize> = const { Cell::new(0) };
    static LISTS: [FreeList; CLASSES] =
        const { [const { FreeList { top: Cell::new(ptr::null_mut()), bytes: Cell::new(0) } }; CLASSES] };
}

/// Turns the cache on. The thread has to call [`release_cache`] before it ends.
pub fn cache_on_this_thread() {
    LIMIT.set(CLASS_BYTES);
}

/// Turns this thread's cache off, and returns its blocks to the system.
pub fn release_cache() {
    LIMIT.set(0);
    let classes = |step: usize, count: usize| (1..=count).flat_map(move |n| Layout::from_size_align(n * step, step));
    for (class, layout) in classes(STEP, NARROW_CLASSES).chain(classes(WIDE_STEP, WIDE_CLASSES)).enumerate() {
        while LISTS.with(|lists| lists[class].bytes.get()) > 0 {
            // SAFETY: the layout is not empty, and the block goes back with the layout that it came with.
            unsafe { to_system(Allocator.alloc(layout), layout) };
        }
    }
}

/// Bounds glibc's arenas, of which it otherwise makes eight for each core. Each keeps the large bodies that were freed in
/// it, and these pass through many threads. Call this before threads start.
pub fn limit_arenas(_workers: usize) {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call only sets a number.
    unsafe {
        nix::libc::mallopt(nix::libc::M_ARENA_MAX, i32::try_from(_workers + 2).unwrap_or(i32::MAX));
    }
}

/// The index of the layout's class, and the size of all blocks in that class.
#[inline]
fn class_of(layout: Layout) -> Option<(usize, usize)> {
    let among = |step: usize, first: usize, classes: usize| {
        let index = layout.size().wrapping_sub(1) / step;
        (layout.align() <= step && index < classes).then(|| (first + index, (index + 1) * step))
    };
    if layout.align() <= STEP { among(STEP, 0, NARROW_CLASSES) } else { among(WIDE_STEP, NARROW_CLASSES, WIDE_CLASSES) }
}

/// The layout by which the system knows a block, on all threads.
#[inline]
fn padded(layout: Layout) -> Layout {
    let align = if layout.align() <= STEP { STEP } else { WIDE_STEP };
    class_of(layout).and_then(|(_, size)| Layout::from_size_align(size, align).ok()).unwrap_or(layout)
}

/// Not inlined, like `to_system`, so that a cached block costs no stack frame.
#[inline(never)]
unsafe fn from_system(layout: Layout) -> *mut u8 {
    // SAFETY: the caller's size is not zero, and padding does not shrink it.
    unsafe { System.alloc(padded(layout)) }
}

#[inline(never)]
unsafe fn to_system(block: *mut u8, layout: Layout) {
    // SAFETY: the system made the block with this layout.
    unsafe { System.dealloc(block, padded(layout)) };
}

/// Begins to load the block that is next in its list, which other processes have often pushed out of the cache.
#[inline]
fn prefetch(_block: *mut u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch never faults, whatever the address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(_block.cast());
    }
}

// SAFETY: every block comes from `System` with the layout `padded`, and goes back with the same. A block on a list
// belongs to that list alone, and has the size and alignment for a pointer and for any layout of its class.
unsafe impl GlobalAlloc for Allocator {
    // Inlined at its thousands of call sites, it would bloat the code and the build.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let pop = |list: &FreeList, size: usize| {
            let block = Some(list.top.get()).filter(|top| !top.is_null())?;
            // SAFETY: `dealloc` wrote this pointer.
            list.top.set(unsafe { block.cast::<*mut u8>().read() });
            prefetch(list.top.get());
            list.bytes.set(list.bytes.get() - size);
            Some(block)
        };
        let cached = class_of(layout).and_then(|(class, size)| LISTS.with(|lists| pop(&lists[class], size)));
        // SAFETY: the caller's size is not zero.
        cached.unwrap_or_else(|| unsafe { from_system(layout) })
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let push = |list: &FreeList, size: usize| {
            let bytes = Some(list.bytes.get() + size).filter(|bytes| *bytes <= LIMIT.get())?;
            // SAFETY: the caller has given the block up.
            unsafe { block.cast::<*mut u8>().write(list.top.replace(block)) };
            list.bytes.set(bytes);
            Some(())
        };
        if class_of(layout).and_then(|(class, size)| LISTS.with(|lists| push(&lists[class], size))).is_none() {
            // SAFETY: the caller got the block with this layout, and has given it up.
            unsafe { to_system(block, layout) };
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { System.alloc_zeroed(padded(layout)) }
    }

    unsafe fn realloc(&self, block: *mut u8, old: Layout, size: usize) -> *mut u8 {
        let Ok(new) = Layout::from_size_align(size, old.align()) else { return ptr::null_mut() };
        if padded(old) == padded(new) {
            return block;
        }
        if class_of(old).is_none() && class_of(new).is_none() {
            // SAFETY: neither layout is padded, so the caller's promises are those that the system needs.
            return unsafe { System.realloc(block, old, size) };
        }
        // SAFETY: the two blocks are distinct, and each has at least the bytes that are copied.
        unsafe {
            let moved = self.alloc(new);
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, size.min(old.size()));
                self.dealloc(block, old);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{slice, thread};

    use super::*;

    /// A block whose bytes all have one value, which is checked when it is freed.
    struct Filled(*mut u8, Layout, u8);

    impl Filled {
        fn new(size: usize, align: usize, value: u8) -> Self {
            let layout = Layout::from_size_align(size, align).unwrap();
            let block = unsafe { Allocator.alloc(layout) };
            unsafe { block.write_bytes(value, size) };
            Self(block, layout, value)
        }

        fn resize(&mut self, size: usize) {
            let kept = size.min(self.1.size());
            self.0 = unsafe { Allocator.realloc(self.0, self.1, size) };
            self.1 = Layout::from_size_align(size, self.1.align()).unwrap();
            unsafe { self.0.add(kept).write_bytes(self.2, size - kept) };
        }
    }

    impl Drop for Filled {
        fn drop(&mut self) {
            assert_eq!(self.0.addr() % self.1.align(), 0);
            assert!(unsafe { slice::from_raw_parts(self.0, self.1.size()) }.iter().all(|byte| *byte == self.2));
            unsafe { Allocator.dealloc(self.0, self.1) };
        }
    }

    fn on_a_new_thread(test: fn()) {
        thread::spawn(test).join().unwrap();
    }

    #[test]
    fn blocks_stay_aligned_and_apart_and_keep_their_bytes_across_all_class_borders() {
        on_a_new_thread(|| {
            cache_on_this_thread();
            let (narrow, wide) = (NARROW_CLASSES * STEP, WIDE_CLASSES * WIDE_STEP);
            let sizes = [1, STEP, STEP + 1, WIDE_STEP + 1, narrow, narrow + 1, wide, wide + 1];
            for align in [1, 8, STEP, 2 * STEP, WIDE_STEP, 2 * WIDE_STEP] {
                for size in sizes {
                    let mut blocks: Vec<_> = (0..24).map(|n| Filled::new(sizes[n % 8], align, n as u8)).collect();
                    blocks.iter_mut().step_by(3).for_each(|block| block.resize(size));
                }
            }
        });
    }

    #[test]
    fn the_block_that_was_freed_last_serves_the_next_request_of_its_class() {
        on_a_new_thread(|| {
            cache_on_this_thread();
            let freed = Filled::new(STEP + 1, 1, 1).0;
            assert_eq!(Filled::new(2 * STEP, STEP, 2).0, freed);
        });
    }

    #[test]
    fn a_thread_keeps_blocks_only_while_it_asks_and_no_more_than_its_limit() {
        on_a_new_thread(|| {
            let kept_after_a_burst = || {
                drop((0..1_000).map(|_| Filled::new(1_024, 8, 1)).collect::<Vec<_>>());
                LISTS.with(|lists| lists.iter().map(|list| list.bytes.get()).sum::<usize>())
            };
            assert_eq!(kept_after_a_burst(), 0);
            cache_on_this_thread();
            assert_eq!([kept_after_a_burst(), kept_after_a_burst()], [CLASS_BYTES; 2]);
            drop(Filled::new(WIDE_CLASSES * WIDE_STEP, WIDE_STEP, 1));
            release_cache();
            assert_eq!(kept_after_a_burst(), 0);
        });
    }
}
