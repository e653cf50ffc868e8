//! Lets no thread or task of an agent fail unnoticed. What a panic costs depends on where it happens:
//!
//! | in | the agent |
//! | --- | --- |
//! | a loop that the node needs ([`vital`], [`Vital`]) | ends, so that its service manager starts it again |
//! | a library that panics at bad data ([`contain`]) | gets an error |
//! | anything else, such as one request | goes on, and reports it ([`panics`]) |
//!
//! The state is the process's, as the panic hook is. Without [`begin`], as in simulations, panics take their usual course.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

static ON_FAILURE: OnceLock<fn()> = OnceLock::new();
static PANICS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Counts panics from now on, and calls `on_failure` when something vital has failed.
pub fn begin(on_failure: fn()) {
    if ON_FAILURE.set(on_failure).is_ok() {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !IS_CONTAINED.get() {
                PANICS.fetch_add(1, Ordering::Relaxed);
                print(panic);
            }
        }));
    }
}

/// The number of panics that were not contained.
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// Reports that something vital has ended. The caller logs the cause first.
pub fn fail() {
    if let Some(on_failure) = ON_FAILURE.get() {
        on_failure();
    }
}

/// Runs a task that the node can't do without.
pub async fn vital<T>(task: impl Future<Output = T>) -> T {
    let _vital = Vital;
    task.await
}

/// Held by a thread that the node can't do without.
#[derive(Debug)]
pub struct Vital;

impl Drop for Vital {
    fn drop(&mut self) {
        if thread::panicking() {
            fail();
        }
    }
}

/// Returns the message of a panic in `work`. The caller must not rely on what `work` was changing.
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let was_contained = IS_CONTAINED.replace(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINED.set(was_contained);
    outcome.map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::blocking::Blocking;

    #[tokio::test]
    async fn a_panic_is_an_error_if_contained_a_failure_if_vital_and_otherwise_counted() {
        static FAILURES: AtomicU64 = AtomicU64::new(0);
        begin(|| _ = FAILURES.fetch_add(1, Ordering::Relaxed));
        let counts = || (panics(), FAILURES.load(Ordering::Relaxed));

        assert_eq!(vital(async { contain::<()>(|| panic!("a bad page")) }).await, Err("a bad page".to_owned()));
        let cancelled = tokio::spawn(vital(std::future::pending::<()>()));
        tokio::task::yield_now().await;
        cancelled.abort();
        cancelled.await.unwrap_err();
        assert_eq!(counts(), (0, 0));

        assert!(tokio::spawn(async { panic!("in a request") }).await.is_err());
        assert_eq!(counts(), (1, 0));
        assert!(tokio::spawn(vital(async { panic!("in a task") })).await.is_err());
        assert_eq!(counts(), (2, 1));
        Blocking::Threads.start("loop", async { panic!("in a thread") }).unwrap().unwrap().join().unwrap_err();
        assert_eq!(counts(), (3, 2));
    }
}
