//! The end that sends runs.

use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::link::{Link, Shared};
use super::{Answer, GOODBYE, MAX_RUN_BYTES, MAX_RUNS, PING};
use crate::client::{Connection, Error};
use crate::wire::malformed;

const PING_EVERY: Duration = Duration::from_secs(1);
/// The connection to a peer is closed when no byte has arrived since this many pings. The node's gRPC connection gives up
/// sooner, so that the retry of a lost run gets a new one.
const MOST_SILENT_PINGS: u32 = 3;
/// It is also closed when it has had no run since this many.
const MOST_IDLE_PINGS: u32 = 30;

/// Sends runs from any task. Dropping it closes the connection.
#[derive(Debug)]
pub struct Caller {
    shared: Arc<Shared<Runs>>,
    driver: AbortHandle,
}

/// A run that is on its way.
#[derive(Debug)]
pub struct Sent(oneshot::Receiver<Result<Answer, Error>>);

/// The unanswered runs, by id. A run whose caller has left keeps its id until its answer arrives.
#[derive(Debug, Default)]
struct Runs {
    by_id: Vec<Option<Run>>,
    free_ids: Vec<u32>,
    /// A run was answered since the last ping.
    had_answer: bool,
    is_to_peer: bool,
    had_goodbye: bool,
    /// The intervals between pings, in a row, in which no byte arrived.
    silent_pings: u32,
}

#[derive(Debug)]
struct Run {
    /// Where its frame begins in the stream.
    offset: u64,
    outcome: oneshot::Sender<Result<Answer, Error>>,
}

impl Caller {
    /// Takes over a connection whose last response has accepted frames. An answer may have `limit` bytes, which
    /// must be less than 48 MiB.
    pub fn new(connection: Connection, limit: usize) -> Self {
        let shared = Arc::new(Shared::new(connection.into_wire(), Runs::default()));
        Self { driver: tokio::spawn(drive(shared.clone(), limit, pending())).abort_handle(), shared }
    }

    /// Like [`Caller::new`], for a server on another host. The connection closes if the server falls silent or says
    /// goodbye, and when it has been idle for half a minute.
    pub fn to_peer(connection: Connection, limit: usize) -> Self {
        let shared = Arc::new(Shared::new(connection.into_wire(), Runs { is_to_peer: true, ..Runs::default() }));
        Self { driver: tokio::spawn(drive(shared.clone(), limit, ping(shared.clone()))).abort_handle(), shared }
    }

    /// Sends a run and waits for its answer. The caller bounds the wait.
    pub async fn run(&self, body: &Bytes) -> Result<Answer, Error> {
        self.send(body.clone())?.answer().await
    }

    /// Fails with [`Error::NotSent`] if the run is too large for a frame, or the connection is full, silent, closing or broken.
    pub fn send(&self, body: Bytes) -> Result<Sent, Error> {
        let (link, runs) = &mut *self.shared.lock();
        let others = runs.unanswered();
        if link.is_broken() || runs.had_goodbye || runs.silent_pings > 0 {
            return Err(Error::NotSent(io::ErrorKind::BrokenPipe.into()));
        }
        if body.len() > MAX_RUN_BYTES || others == MAX_RUNS || !link.has_room() {
            return Err(Error::NotSent(io::ErrorKind::QuotaExceeded.into()));
        }
        let (outcome, receiver) = oneshot::channel();
        let id = runs.insert(Run { offset: link.queued_bytes(), outcome });
        link.send(id, Answer { body, ..Answer::default() }, others == 0);
        Ok(Sent(receiver))
    }

    /// Whether the connection is closed, or can't be written.
    pub fn is_broken(&self) -> bool {
        self.shared.lock().0.is_broken()
    }
}

impl Sent {
    /// The caller bounds the wait.
    pub async fn answer(self) -> Result<Answer, Error> {
        self.0.await.unwrap_or_else(|_| Err(Error::Lost(io::ErrorKind::ConnectionAborted.into())))
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

async fn drive(shared: Arc<Shared<Runs>>, limit: usize, given_up: impl Future<Output = io::Error>) {
    let error = tokio::select! {
        biased;
        error = shared.drive(|context, link, runs| runs.poll_answers(context, link, limit)) => error,
        error = given_up => error,
    };
    let (link, runs) = &mut *shared.lock();
    link.close();
    runs.fail(link.written_bytes(), Error::NotSent, &error);
    runs.fail(0, Error::Lost, &error);
}

/// Pings until the connection is silent or idle. It counts pings and not time, since this process may have been paused.
async fn ping(shared: Arc<Shared<Runs>>) -> io::Error {
    let (mut heard_bytes, mut idle_pings) = (None, 0);
    loop {
        sleep(PING_EVERY).await;
        let (link, runs) = &mut *shared.lock();
        let is_silent = heard_bytes.replace(link.received_bytes()) == Some(link.received_bytes());
        runs.silent_pings = if is_silent { runs.silent_pings + 1 } else { 0 };
        idle_pings = if mem::take(&mut runs.had_answer) || runs.unanswered() > 0 { 0 } else { idle_pings + 1 };
        if runs.silent_pings == MOST_SILENT_PINGS || idle_pings == MOST_IDLE_PINGS {
            // Closed under this lock, so that no run slips in.
            link.close();
            return io::ErrorKind::TimedOut.into();
        }
        link.send(PING, Answer::default(), true);
    }
}

impl Runs {
    /// Hands each answer to its run, until the connection ends.
    fn poll_answers(&mut self, context: &mut Context<'_>, link: &mut Link, limit: usize) -> Poll<io::Error> {
        if link.is_broken() {
            // The answers to the other runs may have been written before the server closed the connection.
            self.fail(link.written_bytes(), Error::NotSent, &io::ErrorKind::BrokenPipe.into());
        }
        while !(self.had_goodbye && self.unanswered() == 0) {
            let frame = match ready!(link.poll_frame(context, limit)) {
                Ok(frame) if self.is_to_peer && frame.id >= GOODBYE => {
                    self.had_goodbye |= frame.id == GOODBYE;
                    continue;
                }
                Ok(frame) => frame,
                Err(error) => return Poll::Ready(error),
            };
            let Some(run) = self.by_id.get_mut(frame.id as usize).and_then(Option::take) else {
                return Poll::Ready(malformed(format_args!("an answer has the id {}, which no run has", frame.id)));
            };
            self.free_ids.push(frame.id);
            self.had_answer = true;
            run.outcome.send(if frame.is_too_large { Err(Error::TooLarge) } else { Ok(frame.content) }).ok();
        }
        Poll::Ready(io::ErrorKind::ConnectionAborted.into())
    }

    fn unanswered(&self) -> usize {
        self.by_id.len() - self.free_ids.len()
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
