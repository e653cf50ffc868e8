//! Running and finished runs for peers, which duplicate requests can join.
//!
//! Duplicates are rare, so they do the searching. A run that nobody joins only appends its reply to a ring.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use embermesh_core::RunId;
use embermesh_proto::v1::RunReply;
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use crate::context::transaction::Digits;

/// Limits on the outcomes cached for late duplicate requests, by count and by size.
const MOST_OUTCOMES: usize = 4096;
const MOST_OUTCOME_BYTES: usize = 16 << 20;
/// A duplicate request may arrive in the short gap between a run's acceptance and its start, so joining retries.
const JOIN_TRIES: u32 = 50;
const JOIN_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct RunsForPeers(Mutex<Runs>);

#[derive(Debug, Default)]
struct Runs {
    running: HashMap<RunId, Open, FixedState>,
    /// Oldest first, with the size of each result.
    ended: VecDeque<(RunId, RunReply, usize)>,
    ended_bytes: usize,
}

#[derive(Debug)]
struct Open {
    /// The first duplicate of the run creates it.
    channel: Option<watch::Sender<Option<RunReply>>>,
    tick: Option<Digits>,
}

/// Held by the one task that executes a run. Dropping it tells the duplicates that no reply will come.
#[derive(Debug)]
pub(super) struct Running<'r> {
    runs: &'r RunsForPeers,
    run: RunId,
}

impl RunsForPeers {
    pub(super) fn begin(&self, run: RunId, tick: Option<Digits>) -> Running<'_> {
        self.0.lock().running.insert(run, Open { channel: None, tick });
        Running { runs: self, run }
    }

    pub(super) fn has_run_of(&self, tick: &str) -> bool {
        self.0.lock().running.values().any(|open| open.tick.is_some_and(|digits| digits == tick.as_bytes()))
    }

    /// The reply to a run that another copy of the request has started, or is about to start.
    pub(super) async fn join(&self, run: RunId) -> Result<RunReply, Status> {
        for _ in 0..JOIN_TRIES {
            if let Some(mut channel) = self.subscribe(run) {
                let reply = channel.wait_for(Option::is_some).await.ok().and_then(|reply| reply.clone());
                return reply.ok_or_else(|| Status::aborted("the run was given up"));
            }
            tokio::time::sleep(JOIN_PAUSE).await;
        }
        Err(Status::data_loss("the outcome of this run is no longer kept"))
    }

    fn subscribe(&self, run: RunId) -> Option<watch::Receiver<Option<RunReply>>> {
        let mut runs = self.0.lock();
        if let Some(Open { channel, .. }) = runs.running.get_mut(&run) {
            return Some(channel.get_or_insert_default().subscribe());
        }
        let (_, reply, _) = runs.ended.iter().rfind(|(ended, ..)| *ended == run)?;
        Some(watch::channel(Some(reply.clone())).1)
    }
}

impl Running<'_> {
    /// Gives the reply, whose result has `bytes`, to present and future duplicates.
    pub(super) fn end(self, reply: &RunReply, bytes: usize) {
        let mut runs = self.runs.0.lock();
        if let Some(Open { channel: Some(channel), .. }) = runs.running.remove(&self.run) {
            channel.send_replace(Some(reply.clone()));
        }
        runs.ended.push_back((self.run, reply.clone(), bytes));
        runs.ended_bytes += bytes;
        while (runs.ended.len() > MOST_OUTCOMES || runs.ended_bytes > MOST_OUTCOME_BYTES)
            && let Some((.., bytes)) = runs.ended.pop_front()
        {
            runs.ended_bytes -= bytes;
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.runs.0.lock().running.remove(&self.run);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use embermesh_core::output::RunRefusal;
    use futures::poll;
    use tonic::Code;

    use super::*;

    fn reply() -> RunReply {
        crate::peers::convert::refusal_message(RunRefusal::NotStarted)
    }

    async fn joined(runs: &RunsForPeers, run: u64) -> Result<RunReply, Code> {
        runs.join(RunId(run)).await.map_err(|status| status.code())
    }

    #[tokio::test(start_paused = true)]
    async fn duplicates_before_during_and_after_a_run_get_its_reply() {
        let runs = RunsForPeers::default();
        let (mut before, mut during) = (pin!(joined(&runs, 1)), pin!(joined(&runs, 1)));
        assert!(poll!(&mut before).is_pending());
        let running = runs.begin(RunId(1), None);
        assert!(poll!(&mut during).is_pending());
        running.end(&reply(), 0);
        assert_eq!([before.await, during.await, joined(&runs, 1).await], [Ok(reply()), Ok(reply()), Ok(reply())]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_is_given_up_fails_its_duplicates_and_leaves_nothing_behind() {
        let runs = RunsForPeers::default();
        let (running, mut duplicate) = (runs.begin(RunId(1), None), pin!(joined(&runs, 1)));
        assert!(poll!(&mut duplicate).is_pending());
        drop(running);
        assert_eq!(duplicate.await, Err(Code::Aborted));
        assert!(runs.0.lock().running.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_outcome_is_forgotten_beyond_either_limit() {
        for (kept, bytes) in [(MOST_OUTCOMES as u64, 0), (2, MOST_OUTCOME_BYTES / 2)] {
            let runs = RunsForPeers::default();
            (0..=kept).for_each(|run| runs.begin(RunId(run), None).end(&reply(), bytes));
            assert_eq!([joined(&runs, 0).await, joined(&runs, 1).await], [Err(Code::DataLoss), Ok(reply())]);
        }
    }
}
