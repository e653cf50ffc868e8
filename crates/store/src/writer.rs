//! Writes activation records in the background.
//!
//! `record` puts a record into a bounded queue under one short lock and never waits. One thread writes the records in
//! batches, in order. Queued and recently written records are served from memory. When the store can't keep up or
//! fails, records are dropped and counted: an activation's response never depends on its record.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use embermesh_core::share::{Bound, Holdings};
use embermesh_host::blocking::{Blocking, LARGE_BYTES};
use embermesh_host::pace;
use embermesh_host::supervision::Vital;
use parking_lot::{Condvar, Mutex};

use crate::awaiting_logs::AwaitingLogs;
use crate::replica_rows::Choose;
use crate::{
    ActivationFilter, ActivationRecord, ActivationSummary, CopyStore, EncodedRecord, Retention, Store, StoreError, join,
};

/// Attempts to write a batch before it is dropped.
const MAX_TRIES: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The minimum time between two warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// How long an error of the store is reported. A pruning that keeps failing is repeated sooner.
const TROUBLE_LASTS: Duration = Duration::from_secs(120);
/// How long a list waits for queued records to be written.
const LIST_FLUSH: Duration = Duration::from_secs(1);

/// Limits and intervals of a `RecordWriter`.
#[derive(Debug, Clone, Copy)]
pub struct WriterOptions {
    /// Records in one transaction.
    pub batch_records: usize,
    /// A record waits this long for others to share its transaction.
    pub batch_delay: Duration,
    /// The queue's capacity in records.
    pub queue_records: usize,
    /// The queue's capacity in bytes.
    pub queue_bytes: usize,
    /// Records kept in memory after they were written.
    pub recent_records: usize,
    /// The size limit of the written records kept in memory.
    pub recent_bytes: usize,
    /// Written records are made durable at this interval.
    pub sync_interval: Duration,
    pub retention: Retention,
    pub prune_interval: Duration,
    pub blocking: Blocking,
}

impl WriterOptions {
    pub fn new(retention: Retention) -> Self {
        Self {
            batch_records: 2_048,
            batch_delay: Duration::from_millis(250),
            queue_records: 20_000,
            queue_bytes: 64 << 20,
            recent_records: 1_000,
            recent_bytes: 8 << 20,
            sync_interval: Duration::from_secs(1),
            retention,
            prune_interval: (retention.max_age / 8).clamp(Duration::from_secs(1), Duration::from_secs(60)),
            blocking: Blocking::Threads,
        }
    }

    /// Records of this size together are written without the batch delay.
    fn batch_bytes(&self) -> usize {
        self.queue_bytes / 16
    }
}

/// What the writer has done since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriterStats {
    pub written: u64,
    /// Lost because the queue was full or the store failed.
    pub dropped: u64,
    pub queued: usize,
    pub queued_bytes: usize,
}

/// Handle for writing and reading activation records. Dropping it stops the writing thread.
#[derive(Debug)]
pub struct RecordWriter {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
    awaiting_logs: Arc<AwaitingLogs>,
}

#[derive(Debug)]
struct Shared {
    store: Arc<dyn Store>,
    options: WriterOptions,
    state: Mutex<State>,
    /// Wakes the writing thread.
    work: Condvar,
    /// Wakes callers that wait for a flush.
    done: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Not yet written, oldest first.
    queue: VecDeque<EncodedRecord>,
    queue_bytes: usize,
    /// The queued records of each namespace, and their bytes.
    held_records: Holdings,
    held_bytes: Holdings,
    /// Written (or given up), oldest first.
    recent: VecDeque<EncodedRecord>,
    recent_bytes: usize,
    /// Counts of records that have entered and left the queue. A flush waits until `left` catches up with `entered`.
    entered: u64,
    left: u64,
    written: u64,
    dropped: u64,
    /// The value of `left` at the last successful sync.
    synced: u64,
    /// A caller waits for the queue to drain: skip the batch delay.
    hurry: bool,
    /// A caller waits for a sync.
    sync_wanted: bool,
    closing: bool,
    ended: bool,
    warned: Option<Instant>,
    /// The store's last error, and its time.
    failure: Option<(Instant, String)>,
}

impl RecordWriter {
    /// Starts the writing thread, unless the options ask for inline writes.
    pub fn start(store: Arc<dyn Store>, options: WriterOptions) -> io::Result<Self> {
        let shared =
            Arc::new(Shared { store, options, state: Mutex::default(), work: Condvar::new(), done: Condvar::new() });
        if options.blocking == Blocking::Inline {
            shared.state.lock().ended = true;
            return Ok(Self { shared, thread: Mutex::default(), awaiting_logs: Arc::default() });
        }
        let mut thread = Thread {
            shared: Arc::clone(&shared),
            unsynced: Vec::new(),
            unsynced_bytes: 0,
            synced_at: Instant::now(),
            pruned_at: None,
            counted_until: Instant::now(),
        };
        let handle = thread::Builder::new().name("record-writer".to_owned()).spawn(move || thread.run())?;
        Ok(Self { shared, thread: Mutex::new(Some(handle)), awaiting_logs: Arc::default() })
    }

