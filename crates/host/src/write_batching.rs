//! Lets the calls that are ready at the same moment write to their sockets together.
//!
//! A write wakes another process, which often takes over the processor and its caches. If each call ran up to its write
//! by itself, every call would cost these switches and find the agent's code cold.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The calls of one kind that are in progress.
#[derive(Debug, Default)]
pub struct Cohort(AtomicUsize);

#[derive(Debug)]
pub struct Member<'c>(&'c Cohort);

impl Cohort {
    pub const fn new() -> Self {
        Self(AtomicUsize::new(0))
    }

    pub fn join(&self) -> Member<'_> {
        self.0.fetch_add(1, Relaxed);
        Member(self)
    }
}

impl Member<'_> {
    /// Gives the tasks that are ready their turn first. A call that is alone goes on at once.
    pub async fn let_others_catch_up(&self) {
        if self.0.0.load(Relaxed) > 1 {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}
