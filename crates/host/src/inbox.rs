//! A set of things that one task has to look at. Adding never waits, and what is added twice is there once.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug)]
pub struct Inbox<T> {
    items: Mutex<BTreeSet<T>>,
    filled: Notify,
}

impl<T> Default for Inbox<T> {
    fn default() -> Self {
        Self { items: Mutex::default(), filled: Notify::new() }
    }
}

impl<T: Ord> Inbox<T> {
    pub fn add(&self, items: impl IntoIterator<Item = T>) {
        let mut all = self.items.lock();
        all.extend(items);
        if !all.is_empty() {
            self.filled.notify_one();
        }
    }

    /// Waits for items and takes all, which may be none. Cancelling it loses nothing.
    pub async fn take(&self) -> BTreeSet<T> {
        self.filled.notified().await;
        std::mem::take(&mut self.items.lock())
    }
}