    /// Records that will be submitted soon.
    pub fn awaiting_logs(&self) -> &Arc<AwaitingLogs> {
        &self.awaiting_logs
    }

    /// Queues the record. Never waits for the store.
    pub fn record(&self, record: &ActivationRecord) {
        let options = &self.shared.options;
        let record = record.encode();
        let bytes = record.size();
        let mut state = self.shared.state.lock();
        if options.blocking == Blocking::Inline {
            match self.shared.store.append_activations(std::slice::from_ref(&record)) {
                Ok(()) => state.written += 1,
                Err(_) => state.dropped += 1,
            }
            return state.remember(record, options);
        }
        if !state.has_room_for(&record, options) || state.closing {
            state.dropped += 1;
            state.remember(record, options);
            let dropped = state.dropped;
            if state.may_warn() {
                drop(state);
                tracing::warn!(dropped, "activation records are dropped: the store can't keep up");
            }
            return;
        }
        state.held_records.add(record.namespace(), 1);
        state.held_bytes.add(record.namespace(), bytes as u64);
        state.queue.push_back(record);
        state.queue_bytes += bytes;
        state.entered += 1;
        let wake = state.queue.len() == 1
            || state.queue.len() == options.batch_records
            || (options.batch_bytes()..options.batch_bytes() + bytes).contains(&state.queue_bytes);
        drop(state);
        if wake {
            self.shared.work.notify_one();
        }
    }

    /// The record of that activation, written or not. May read the disk: call it where blocking is allowed.
    pub fn get(&self, namespace: &str, id: &str) -> Result<Option<Arc<ActivationRecord>>, StoreError> {
        let recent = self.shared.state.lock().find(namespace, id).cloned();
        match recent {
            Some(record) => Ok(Some(Arc::new(record.decode()?))),
            None => Ok(self.shared.store.activation(namespace, id)?.map(Arc::new)),
        }
    }

    /// Lists summaries, including those of records just queued. Blocks.
    pub fn list_summaries(
        &self,
        namespace: &str,
        filter: &ActivationFilter,
    ) -> Result<Vec<ActivationSummary>, StoreError> {
        self.flush_queue();
        self.shared.store.list_summaries(namespace, filter)
    }

    /// Blocks.
    pub fn count(&self, namespace: &str, filter: &ActivationFilter) -> Result<u64, StoreError> {
        self.flush_queue();
        self.shared.store.count_activations(namespace, filter)
    }

    /// Counts only the chosen records. Blocks.
    pub fn count_chosen(
        &self,
        namespace: &str,
        filter: &ActivationFilter,
        choose: Choose<'_>,
    ) -> Result<u64, StoreError> {
        self.flush_queue();
        self.copies().count(namespace, filter, choose)
    }

    /// Why records could lately not be written, synced or removed.
    pub fn trouble(&self) -> Option<String> {
        self.shared
            .state
            .lock()
            .failure
            .as_ref()
            .filter(|(at, _)| at.elapsed() < TROUBLE_LASTS)
            .map(|(_, why)| why.clone())
    }

    pub fn store(&self) -> &dyn Store {
        &*self.shared.store
    }

    pub fn copies(&self) -> &dyn CopyStore {
        self.shared.store.copies()
    }

    /// Blocks until all earlier records are durable or dropped. Returns false on timeout.
    pub fn flush(&self, deadline: Duration) -> bool {
        self.wait_for(deadline, true, |state, target| state.synced >= target)
    }

    /// Flushes and stops the thread. Later records are dropped. Returns false on timeout or if the last sync failed.
    pub fn close(&self, deadline: Duration) -> bool {
        self.shared.state.lock().closing = true;
        if !self.wait_for(deadline, true, |state, _| state.ended) {
            return false;
        }
        join(&self.thread);
        let state = self.shared.state.lock();
        state.synced == state.entered
    }

    pub fn stats(&self) -> WriterStats {
        let state = self.shared.state.lock();
        WriterStats {
            written: state.written,
            dropped: state.dropped,
            queued: state.queue.len(),
            queued_bytes: state.queue_bytes,
        }
    }

    /// Waits, for a short time at most, until all earlier records are readable.
    fn flush_queue(&self) {
        self.wait_for(LIST_FLUSH, false, |state, target| state.left >= target);
    }

