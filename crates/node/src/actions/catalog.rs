//! The actions that this node knows: their registry entries, and the core's view of them. The catalog is
//! local; `actions` replicates it.

mod specs;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use embermesh_core::ActionSpec;
use embermesh_core::trust::Membership;
use embermesh_host::blocking::Blocking;
use embermesh_store::bundles::BundleId;
use tokio::sync::Mutex;

use self::specs::Specs;
use super::ActionError;
use super::registry::Registry;
use crate::actions::registry::entity::Action;
use crate::code::CodeUses;
use crate::code::bundles::{BundleUse, BundleUses};
use crate::security::trust::upkeep::InheritedEntries;

pub(crate) struct Catalog {
    registry: Registry,
    specs: Specs,
    /// Held while registry entries received from peers are written to disk.
    storing: Arc<Mutex<()>>,
    blocking: Blocking,
}

impl Catalog {
    pub(crate) fn new(registry: Registry, blocking: Blocking) -> Self {
        Self { registry, specs: Specs::default(), storing: Arc::default(), blocking }
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The core's view of a revision, cached.
    pub(crate) fn spec(&self, entry: &Arc<Action>) -> Arc<ActionSpec> {
        self.specs.get(entry)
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

impl CodeUses for Catalog {
    fn digest(&self) -> u64 {
        self.registry.digest()
    }

    fn in_use(&self) -> HashSet<String> {
        self.registry.code_in_use()
    }

    fn has_released(&self) -> bool {
        self.registry.has_released_code()
    }

    fn take_unused(&self) -> Vec<String> {
        self.registry.take_unused_code()
    }
}

impl BundleUses for Catalog {
    fn bundles_in_use(&self) -> BTreeMap<BundleId, BundleUse> {
        self.registry.bundles_in_use()
    }

    fn allowed_bytes(&self, namespace: &str) -> Option<u64> {
        self.registry.allowed_code_bytes(namespace)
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
