//! A semaphore of which no namespace can take all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

#[derive(Debug)]
pub(crate) struct SharedRoom {
    all: Arc<Semaphore>,
    share: u32,
    of_namespaces: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// Given back when it is dropped. It is boxed, since each call's future has a place for one.
#[derive(Debug)]
pub(crate) struct Taken(Box<[OwnedSemaphorePermit; 2]>);

impl SharedRoom {
    /// One namespace may have `share` of `all`.
    pub(crate) fn new(all: u32, share: u32) -> Self {
        Self { all: Arc::new(Semaphore::new(all as usize)), share, of_namespaces: Mutex::default() }
    }

    /// An amount beyond the namespace's share takes all of that.
    pub(crate) async fn take(&self, namespace: &str, amount: u64, patience: Duration) -> Option<Taken> {
        let amount = amount.min(self.share.into()) as u32;
        let both = async {
            let own = self.of(namespace).acquire_many_owned(amount).await.ok()?;
            Some(Taken(Box::new([own, self.all.clone().acquire_many_owned(amount).await.ok()?])))
        };
        timeout(patience, both).await.ok()?
    }

    pub(crate) fn try_take_one(&self, namespace: &str) -> Option<Taken> {
        Some(Taken(Box::new([
            self.of(namespace).try_acquire_owned().ok()?,
            self.all.clone().try_acquire_owned().ok()?,
        ])))
    }

    fn of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut all = self.of_namespaces.lock();
        all.retain(|_, share| Arc::strong_count(share) > 1);
        all.entry(namespace.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(self.share as usize))).clone()
    }
}

impl Taken {
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        for permit in &mut *self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(amount)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_namespace_that_waits_for_more_than_its_share_holds_up_no_other() {
        let room = SharedRoom::new(3, 2);
        let first = room.take("lab", 100, Duration::MAX).await;
        let mut next = Box::pin(room.take("lab", 1, Duration::MAX));
        assert!(poll!(&mut next).is_pending());
        let others = ["shop", "blog"].map(|namespace| room.try_take_one(namespace));
        assert_eq!(others.each_ref().map(Option::is_some), [true, false]);
        drop(first);
        assert!(next.await.is_some());
    }
}
