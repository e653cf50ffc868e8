//! The journal of pending activations: those that this node accepted with a 202 and that have not ended.
//!
//! A caller submits a step and waits until it is durable. One thread does group commits: steps that arrive during a
//! commit share the next fsync, and a single step is written without delay. `Ended` steps may let promises go first for
//! a moment. While the disk fails or stalls, `Accepted` and `Started` steps are refused at once and the other steps stay
//! queued. The thread retries with backoff until a commit succeeds. The journal is not on the path of blocking
//! invocations.

use std::collections::{HashSet, VecDeque};
use std::future::Future;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::ActivationId;
use embermesh_host::blocking::Blocking;
use embermesh_host::detached::Detached;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::replica_rows::Writes;
use crate::{ActivationRecord, Store, StoreError, join};

/// The default of [`JournalOptions::patience`].
pub const PATIENCE: Duration = Duration::from_secs(5);

/// All that is needed to run an activation again after a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptedCall {
    pub id: ActivationId,
    pub namespace: String,
    pub name: String,
    /// The user-visible version of the action at the time of acceptance.
    pub version: String,
    pub subject: String,
    pub transaction_id: String,
    pub accepted_ms: u64,
    pub params: Bytes,
}

/// Where an activation was dispatched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    pub owner: String,
    pub epoch: u64,
    pub attempt: u32,
    /// `None` for a local container.
    pub request: Option<Request>,
}

impl Started {
    /// Marks an activation that is not dispatched at present. Keeps only the number of its next attempt.
    pub fn nowhere(attempt: u32) -> Option<Self> {
        (attempt > 0).then(|| Self { owner: String::new(), epoch: 0, attempt, request: None })
    }

    pub fn is_nowhere(&self) -> bool {
        self.owner.is_empty()
    }
}

/// The wire-encoded message that dispatched an activation to a peer, without the body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Run(Bytes),
    Reserve(Bytes),
}

/// A pending activation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub accepted: Arc<AcceptedCall>,
    pub started: Option<Started>,
}

/// One change of the journal.
#[derive(Debug, Clone)]
pub enum Step {
    /// The activation is pending. It already has a target if a blocking invocation became asynchronous, or if a slot
    /// was free.
    Accepted(Arc<AcceptedCall>, Option<Started>),
    Started(ActivationId, Started),
    /// The activation did not run at its last target. Carries the number of the next attempt.
    CameBack(ActivationId, u32),
    /// The activation ended. Its record replaces the journal entry.
    Ended(ActivationId, Arc<ActivationRecord>),
    /// The acceptance is rolled back.
    Forgotten(ActivationId),
    /// Replicated entries, votes and copies of records.
    Copies(Arc<Writes>),
}

/// Why a step is not on disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JournalError {
    #[error("{0}")]
    Failed(String),
    #[error("the disk has not answered for {} s", patience.as_secs())]
    Late { patience: Duration },
    #[error("{waiting} steps wait for the disk already")]
    Busy { waiting: usize },
    #[error("this node is going down")]
    Closed,
    #[error("journal.copies is 2, and no peer can keep the second copy")]
    NoBackup,
    #[error("the second copy was not confirmed")]
    Unconfirmed,
}

/// Limits and timeouts of a `Journal`.
#[derive(Debug, Clone, Copy)]
pub struct JournalOptions {
    /// The most steps in one transaction.
    pub group_steps: usize,
    /// The most bytes in one transaction. A larger step is written alone.
    pub group_bytes: usize,
    /// For this long after a transaction with `Ended` steps, further ones let waiting promises go first.
    pub ends_interval: Duration,
    /// The queue length at which new activations are refused.
    pub most_waiting: usize,
    /// Timeout for writing an `Accepted` or `Started` step. The activation may hold a slot while it waits.
    pub patience: Duration,
    /// The first delay of the retry backoff, which doubles up to `longest_pause`.
    pub first_pause: Duration,
    pub longest_pause: Duration,
    pub blocking: Blocking,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            group_steps: 1_024,
            group_bytes: 8 << 20,
            ends_interval: Duration::from_millis(10),
            most_waiting: 8_192,
            patience: PATIENCE,
            first_pause: Duration::from_millis(200),
            longest_pause: Duration::from_secs(5),
            blocking: Blocking::Threads,
        }
    }
}