    /// Waits until `reached(state, records entered by now)`. The thread skips the batch delay meanwhile.
    fn wait_for(&self, deadline: Duration, sync: bool, reached: impl Fn(&State, u64) -> bool) -> bool {
        let until = Instant::now() + deadline;
        let mut state = self.shared.state.lock();
        let target = state.entered;
        while !reached(&state, target) {
            let Some(left) = until.checked_duration_since(Instant::now()).filter(|_| !state.ended) else {
                return false;
            };
            state.hurry = true;
            state.sync_wanted |= sync;
            self.shared.work.notify_one();
            pace::suspended(|| self.shared.done.wait_for(&mut state, left));
        }
        true
    }
}

impl Drop for RecordWriter {
    fn drop(&mut self) {
        self.shared.state.lock().closing = true;
        self.shared.work.notify_one();
    }
}

impl State {
    /// Searches, because an index would cost every activation more than it saves the few that are looked up.
    fn find(&self, namespace: &str, id: &str) -> Option<&EncodedRecord> {
        self.recent
            .iter()
            .chain(&self.queue)
            .rfind(|record| record.id() == id.as_bytes() && record.namespace() == namespace.as_bytes())
    }

    fn has_room_for(&self, record: &EncodedRecord, options: &WriterOptions) -> bool {
        let most_bytes = options.queue_bytes as u64;
        // Large records leave room for their namespace's small ones too.
        let bytes = match record.size() >= LARGE_BYTES {
            true => Bound { open: most_bytes - most_bytes / 8, reserve: most_bytes / 10 },
            false => Bound::within(most_bytes),
        };
        let records = Bound::within(options.queue_records as u64);
        bytes.admits((self.queue_bytes + record.size()) as u64, || self.held_bytes.of(record.namespace()))
            && records.admits(self.queue.len() as u64 + 1, || self.held_records.of(record.namespace()))
    }

    /// Keeps a record that left the queue, and forgets the oldest ones beyond the bounds.
    fn remember(&mut self, record: EncodedRecord, options: &WriterOptions) {
        self.recent_bytes += record.size();
        self.recent.push_back(record);
        while self.recent.len() > options.recent_records || self.recent_bytes > options.recent_bytes {
            let Some(oldest) = self.recent.pop_front() else {
                break;
            };
            self.recent_bytes = self.recent_bytes.saturating_sub(oldest.size());
        }
    }

    /// Returns whether to log the error.
    fn note_failure(&mut self, error: &StoreError) -> bool {
        self.failure = Some((Instant::now(), error.to_string()));
        self.may_warn()
    }

    fn may_warn(&mut self) -> bool {
        let now = Instant::now();
        let may = self.warned.is_none_or(|last| now.duration_since(last) >= WARN_INTERVAL);
        if may {
            self.warned = Some(now);
        }
        may
    }
}

/// The writing thread.
struct Thread {
    shared: Arc<Shared>,
    /// Records written since the last sync. An I/O error may lose them.
    unsynced: Vec<EncodedRecord>,
    unsynced_bytes: usize,
    synced_at: Instant,
    pruned_at: Option<Instant>,
    /// Uptime until this instant has been reported to the store.
    counted_until: Instant,
}

impl Thread {
    fn run(&mut self) {
        let _vital = Vital;
        let _ended = Ended(Arc::downgrade(&self.shared));
        loop {
            let (batch, has_time) = self.next_batch();
            if !batch.is_empty() {
                let written = pace::run(has_time, || self.write(&batch));
                self.settle(&batch, written);
                if written {
                    self.unsynced_bytes += batch.iter().map(EncodedRecord::size).sum::<usize>();
                    self.unsynced.extend(batch);
                }
            }
            pace::run(has_time, || self.sync_when_due());
            let state = self.shared.state.lock();
            let ends = state.closing && state.queue.is_empty();
            drop(state);
            if ends {
                // Report the remaining uptime, so that short agent runs age the records too.
                return self.prune();
            }
            if self.pruned_at.is_none_or(|at| at.elapsed() >= self.shared.options.prune_interval) {
                self.prune();
            }
        }
    }

    /// Waits until a batch is full or the batch delay has passed. The records stay in the queue, where `get` finds
    /// them, until they are written. Also returns whether the writer keeps up easily.
    fn next_batch(&self) -> (Vec<EncodedRecord>, bool) {
        let options = &self.shared.options;
        let mut state = self.shared.state.lock();
        let mut since: Option<Instant> = None;
        loop {
            let pending = state.queue.len();
            let is_full = pending >= options.batch_records || state.queue_bytes >= options.batch_bytes();
            if is_full || state.hurry || state.sync_wanted || state.closing {
                break;
            }
            if pending > 0 && since.is_none() {
                since = Some(Instant::now());
            }
            let unsynced = state.synced < state.left;
            let left = match since {
                Some(since) => options.batch_delay.checked_sub(since.elapsed()),
                None if unsynced => options.sync_interval.checked_sub(self.synced_at.elapsed()),
                None => options.prune_interval.checked_sub(self.pruned_at.map_or(Duration::MAX, |at| at.elapsed())),
            };
            let Some(left) = left.filter(|left| !left.is_zero()) else {
                break;
            };
            self.shared.work.wait_for(&mut state, left);
        }
        let batch: Vec<_> = state.queue.iter().take(options.batch_records).cloned().collect();
        // Clear `hurry` with the batch that empties the queue.
        state.hurry &= batch.len() < state.queue.len();
        let has_time = state.queue.len() < 2 * options.batch_records && state.queue_bytes < options.batch_bytes();
        (batch, has_time)
    }

