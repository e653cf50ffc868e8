//! Large results of runs for peers. A reply leaves such a result out, and the peer fetches it on another connection.

use std::time::Duration;

use bytes::Bytes;
use embermesh_core::output::Attempt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Results await their first fetch for this long, and up to this size together.
const AWAITED: Duration = Duration::from_secs(30);
const MOST_AWAITED_BYTES: usize = 1 << 30;
/// After that, the latest stay for repeated requests, up to this size together.
const MOST_BYTES: usize = 64 << 20;
/// How long a node that stops waits for first fetches.
const LAST_FETCHES: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub(crate) struct LargeResults(watch::Sender<Results>);

/// Both lists have their oldest first.
#[derive(Debug, Default)]
struct Results {
    awaited: Vec<(Attempt, Bytes)>,
    latest: Vec<(Attempt, Bytes)>,
}

impl LargeResults {
    pub(super) fn keep(&self, attempt: Attempt, body: Bytes) {
        self.0.send_modify(|all| push_within(&mut all.awaited, (attempt, body), MOST_AWAITED_BYTES));
        let results = self.clone();
        tokio::spawn(async move {
            sleep(AWAITED).await;
            results.stop_awaiting(attempt);
        });
    }

    pub(super) fn fetch(&self, attempt: Attempt) -> Result<Bytes, Status> {
        let find = |all: &Results| all.awaited.iter().chain(&all.latest).find(|(of, _)| *of == attempt).cloned();
        let found = find(&self.0.borrow());
        self.stop_awaiting(attempt);
        found.map(|(_, body)| body).ok_or_else(|| Status::data_loss("the result of this run is no longer kept"))
    }

    /// Gives holders the time to fetch their results before this node stops.
    pub(crate) async fn await_last_fetches(&self) {
        timeout(LAST_FETCHES, self.0.subscribe().wait_for(|all| all.awaited.is_empty())).await.ok();
    }

    fn stop_awaiting(&self, attempt: Attempt) {
        self.0.send_modify(|Results { awaited, latest }| {
            awaited.extract_if(.., |(of, _)| *of == attempt).for_each(|result| push_within(latest, result, MOST_BYTES));
        });
    }
}

fn push_within(list: &mut Vec<(Attempt, Bytes)>, result: (Attempt, Bytes), most_bytes: usize) {
    list.push(result);
    while list.iter().map(|(_, body)| body.len()).sum::<usize>() > most_bytes {
        list.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use embermesh_core::ActivationId;

    use super::*;

    fn of(number: u128) -> Attempt {
        Attempt { activation: ActivationId(number), attempt: 0 }
    }

    /// Two of these results fill the bound of the latest.
    fn keeping(count: u128) -> LargeResults {
        let (results, half) = (LargeResults::default(), Bytes::from(vec![0; MOST_BYTES / 2]));
        (0..count).for_each(|number| results.keep(of(number), half.clone()));
        results
    }

    #[tokio::test]
    async fn the_latest_fetches_can_be_repeated_however_many_results_await_theirs() {
        let results = keeping(9);
        assert_eq!([0, 0, 1, 2, 1, 0].map(|n| results.fetch(of(n)).is_ok()), [true, true, true, true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn results_that_nobody_fetches_are_bounded_and_go_by_themselves() {
        let results = keeping(33);
        assert_eq!([0, 1].map(|n| results.fetch(of(n)).is_ok()), [false, true]);
        sleep(2 * AWAITED).await;
        assert_eq!((0..33).filter(|n| results.fetch(of(*n)).is_ok()).count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_until_the_last_result_is_fetched() {
        let results = keeping(1);
        let mut stop = std::pin::pin!(results.await_last_fetches());
        assert!(futures::poll!(&mut stop).is_pending());
        assert!(results.fetch(of(0)).is_ok() && futures::poll!(stop).is_ready());
    }
}