/// Handle to the journal. Dropping it stops the writing thread.
#[derive(Debug)]
pub struct Journal {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    store: Arc<dyn Store>,
    options: JournalOptions,
    state: Mutex<State>,
    /// Wakes the writing loop for new steps or for shutdown.
    work: Notify,
    ended: watch::Sender<bool>,
    /// The failure that currently prevents accepting activations.
    trouble: watch::Sender<Option<String>>,
    /// Whether no activation is pending.
    is_empty: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Ask>,
    pending: HashSet<ActivationId>,
    trouble: bool,
    /// A commit is in progress.
    committing: bool,
    /// `trouble` is set only because the current commit is slow.
    late: bool,
    no_more: bool,
    closing: bool,
    ended: bool,
    /// The writing loop ended with unwritten steps.
    lost: bool,
    /// When a group last had an `Ended` step.
    ends_taken: Option<Instant>,
    groups: u64,
    steps: u64,
}

#[derive(Debug)]
struct Ask {
    step: Step,
    done: oneshot::Sender<Result<(), JournalError>>,
}

impl Step {
    /// Whether the step is refused while the disk fails. Other steps stay queued.
    fn is_promise(&self) -> bool {
        matches!(self, Step::Accepted(..) | Step::Started(..))
    }
}

impl Ask {
    fn is_end(&self) -> bool {
        matches!(self.step, Step::Ended(..))
    }

    fn bytes(&self) -> usize {
        match &self.step {
            Step::Accepted(accepted, _) => accepted.params.len(),
            Step::Ended(_, record) => record.approximate_bytes(),
            Step::Copies(writes) => writes.bytes(),
            Step::Started(..) | Step::CameBack(..) | Step::Forgotten(_) => 0,
        }
    }
}

impl Journal {
    /// Loads the pending activations and starts the writing thread.
    pub fn start(store: Arc<dyn Store>, options: JournalOptions) -> Result<(Self, Vec<Entry>), StoreError> {
        let entries = store.load_journal()?;
        let pending: HashSet<_> = entries.iter().map(|entry| entry.accepted.id).collect();
        let shared = Arc::new(Shared {
            store,
            options,
            is_empty: watch::channel(pending.is_empty()).0,
            state: Mutex::new(State { pending, ..State::default() }),
            work: Notify::new(),
            ended: watch::channel(false).0,
            trouble: watch::channel(None).0,
        });
        let writing = Writing { shared: Arc::clone(&shared), doubtful: Vec::new() };
        let started = options.blocking.start("journal", writing.run());
        let handle = started.map_err(|error: io::Error| StoreError::Failed {
            what: "start the journal's thread",
            reason: error.to_string(),
        })?;
        Ok((Self { shared, thread: Mutex::new(handle) }, entries))
    }

    /// Adds a pending activation. It is durable when the future returns `Ok`.
    pub fn accept(
        &self,
        accepted: Arc<AcceptedCall>,
        started: Option<Started>,
    ) -> impl Future<Output = Result<(), JournalError>> + Send + use<> {
        self.step(Step::Accepted(accepted, started))
    }

    /// Records an activation's target. Call this before the dispatch.
    pub fn started(
        &self,
        id: ActivationId,
        started: Started,
    ) -> impl Future<Output = Result<(), JournalError>> + Send + use<> {
        self.step(Step::Started(id, started))
    }

    /// Discards the note of the activation's last dispatch.
    pub fn came_back(
        &self,
        id: ActivationId,
        attempt: u32,
    ) -> impl Future<Output = Result<(), JournalError>> + Send + use<> {
        self.step(Step::CameBack(id, attempt))
    }

    /// Replaces the activation's entry with its record. If the disk fails, waits until it recovers or the node shuts
    /// down.
    pub fn end(
        &self,
        id: ActivationId,
        record: Arc<ActivationRecord>,
    ) -> impl Future<Output = Result<(), JournalError>> + Send + use<> {
        self.step(Step::Ended(id, record))
    }

    /// Queues the writes at once. Like [`Journal::end`], waits for a failing disk to recover. A stalled disk is
    /// reported through `trouble`, which stops new work and so bounds the queue.
    pub fn write(&self, writes: Writes) -> Detached<Result<(), JournalError>> {
        let (on_disk, shared) = (self.step(Step::Copies(Arc::new(writes))), Arc::clone(&self.shared));
        Detached::new(async move {
            tokio::pin!(on_disk);
            if let Ok(written) = timeout(shared.options.patience, &mut on_disk).await {
                return written;
            }
            shared.late();
            on_disk.await
        })
    }

