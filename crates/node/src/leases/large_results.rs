//! Large results of runs for peers. A reply leaves such a result out, and the peer fetches it on another connection.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::output::Attempt;
use embermesh_proto::v1;
use tokio::time::Instant;
use tonic::Status;

/// Results stay for repeated requests while they have this size together.
const MOST_BYTES: usize = 64 << 20;
/// Whatever their size, they wait this long for their first fetch.
const AWAITED: Duration = Duration::from_secs(30);

/// Oldest first.
#[derive(Debug, Default)]
pub(crate) struct LargeResults(Mutex<Vec<Kept>>);

#[derive(Debug)]
struct Kept {
    attempt: Attempt,
    body: Bytes,
    awaited_until: Instant,
}

impl LargeResults {
    pub(super) fn keep(&self, attempt: Attempt, body: Bytes) {
        let mut all = self.lock();
        all.push(Kept { attempt, body, awaited_until: Instant::now() + AWAITED });
        trim(&mut all);
    }

    pub(super) fn fetch(&self, attempt: Attempt) -> Result<Bytes, Status> {
        let mut all = self.lock();
        let kept = all.iter_mut().rfind(|kept| kept.attempt == attempt);
        let kept = kept.ok_or_else(|| Status::data_loss("the result of this run is no longer kept"))?;
        kept.awaited_until = Instant::now();
        let body = kept.body.clone();
        trim(&mut all);
        Ok(body)
    }

    /// Completes a reply that has left its result out.
    pub(super) fn put_back(&self, attempt: Attempt, reply: &mut v1::RunReply) -> Result<(), Status> {
        if let Some(v1::run_reply::End::Result(result @ v1::RunResult { large_body_bytes: 1.., .. })) = &mut reply.end {
            (result.body, result.large_body_bytes) = (self.fetch(attempt)?, 0);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn trim(all: &mut Vec<Kept>) {
    let (now, mut bytes) = (Instant::now(), all.iter().map(|kept| kept.body.len()).sum::<usize>());
    all.retain(|kept| {
        let stays = bytes <= MOST_BYTES || now < kept.awaited_until;
        bytes -= if stays { 0 } else { kept.body.len() };
        stays
    });
}

#[cfg(test)]
mod tests {
    use embermesh_core::ActivationId;

    use super::*;

    #[test]
    fn a_reply_for_an_older_node_gets_its_result_back_or_is_no_reply() {
        let (results, attempt) = (LargeResults::default(), Attempt { activation: ActivationId(1), attempt: 0 });
        let reply = |body: &'static str, large_body_bytes| {
            let result = v1::RunResult { body: body.into(), large_body_bytes, ..Default::default() };
            v1::RunReply { end: Some(v1::run_reply::End::Result(result)) }
        };
        let mut left_out = reply("", 2);
        assert!(results.put_back(attempt, &mut left_out).is_err());
        results.keep(attempt, "{}".into());
        assert!(results.put_back(attempt, &mut left_out).is_ok());
        assert_eq!(left_out, reply("{}", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_bound_a_result_goes_once_it_is_fetched_or_no_longer_awaited() {
        let (results, half) = (LargeResults::default(), Bytes::from(vec![0; MOST_BYTES / 2]));
        let of = |number| Attempt { activation: ActivationId(number), attempt: 0 };
        let is_kept = |number| results.fetch(of(number)).is_ok();
        (0..4).for_each(|number| results.keep(of(number), half.clone()));
        assert_eq!([is_kept(0), is_kept(0)], [true, false]);
        tokio::time::sleep(AWAITED).await;
        results.keep(of(4), half);
        assert_eq!([1, 2, 3, 3, 4, 4].map(is_kept), [false, false, true, true, true, true]);
    }
}
