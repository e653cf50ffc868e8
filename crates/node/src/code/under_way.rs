//! Runs each download once, however many ask for it and however long they wait.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Unavailable;
use crate::context::Lifecycle;

const MOST_WAITING: usize = 1_000;

type Pending<T> = Shared<oneshot::Receiver<Result<T, Unavailable>>>;

pub(super) struct UnderWay<K, T>(Arc<Mutex<BTreeMap<K, Pending<T>>>>);

/// Its download is listed until it is dropped.
struct Listed<K: Ord, T>(Arc<Mutex<BTreeMap<K, Pending<T>>>>, K);

impl<K: Ord + Clone + Send + 'static, T: Clone + Send + Sync + 'static> UnderWay<K, T> {
    pub(super) fn has(&self, key: &K) -> bool {
        self.0.lock().contains_key(key)
    }

    /// Dropping the future does not stop the download.
    pub(super) async fn join_or_begin(
        &self,
        key: K,
        lifecycle: &Lifecycle,
        download: BoxFuture<'static, Result<T, Unavailable>>,
    ) -> Result<T, Unavailable> {
        let (done, own) = oneshot::channel();
        let (is_new, pending) = {
            let mut all = self.0.lock();
            let is_new = !all.contains_key(&key);
            if is_new && all.len() >= MOST_WAITING {
                return Err(Unavailable::Busy);
            }
            (is_new, all.entry(key.clone()).or_insert(own.shared()).clone())
        };
        if is_new {
            let listed = Listed(self.0.clone(), key);
            lifecycle.for_one_call(async move {
                let outcome = download.await;
                drop(listed);
                done.send(outcome).ok();
            });
        }
        pending.await.unwrap_or(Err(Unavailable::GoingDown))
    }
}

impl<K, T> UnderWay<K, T> {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord, T> Drop for Listed<K, T> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}