    /// Counts a new replicated entry as pending. Fails if the queue is full or after `promise_no_more`.
    pub fn admit(&self, id: ActivationId) -> Result<(), JournalError> {
        self.shared.admit(&mut self.shared.state.lock(), id)
    }

    /// Adds a replicated entry to the pending set, or removes it.
    pub fn set_pending(&self, id: ActivationId, is_pending: bool) {
        let mut state = self.shared.state.lock();
        let has_changed = if is_pending { state.pending.insert(id) } else { state.pending.remove(&id) };
        if has_changed {
            self.shared.pending_changed(&state);
        }
    }

    /// Stops accepting activations. Pending ones continue.
    pub fn promise_no_more(&self) {
        self.shared.state.lock().no_more = true;
    }

    /// Undoes [`Journal::promise_no_more`].
    pub fn promise_again(&self) {
        self.shared.state.lock().no_more = false;
    }

    pub fn promises_no_more(&self) -> bool {
        self.shared.state.lock().no_more
    }

    /// The number of pending activations.
    pub fn pending(&self) -> usize {
        self.shared.state.lock().pending.len()
    }

    /// Waits until no activation is pending.
    pub async fn emptied(&self) {
        self.shared.is_empty.subscribe().wait_for(|is_empty| *is_empty).await.ok();
    }

    /// The failure that currently prevents accepting activations, if any.
    pub fn trouble(&self) -> Option<String> {
        self.shared.trouble.borrow().clone()
    }

    /// Waits until the journal is writable.
    pub async fn works(&self) {
        let mut trouble = self.shared.trouble.subscribe();
        trouble.wait_for(Option::is_none).await.ok();
    }

    /// Transactions so far, and the steps in them.
    pub fn written(&self) -> (u64, u64) {
        let state = self.shared.state.lock();
        (state.groups, state.steps)
    }

    /// Writes the queued steps and stops the thread. Returns false on timeout or if some steps could not be written.
    pub async fn close(&self, deadline: Duration) -> bool {
        self.shared.state.lock().closing = true;
        self.shared.work.notify_one();
        let mut ended = self.shared.ended.subscribe();
        if timeout(deadline, ended.wait_for(|ended| *ended)).await.is_err() {
            return false;
        }
        join(&self.thread);
        !self.shared.state.lock().lost
    }

    fn step(&self, step: Step) -> impl Future<Output = Result<(), JournalError>> + Send + use<> {
        let is_promise = step.is_promise();
        let handed = self.hand_over(step.clone());
        let shared = Arc::clone(&self.shared);
        async move {
            // The thread that has allocated the step's parts frees them faster than the writing thread would.
            let _step = step;
            let on_disk = handed?;
            if !is_promise {
                return on_disk.await.unwrap_or(Err(JournalError::Closed));
            }
            let mut on_disk = on_disk;
            if let Ok(told) = timeout(shared.options.patience, &mut on_disk).await {
                return told.unwrap_or(Err(JournalError::Closed));
            }
            // Once the channel is closed, the thread rolls back an acceptance that it can't confirm. A result that it
            // sent earlier is valid.
            on_disk.close();
            on_disk.try_recv().unwrap_or_else(|_| Err(shared.late()))
        }
    }

    fn hand_over(&self, step: Step) -> Result<oneshot::Receiver<Result<(), JournalError>>, JournalError> {
        let (done, on_disk) = oneshot::channel();
        let ask = Ask { step, done };
        let mut state = self.shared.state.lock();
        if state.trouble && (ask.step.is_promise() || state.ended) {
            let reason = self.shared.trouble.borrow().clone();
            return Err(JournalError::Failed(reason.unwrap_or_default()));
        }
        if state.closing {
            return Err(JournalError::Closed);
        }
        if let Step::Accepted(accepted, _) = &ask.step {
            self.shared.admit(&mut state, accepted.id)?;
        }
        state.queue.push_back(ask);
        drop(state);
        self.shared.work.notify_one();
        Ok(on_disk)
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.shared.state.lock().closing = true;
        self.shared.work.notify_one();
    }
}

