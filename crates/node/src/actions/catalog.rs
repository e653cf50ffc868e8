//! The actions that this node knows: their registry entries, their code, and the core's view of them. The catalog is
//! local; `actions` replicates it.

mod specs;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::ActionSpec;
use embermesh_core::trust::Membership;
use embermesh_host::blocking::Blocking;
use embermesh_store::{CodeStore, Store, StoreError};
use embermesh_types::action::ActionEntry;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use self::specs::Specs;
use super::ActionError;
use super::registry::Registry;
use crate::security::trust::upkeep::InheritedEntries;

/// Code that no action has used for this long is removed at startup.
const UNUSED_CODE: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of concurrent code downloads for replication.
const DOWNLOADS: usize = 2;

pub(crate) struct Catalog {
    registry: Registry,
    specs: Specs,
    codes: CodeStore,
    downloads: Semaphore,
    /// Whether the code of some actions was missing at startup.
    lacked_code: bool,
    /// Held while registry entries received from peers are written to disk.
    storing: Arc<Mutex<()>>,
    blocking: Blocking,
}

impl Catalog {
    /// Opens the catalog and removes unused code.
    pub(crate) fn open(
        registry: Registry,
        codes: CodeStore,
        store: &dyn Store,
        blocking: Blocking,
    ) -> Result<Arc<Self>, StoreError> {
        match codes.forget_unused(&registry.code_in_use(), store.ran_ms()?, UNUSED_CODE) {
            Ok(0) => {}
            Ok(files) => tracing::info!(files, "removed unused action code"),
            Err(error) => tracing::warn!(%error, "could not remove unused action code"),
        }
        Ok(Arc::new(Self {
            lacked_code: registry.code_in_use().iter().any(|hash| !codes.has(hash)),
            registry,
            specs: Specs::default(),
            codes,
            downloads: Semaphore::new(DOWNLOADS),
            storing: Arc::default(),
            blocking,
        }))
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn codes(&self) -> &CodeStore {
        &self.codes
    }

    pub(crate) fn lacked_code(&self) -> bool {
        self.lacked_code
    }

    /// The core's view of a revision, cached.
    pub(crate) fn spec(&self, entry: &Arc<ActionEntry>) -> Arc<ActionSpec> {
        self.specs.get(entry)
    }

    pub(crate) async fn code(self: &Arc<Self>, hash: &str) -> Option<Bytes> {
        let hash = hash.to_owned();
        self.on_disk(move |catalog| Ok(catalog.codes.get(&hash)?)).await.ok().flatten()
    }

    pub(crate) async fn code_chunk(self: &Arc<Self>, hash: &str, from: u64, most_bytes: u64) -> Option<Bytes> {
        let hash = hash.to_owned();
        self.on_disk(move |catalog| Ok(catalog.codes.piece(&hash, from, most_bytes)?)).await.ok().flatten()
    }

    pub(crate) async fn download_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.downloads.acquire().await.ok()
    }

    /// Writes entries received from peers to disk. The lock ensures that a stalled disk blocks only one thread.
    pub(crate) async fn store_merged(self: &Arc<Self>) {
        if !self.registry.has_unstored() {
            return;
        }
        let turn = self.storing.clone().lock_owned().await;
        let stored = self.on_disk(move |catalog| {
            let _turn = turn;
            Ok(catalog.registry.store_merged())
        });
        if let Ok(Err(error)) = stored.await {
            tracing::warn!(%error, "could not store actions from peers; retrying");
        }
    }

    /// Runs work that may block on the disk.
    pub(crate) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, ActionError> + Send + 'static,
    ) -> Result<T, ActionError> {
        let catalog = self.clone();
        self.blocking.run(move || work(&catalog)).await.unwrap_or(Err(ActionError::GoingDown))
    }
}

impl InheritedEntries for Catalog {
    fn digest(&self) -> u64 {
        self.registry.digest()
    }

    fn unsigned_hashes(&self, membership: &Membership) -> Vec<String> {
        self.registry.unsigned_hashes(membership)
    }
}
