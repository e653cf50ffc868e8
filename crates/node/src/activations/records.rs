//! Activation records: this node's own, `queries` of those of the whole mesh, and their `handover` to peers.

mod handover;
mod local;
mod merging;
mod queries;
mod remote;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ActivationId;
use embermesh_host::blocking::{Blocking, LARGE_BYTES};
use embermesh_store::{
    ActivationFilter, ActivationRecord, ActivationSummary, Journal, RecordWriter, Retention, Store, StoreError,
    WriterOptions,
};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::queries::RecordTurns;
use crate::actions::catalog::Catalog;
use crate::config::NodeConfig;
use crate::context::Context;
use crate::leases::Leases;
use crate::peers::membership::Membership;

pub(crate) use queries::{Gathered, Listed, RecordsError, Scope, Sought};
pub(crate) use remote::Pieces;

/// How long a query waits for records that are about to be stored. Exceeds the timeouts for local and remote log lines.
const RECORD_PATIENCE: Duration = Duration::from_secs(5);
/// The writer's queue holds at least this many of the largest results.
const QUEUED_RESULTS: usize = 8;
/// Whole records that are read at once. Each may be large.
const READS: usize = 8;

/// The activation records that this node stores.
pub(crate) struct Records {
    writer: Arc<RecordWriter>,
    turns: RecordTurns,
    reads: Semaphore,
    journal: Arc<Journal>,
    /// Knows the versions of the actions of unfinished activations.
    catalog: Arc<Catalog>,
    leases: Arc<Leases>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

impl Records {
    pub(crate) fn start_writer(
        config: &NodeConfig,
        store: Arc<dyn Store>,
        blocking: Blocking,
    ) -> std::io::Result<RecordWriter> {
        let retention =
            Retention { max_age: config.store.retention_age, max_bytes: config.store.retention_bytes.bytes() };
        let usual = WriterOptions::new(retention);
        let queue_bytes = usual.queue_bytes.max(QUEUED_RESULTS * config.limits.json_bytes());
        RecordWriter::start(store, WriterOptions { blocking, queue_bytes, ..usual })
    }

    pub(crate) fn new(
        writer: RecordWriter,
        journal: Arc<Journal>,
        catalog: Arc<Catalog>,
        leases: Arc<Leases>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        let (turns, reads) = (RecordTurns::default(), Semaphore::new(READS));
        Self { writer: Arc::new(writer), turns, reads, journal, catalog, leases, membership, context }
    }

    pub(crate) fn writer(&self) -> &RecordWriter {
        &self.writer
    }

    /// Queues a record whose log lines may be many.
    pub(crate) async fn add(&self, record: Arc<ActivationRecord>) {
        if record.approximate_bytes() < LARGE_BYTES {
            return self.writer.record(&record);
        }
        let writer = self.writer.clone();
        self.context.lifecycle().blocking().run(move || writer.record(&record)).await.ok();
    }

    /// This node's record of an activation. Waits for a record that is about to be stored, since the client may already
    /// have the response.
    pub(crate) async fn get(&self, namespace: &str, id: &str) -> Result<Option<Arc<ActivationRecord>>, StoreError> {
        if let Ok(number) = u128::from_str_radix(id, 16) {
            self.writer.awaiting_logs().settled(ActivationId(number), RECORD_PATIENCE).await;
        }
        let (namespace, id) = (namespace.to_owned(), id.to_owned());
        let busy = |_| StoreError::Failed { what: "read", reason: "other reads take too long; try again".to_owned() };
        let _turn = timeout(6 * RECORD_PATIENCE, self.reads.acquire()).await.map_err(busy)?;
        self.reading(move |writer| writer.get(&namespace, &id)).await
    }

    pub(crate) async fn summaries(
        &self,
        namespace: &str,
        filter: ActivationFilter,
    ) -> Result<Vec<ActivationSummary>, StoreError> {
        self.writer.awaiting_logs().all_settled(RECORD_PATIENCE).await;
        let namespace = namespace.to_owned();
        self.reading(move |writer| writer.list_summaries(&namespace, &filter)).await
    }

    pub(crate) async fn count(&self, namespace: &str, filter: ActivationFilter) -> Result<u64, StoreError> {
        self.writer.awaiting_logs().all_settled(RECORD_PATIENCE).await;
        let namespace = namespace.to_owned();
        self.reading(move |writer| writer.count(&namespace, &filter)).await
    }

    async fn reading<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RecordWriter) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let failed = |e: tokio::task::JoinError| StoreError::Failed { what: "read", reason: e.to_string() };
        let writer = self.writer.clone();
        self.context.lifecycle().blocking().run(move || read(&writer)).await.map_err(failed)?
    }

    /// Waits until the records of all activations that have ended are on disk.
    async fn flush(&self) {
        self.writer.awaiting_logs().all_settled(RECORD_PATIENCE).await;
        let writer = self.writer.clone();
        self.context.lifecycle().blocking().run(move || writer.flush(RECORD_PATIENCE)).await.ok();
    }

    /// Stops the writer. Returns whether all records were written.
    pub(crate) async fn close(&self, within: Duration) -> bool {
        let writer = self.writer.clone();
        matches!(self.context.lifecycle().blocking().run(move || writer.close(within)).await, Ok(true))
    }
}
