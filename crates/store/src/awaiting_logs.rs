//! Tracks records that are not complete yet: the caller has its response, but the last log lines are outstanding.
//! Readers of records first wait for these, with a timeout.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ActivationId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

#[derive(Debug, Default)]
pub struct AwaitingLogs {
    ids: Mutex<HashSet<ActivationId>>,
    one_less: Notify,
}

/// Marks a record as outstanding. Drop it when the record is readable or will never be written.
#[derive(Debug)]
pub struct Announced {
    awaiting_logs: Arc<AwaitingLogs>,
    id: ActivationId,
}

impl AwaitingLogs {
    pub fn announce(self: &Arc<Self>, id: ActivationId) -> Announced {
        self.ids.lock().insert(id);
        Announced { awaiting_logs: self.clone(), id }
    }

    /// Waits at most `longest` until the record is no longer outstanding.
    pub async fn settled(&self, id: ActivationId, longest: Duration) {
        timeout(longest, self.gone(id)).await.ok();
    }

    /// Like `settled`, for all records that are outstanding now.
    pub async fn all_settled(&self, longest: Duration) {
        let now: Vec<_> = self.ids.lock().iter().copied().collect();
        let all = async {
            for id in now {
                self.gone(id).await;
            }
        };
        timeout(longest, all).await.ok();
    }

    async fn gone(&self, id: ActivationId) {
        loop {
            let one_less = self.one_less.notified();
            if !self.ids.lock().contains(&id) {
                return;
            }
            one_less.await;
        }
    }
}

impl Drop for Announced {
    fn drop(&mut self) {
        self.awaiting_logs.ids.lock().remove(&self.id);
        self.awaiting_logs.one_less.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const LONGEST: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn a_reader_waits_for_what_was_announced_and_for_nothing_else() {
        let awaiting_logs = Arc::new(AwaitingLogs::default());
        let [first, second, other] = [1, 2, 3].map(ActivationId);
        let begun = Instant::now();
        for (id, after_ms) in [(first, 10), (second, 20)] {
            let announced = awaiting_logs.announce(id);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                drop(announced);
            });
        }
        awaiting_logs.settled(other, LONGEST).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        awaiting_logs.settled(first, LONGEST).await;
        assert_eq!(begun.elapsed().as_millis(), 10);
        awaiting_logs.all_settled(LONGEST).await;
        assert_eq!(begun.elapsed().as_millis(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_that_does_not_come_is_waited_for_no_longer_than_asked() {
        let awaiting_logs = Arc::new(AwaitingLogs::default());
        let _never = awaiting_logs.announce(ActivationId(1));
        let begun = Instant::now();
        awaiting_logs.settled(ActivationId(1), LONGEST).await;
        awaiting_logs.all_settled(LONGEST).await;
        assert_eq!(begun.elapsed(), 2 * LONGEST);
    }
}
