//! The actions that this node knows: their registry entries, their code, and the core's view of them. The catalog is
//! local; `actions` replicates it.

mod specs;

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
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

/// Any code that no action has used for this long is removed, even if this node never knew its action.
const UNUSED_CODE: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of concurrent code downloads for replication.
const DOWNLOADS: usize = 2;

pub(crate) struct Catalog {
    registry: Registry,
    specs: Specs,
    codes: CodeStore,
    /// Shared by changes from storing their code until their entry is known, and held alone to remove code.
    adding: RwLock<()>,
    /// The store's total uptime when this node started.
    ran_ms: u64,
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
        let catalog = Self {
            lacked_code: registry.code_in_use().iter().any(|hash| !codes.has(hash)),
            registry,
            specs: Specs::default(),
            codes,
            adding: RwLock::default(),
            ran_ms: store.ran_ms()?,
            downloads: Semaphore::new(DOWNLOADS),
            storing: Arc::default(),
            blocking,
        };
        catalog.remove_long_unused_code(Duration::ZERO);
        Ok(Arc::new(catalog))
    }

    /// No code is removed while the guard lives. Blocks.
    pub(super) fn hold_code(&self) -> RwLockReadGuard<'_, ()> {
        self.adding.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the code of deleted and replaced actions, one call after it was released. Blocks.
    pub(super) fn remove_released_code(&self) {
        let _alone = self.adding.write().unwrap_or_else(PoisonError::into_inner);
        for error in self.registry.take_unused_code().iter().filter_map(|hash| self.codes.remove(hash).err()) {
            tracing::warn!(%error, "could not remove unused action code");
        }
    }

    /// Looks at every file. Blocks.
    pub(super) fn remove_long_unused_code(&self, uptime: Duration) {
        let _alone = self.adding.write().unwrap_or_else(PoisonError::into_inner);
        let now_ms = self.ran_ms.saturating_add(u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX));
        match self.codes.forget_unused(&self.registry.code_in_use(), now_ms, UNUSED_CODE) {
            Ok(0) => {}
            Ok(files) => tracing::info!(files, "removed unused action code"),
            Err(error) => tracing::warn!(%error, "could not remove unused action code"),
        }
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