    fn write(&self, batch: &[EncodedRecord]) -> bool {
        for attempt in 1..=MAX_TRIES {
            match self.shared.store.append_activations(batch) {
                Ok(()) => return true,
                Err(error) => {
                    if self.shared.state.lock().note_failure(&error) {
                        tracing::warn!(%error, attempt, records = batch.len(), "activation records can't be written");
                    }
                }
            }
            if attempt < MAX_TRIES {
                thread::sleep(RETRY_PAUSE * attempt);
            }
        }
        false
    }

    /// Removes the batch from the queue.
    fn settle(&self, batch: &[EncodedRecord], written: bool) {
        let mut state = self.shared.state.lock();
        let count = batch.len() as u64;
        for _ in batch {
            if let Some(record) = state.queue.pop_front() {
                state.queue_bytes = state.queue_bytes.saturating_sub(record.size());
                state.held_records.remove(record.namespace(), 1);
                state.held_bytes.remove(record.namespace(), record.size() as u64);
                state.remember(record, &self.shared.options);
            }
        }
        state.left += count;
        if written {
            state.written += count;
        } else {
            state.dropped += count;
        }
        drop(state);
        self.shared.done.notify_all();
    }

    fn sync_when_due(&mut self) {
        let left = {
            let mut state = self.shared.state.lock();
            let asked = state.queue.is_empty() && (state.sync_wanted || state.closing);
            let options = &self.shared.options;
            let due = asked
                || self.synced_at.elapsed() >= options.sync_interval
                || self.unsynced_bytes >= options.queue_bytes;
            if asked {
                state.sync_wanted = false;
            }
            if !due || state.synced == state.left {
                return;
            }
            state.left
        };
        self.synced_at = Instant::now();
        match self.sync() {
            Ok(()) => {
                self.forget_unsynced();
                self.shared.state.lock().synced = left;
                // Under load the size limit would be far exceeded by the next regular pruning.
                self.pruned_at = None;
            }
            Err(error) => {
                let given_up = match self.unsynced_bytes >= self.shared.options.queue_bytes {
                    true => self.forget_unsynced(),
                    false => 0,
                };
                let mut state = self.shared.state.lock();
                state.written -= given_up;
                state.dropped += given_up;
                if state.note_failure(&error) {
                    tracing::warn!(%error, "activation records can't be made durable");
                }
            }
        }
        self.shared.done.notify_all();
    }

    fn sync(&self) -> Result<(), StoreError> {
        let store = &self.shared.store;
        let again = || {
            // The store deduplicates records by id.
            let mut groups = self.unsynced.chunks(self.shared.options.batch_records);
            groups.try_for_each(|group| store.append_activations(group))?;
            store.sync()
        };
        // Retry twice: a failure closes the store, and the next sync fails too, to report that it was reopened.
        store.sync().or_else(|_| again()).or_else(|_| again())
    }

    /// Clears the list of unsynced records and returns their number.
    fn forget_unsynced(&mut self) -> u64 {
        self.unsynced_bytes = 0;
        pace::each(self.unsynced.drain(..)).count() as u64
    }

    fn prune(&mut self) {
        let now = Instant::now();
        self.pruned_at = Some(now);
        // Uptime passed to a failed call is not reported again. Records may expire late, but never early.
        let passed = now - std::mem::replace(&mut self.counted_until, now);
        let passed_ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        match self.shared.store.prune(passed_ms, self.shared.options.retention) {
            Ok(pruned) if pruned.records > 0 || pruned.goes_on => {
                if pruned.goes_on {
                    // Continue pruning after the next batch.
                    self.pruned_at = None;
                }
                tracing::debug!(records = pruned.records, bytes = pruned.bytes, "old activation records removed");
            }
            Ok(_) => {}
            Err(error) => {
                if self.shared.state.lock().note_failure(&error) {
                    tracing::warn!(%error, "old activation records can't be removed");
                }
            }
        }
    }
}

/// Notifies waiters when the thread ends, even by a panic.
struct Ended(Weak<Shared>);

impl Drop for Ended {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            let mut state = shared.state.lock();
            state.ended = true;
            state.closing = true;
            drop(state);
            shared.done.notify_all();
        }
    }
}

#[cfg(test)]
mod tests;