impl Shared {
    fn admit(&self, state: &mut State, id: ActivationId) -> Result<(), JournalError> {
        // What follows a failed activation is marked as pending beforehand, since a drain owes it too.
        if state.no_more && !state.pending.contains(&id) {
            return Err(JournalError::Closed);
        }
        let waiting = state.queue.len();
        if waiting >= self.options.most_waiting {
            return Err(JournalError::Busy { waiting });
        }
        state.pending.insert(id);
        self.pending_changed(state);
        Ok(())
    }

    fn pending_changed(&self, state: &State) {
        let is_empty = state.pending.is_empty();
        self.is_empty.send_if_modified(|was_empty| std::mem::replace(was_empty, is_empty) != is_empty);
    }

    /// Handles a step's timeout: new activations fail fast until the current commit returns.
    fn late(&self) -> JournalError {
        let late = JournalError::Late { patience: self.options.patience };
        let mut state = self.state.lock();
        if state.committing && !state.trouble {
            (state.trouble, state.late) = (true, true);
            self.trouble.send_replace(Some(late.to_string()));
            tracing::error!(error = %late, "new asynchronous invocations are refused");
        }
        late
    }

    /// Notes that the commit has returned, which ends a stall.
    fn answered(&self, state: &mut State) {
        state.committing = false;
        if std::mem::take(&mut state.late) {
            state.trouble = false;
            self.trouble.send_replace(None);
        }
    }
}

/// The writing loop.
struct Writing {
    shared: Arc<Shared>,
    /// Rollbacks of acceptances whose transaction failed. That transaction may still have reached the disk.
    doubtful: Vec<Step>,
}

