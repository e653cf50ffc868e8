//! Lets background threads work in short slices while nobody waits for them.
//!
//! A batch of records or a pass over /proc takes about a millisecond. On a host with few cores, the kernel lets a call that
//! wakes on that thread's core wait for all of it, whatever the thread's priority. Unpaced work would therefore set the
//! p99 of warm calls.

use std::cell::Cell;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

const SLICE: Duration = Duration::from_micros(25);
const PAUSE: Duration = Duration::from_micros(100);
/// Paced work pauses only during this time, so that a busy host can't hold it up for long.
const LONGEST: Duration = Duration::from_millis(40);
const ITEMS_PER_LOOK: usize = 16;

/// How many threads wait for work that may be paced.
static WAITING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// When this thread's paced work began, and when its current slice did.
    static BEGAN: Cell<Option<(Instant, Instant)>> = const { Cell::new(None) };
}

/// Runs `work`. If `is_paced`, the work pauses at its calls of [`give_way`].
pub fn run<T>(is_paced: bool, work: impl FnOnce() -> T) -> T {
    BEGAN.set(is_paced.then(Instant::now).map(|now| (now, now)));
    let result = work();
    BEGAN.set(None);
    result
}

/// Runs `wait`. No thread pauses meanwhile.
pub fn suspended<T>(wait: impl FnOnce() -> T) -> T {
    WAITING.fetch_add(1, Relaxed);
    let result = wait();
    WAITING.fetch_sub(1, Relaxed);
    result
}

/// Gives way between the items of a loop. A look at the clock for each would take as long as the loop's work.
pub fn each<T>(items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    items.into_iter().enumerate().map(|(index, item)| {
        if index % ITEMS_PER_LOOK == 0 {
            give_way();
        }
        item
    })
}

/// Pauses if this thread's work is paced and has used up its slice.
pub fn give_way() {
    let Some((work, slice)) = BEGAN.get() else { return };
    let now = Instant::now();
    if now - slice >= SLICE && now - work < LONGEST && WAITING.load(Relaxed) == 0 {
        thread::sleep(PAUSE);
        BEGAN.set(Some((work, Instant::now())));
    }
}
