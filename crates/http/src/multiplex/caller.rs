//! The agent's end.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{io, mem};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, yield_now};

use super::link::{Link, Shared};
use super::{Answer, MAX_RUN_BYTES, MAX_RUNS};
use crate::client::{Connection, Error};
use crate::wire::malformed;

/// Sends runs from any task. Dropping it closes the connection.
#[derive(Debug)]
pub struct Caller {
    shared: Arc<Shared<Runs>>,
    driver: AbortHandle,
}

/// The unanswered runs, by id. A run whose caller has left keeps its id until its answer arrives.
#[derive(Debug, Default)]
struct Runs {
    by_id: Vec<Option<Run>>,
    free_ids: Vec<u32>,
}

#[derive(Debug)]
struct Run {
    /// Where its frame begins in the stream.
    offset: u64,
    outcome: oneshot::Sender<Result<Answer, Error>>,
}

impl Caller {
    /// Takes over a connection whose last response has accepted frames. An answer may have `limit` bytes, which
    /// must be less than 8 MiB.
    pub fn new(connection: Connection, limit: usize) -> Self {
        let shared = Arc::new(Shared::new(connection.into_wire(), Runs::default()));
        Self { driver: tokio::spawn(drive(shared.clone(), limit)).abort_handle(), shared }
    }

    /// Sends a run and waits for its answer. The caller bounds the wait.
    ///
    /// [`Error::NotSent`] also means that the run is too large for a frame, or that the connection is full.
    pub async fn run(&self, body: &Bytes) -> Result<Answer, Error> {
        let outcome = self.send(body.clone()).map_err(|kind| Error::NotSent(kind.into()))?;
        outcome.await.unwrap_or_else(|_| Err(Error::Lost(io::ErrorKind::ConnectionAborted.into())))
    }

    /// Whether the connection takes no run ever again.
    pub fn is_broken(&self) -> bool {
        self.shared.lock().0.is_broken()
    }

    fn send(&self, body: Bytes) -> Result<oneshot::Receiver<Result<Answer, Error>>, io::ErrorKind> {
        let (link, runs) = &mut *self.shared.lock();
        let others = runs.by_id.len() - runs.free_ids.len();
        if link.is_broken() {
            return Err(io::ErrorKind::BrokenPipe);
        }
        if body.len() > MAX_RUN_BYTES || others == MAX_RUNS || !link.has_room() {
            return Err(io::ErrorKind::QuotaExceeded);
        }
        let (outcome, receiver) = oneshot::channel();
        let id = runs.insert(Run { offset: link.queued_bytes(), outcome });
        link.send(id, Answer { body, ..Answer::default() }, others == 0);
        Ok(receiver)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

async fn drive(shared: Arc<Shared<Runs>>, limit: usize) {
    let error = loop {
        let mut has_yielded = true;
        let turn = poll_fn(|context| {
            let (link, runs) = &mut *shared.lock();
            if !mem::take(&mut has_yielded) && link.is_gathering() {
                return Poll::Ready(None);
            }
            link.drive(context);
            runs.poll_answers(context, link, limit).map(Some)
        });
        match turn.await {
            Some(error) => break error,
            // A worker runs the task that was woken last before all others, whose runs would miss the write.
            None => yield_now().await,
        }
    };
    let (link, runs) = &mut *shared.lock();
    link.stop_writing();
    runs.fail(link.written_bytes(), Error::NotSent, &error);
    runs.fail(0, Error::Lost, &error);
}

impl Runs {
    /// Hands each answer to its run, until the connection ends.
    fn poll_answers(&mut self, context: &mut Context<'_>, link: &mut Link, limit: usize) -> Poll<io::Error> {
        if link.is_broken() {
            // The answers to the other runs may have been written before the container closed the connection.
            self.fail(link.written_bytes(), Error::NotSent, &io::ErrorKind::BrokenPipe.into());
        }
        loop {
            let frame = match ready!(link.poll_frame(context, limit)) {
                Ok(frame) => frame,
                Err(error) => return Poll::Ready(error),
            };
            let Some(run) = self.by_id.get_mut(frame.id as usize).and_then(Option::take) else {
                return Poll::Ready(malformed(format_args!("an answer has the id {}, which no run has", frame.id)));
            };
            self.free_ids.push(frame.id);
            run.outcome.send(if frame.is_too_large { Err(Error::TooLarge) } else { Ok(frame.content) }).ok();
        }
    }

    fn insert(&mut self, run: Run) -> u32 {
        let id = self.free_ids.pop().unwrap_or_else(|| {
            self.by_id.push(None);
            self.by_id.len() as u32 - 1
        });
        self.by_id[id as usize] = Some(run);
        id
    }

    /// Fails the runs whose frames begin at `offset` or later.
    #[cold]
    fn fail(&mut self, offset: u64, failure: fn(io::Error) -> Error, why: &io::Error) {
        for run in self.by_id.iter_mut().filter_map(|run| run.take_if(|run| run.offset >= offset)) {
            run.outcome.send(Err(failure(io::Error::new(why.kind(), why.to_string())))).ok();
        }
    }
}