impl Writing {
    async fn run(mut self) {
        let _ended = Ended(Arc::downgrade(&self.shared));
        let mut pause = self.shared.options.first_pause;
        loop {
            let (group, closing) = self.next_group().await;
            if group.is_empty() && closing {
                return;
            }
            match self.shared.store.commit_journal(&steps(&group)) {
                Ok(()) => self.settle(group),
                Err(error) => {
                    self.refuse(group, &error);
                    if !self.try_until_it_works(&mut pause).await {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for steps and returns the next group, and whether the journal is closing.
    async fn next_group(&self) -> (Vec<Ask>, bool) {
        loop {
            if let Some(group) = self.take_group() {
                return group;
            }
            // `Notify` stores an earlier notification, so no wake-up is lost.
            self.shared.work.notified().await;
        }
    }

    fn take_group(&self) -> Option<(Vec<Ask>, bool)> {
        let mut state = self.shared.state.lock();
        if state.queue.is_empty() && !state.closing {
            return None;
        }
        // Records change more tables than promises do, and no caller waits for them. So while promises keep coming,
        // only some transactions take the ends. An end is an activation's last step, so others may overtake it.
        let mut later = VecDeque::new();
        if state.ends_taken.is_some_and(|at| at.elapsed() < self.shared.options.ends_interval)
            && state.queue.iter().any(|ask| ask.step.is_promise())
        {
            (later, state.queue) = state.queue.drain(..).partition(Ask::is_end);
        }
        let group = self.drain_group(&mut state);
        later.into_iter().rev().for_each(|end| state.queue.push_front(end));
        if group.iter().any(Ask::is_end) {
            state.ends_taken = Some(Instant::now());
        }
        state.committing = true;
        Some((group, state.closing))
    }

    /// Takes as many queued steps as one transaction may have.
    fn drain_group(&self, state: &mut State) -> Vec<Ask> {
        let mut bytes = 0;
        let fits = |ask: &&Ask| {
            bytes += ask.bytes();
            bytes <= self.shared.options.group_bytes
        };
        let most = state.queue.len().min(self.shared.options.group_steps);
        let count = state.queue.iter().take(most).take_while(fits).count().max(most.min(1));
        state.queue.drain(..count).collect()
    }

    fn settle(&self, group: Vec<Ask>) {
        let mut state = self.shared.state.lock();
        self.shared.answered(&mut state);
        state.groups += 1;
        state.steps += group.len() as u64;
        for ask in &group {
            if let Step::Ended(id, _) | Step::Forgotten(id) = &ask.step {
                state.pending.remove(id);
            }
        }
        self.shared.pending_changed(&state);
        drop(state);
        for Ask { step, done } in group {
            let promised = if let Step::Accepted(accepted, _) = &step { Some(accepted.id) } else { None };
            drop(step);
            if done.send(Ok(())).is_err()
                && let Some(id) = promised
            {
                self.take_back(id);
            }
        }
    }

    /// Rolls back an acceptance whose caller has stopped waiting.
    fn take_back(&self, id: ActivationId) {
        let ask = Ask { step: Step::Forgotten(id), done: oneshot::channel().0 };
        self.shared.state.lock().queue.push_back(ask);
    }

    /// Fails the `Accepted` and `Started` steps of the group and of the queue. Requeues all other steps.
    fn refuse(&mut self, group: Vec<Ask>, error: &StoreError) {
        let reason = error.to_string();
        tracing::error!(%error, "the journal can't be written: new asynchronous invocations are refused");
        let mut refused = Vec::new();
        let mut state = self.shared.state.lock();
        self.shared.answered(&mut state);
        state.trouble = true;
        self.shared.trouble.send_replace(Some(reason.clone()));
        let written = group.len();
        let waiting: Vec<Ask> = state.queue.drain(..).collect();
        for (place, ask) in group.into_iter().chain(waiting).enumerate() {
            if let Step::Accepted(accepted, _) = &ask.step {
                state.pending.remove(&accepted.id);
                if place < written {
                    self.doubtful.push(Step::Forgotten(accepted.id));
                }
            }
            if ask.step.is_promise() { refused.push(ask) } else { state.queue.push_back(ask) }
        }
        self.shared.pending_changed(&state);
        drop(state);
        for ask in refused {
            ask.done.send(Err(JournalError::Failed(reason.clone()))).ok();
        }
    }

    /// Retries with backoff. Each attempt rolls back the acceptances in doubt and writes the next group. If the
    /// journal closes, makes one last attempt and returns false if that fails.
    async fn try_until_it_works(&mut self, pause: &mut Duration) -> bool {
        loop {
            let last = !self.sleep(*pause).await;
            *pause = (*pause * 2).min(self.shared.options.longest_pause);
            let ends = self.drain_group(&mut self.shared.state.lock());
            let mut all = self.doubtful.clone();
            all.extend(steps(&ends));
            let tried = self.shared.store.commit_journal(&all);
            match tried {
                Ok(()) => {
                    self.doubtful.clear();
                    *pause = self.shared.options.first_pause;
                    self.shared.state.lock().trouble = false;
                    self.settle(ends);
                    self.shared.trouble.send_replace(None);
                    tracing::info!("the journal can be written again");
                    return true;
                }
                Err(error) => {
                    tracing::warn!(%error, next_try_in = ?*pause, "the journal still can't be written");
                    self.shared.trouble.send_replace(Some(error.to_string()));
                    let mut state = self.shared.state.lock();
                    for ask in ends.into_iter().rev() {
                        state.queue.push_front(ask);
                    }
                    if last {
                        return false;
                    }
                }
            }
        }
    }

    /// False when the journal closes meanwhile.
    async fn sleep(&self, pause: Duration) -> bool {
        let until = Instant::now() + pause;
        loop {
            if self.shared.state.lock().closing {
                return false;
            }
            if timeout_at(until, self.shared.work.notified()).await.is_err() {
                return true;
            }
        }
    }
}

fn steps(asks: &[Ask]) -> Vec<Step> {
    asks.iter().map(|ask| ask.step.clone()).collect()
}

/// Notifies waiters when the writing loop ends, even by a panic.
struct Ended(Weak<Shared>);

impl Ended {
    fn report_panic(&self, shared: &Shared) {
        let reason = "the thread that writes the journal has ended by a fault: restart the agent, and report it";
        shared.trouble.send_replace(Some(reason.to_owned()));
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            let mut state = shared.state.lock();
            state.ended = true;
            state.closing = true;
            let left: Vec<Ask> = state.queue.drain(..).collect();
            state.lost |= !left.is_empty();
            if thread::panicking() {
                state.trouble = true;
                self.report_panic(&shared);
            }
            // An activation whose end was not written stays pending on disk.
            if !left.is_empty() {
                tracing::error!(steps = left.len(), "the journal ends with steps that could not be written");
            }
            drop(state);
            for ask in left {
                ask.done.send(Err(JournalError::Closed)).ok();
            }
            shared.ended.send_replace(true);
        }
    }
}

#[cfg(test)]
mod tests;
