//! The code of actions, as files named by their hashes. `download` fetches what this node lacks, `copies` keeps each
//! file at several nodes, and `unused` removes it when no action needs it. `bundles` builds on them for code that
//! comes in pieces.

pub(crate) mod bundles;
mod copies;
mod download;
mod source;
mod under_way;
mod unused;

use std::collections::HashSet;
use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_store::bundles::{BundleStore, NoRoom};
use embermesh_store::code::Place;
use embermesh_store::{CodeError, CodeStore};
use parking_lot::{RwLock, RwLockReadGuard};

use self::download::Downloads;
use crate::context::Context;
use crate::peers::membership::Membership;

/// After this long without an answer, another peer is asked as well.
const SILENT: Duration = Duration::from_secs(2);

/// What the registry knows about the use of code.
pub(crate) trait CodeUses: Send + Sync {
    /// Changes whenever `in_use` may have.
    fn digest(&self) -> u64;
    fn in_use(&self) -> HashSet<String>;
    /// Whether some code may have lost its last action.
    fn has_released(&self) -> bool;
    /// The code that was released before the previous call, and that no action uses.
    fn take_unused(&self) -> Vec<String>;
}

pub(crate) struct CodeFiles {
    store: CodeStore,
    bundles: BundleStore,
    uses: Arc<dyn CodeUses>,
    downloads: Downloads,
    /// Shared by changes from storing their code until their entry is known, and held alone to remove code.
    adding: RwLock<()>,
    /// The store's total uptime when this node started.
    ran_ms: u64,
    lacked_some: bool,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

/// Adds code. No code is removed while it lives.
pub(crate) struct Adding<'a> {
    store: &'a CodeStore,
    _guard: RwLockReadGuard<'a, ()>,
}

/// Why this node has no file of some code. It continues the words "the code".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unavailable {
    #[error("is neither here nor at any live peer")]
    Nowhere,
    #[error("is not here, and node {0} does not answer whether it has it")]
    Unanswered(NodeId),
    #[error("is not here, and too many downloads wait")]
    Busy,
    #[error("stopped arriving after {bytes} bytes: check the links to the peers")]
    Stalled { bytes: u64 },
    #[error("arrived damaged from every peer, or in one file larger than `limits.code_max`: deploy the action again")]
    Damaged,
    #[error("can't be used: {0}")]
    Disk(String),
    #[error("finds no room on this node: {0}")]
    NoRoom(NoRoom),
    #[error("can't be used: this node is going down")]
    GoingDown,
}

impl CodeFiles {
    /// Also removes code that has long been unused. Blocks.
    pub(crate) fn new(
        store: CodeStore,
        uses: Arc<dyn CodeUses>,
        ran_ms: u64,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        let max_bytes = context.config().store.bundles_max.map(|size| size.bytes());
        let bundles = BundleStore::open(context.identity().data_dir().join("bundles"), max_bytes);
        let files = Self {
            lacked_some: uses.in_use().iter().any(|hash| !store.has(hash)),
            store,
            bundles,
            uses,
            downloads: Downloads::default(),
            adding: RwLock::default(),
            ran_ms,
            membership,
            context,
        };
        files.remove_long_unused(Duration::ZERO);
        files
    }

    /// Whether the code of some actions was missing when the node started.
    pub(crate) fn lacked_some(&self) -> bool {
        self.lacked_some
    }

    /// Blocks.
    pub(crate) fn adding(&self) -> Adding<'_> {
        Adding { store: &self.store, _guard: self.adding.read() }
    }

    /// A file whose content has that hash. Dropping the future does not stop its download.
    pub(crate) async fn ensure(self: &Arc<Self>, hash: &str) -> Result<File, Unavailable> {
        if let Some(file) = self.open(hash).await {
            return Ok(file);
        }
        let place = if self.downloads.has(hash, Place::Memory) { Place::Memory } else { Place::Disk };
        let received = match self.download(hash, place, None).await {
            // A full disk must not keep an action from running.
            Err(Unavailable::Disk(error)) => {
                tracing::warn!(hash, error, "could not store code from a peer");
                self.download(hash, Place::Memory, None).await?
            }
            received => received?,
        };
        self.on_disk(move |_| received.open()).await
    }

    /// The whole code in memory, for the JSON of `/init` and of OpenWhisk's API.
    pub(crate) async fn read(self: &Arc<Self>, mut file: File) -> Result<Vec<u8>, Unavailable> {
        let read = self.on_disk(move |_| {
            let mut code = Vec::new();
            Ok(file.read_to_end(&mut code).map(|_| code))
        });
        read.await?.map_err(|error| Unavailable::Disk(error.to_string()))
    }

    /// A file that can't be read counts as absent, since a peer may have a better one.
    async fn open(self: &Arc<Self>, hash: &str) -> Option<File> {
        let hash = hash.to_owned();
        self.on_disk(move |files| files.store.verified(&hash)).await.ok()?
    }

    async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, CodeError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let files = self.clone();
        let done = self.context.lifecycle().blocking().run(move || work(&files)).await;
        Ok(done.map_err(|_| Unavailable::GoingDown)??)
    }
}

impl Adding<'_> {
    /// Stores the code durably, and returns its hash. Blocks.
    pub(crate) fn put(&self, code: &[u8]) -> Result<String, CodeError> {
        self.store.put(code)
    }
}

impl From<CodeError> for Unavailable {
    fn from(error: CodeError) -> Self {
        match error {
            CodeError::OtherCode(_) => Self::Damaged,
            CodeError::NoRoom(why) => Self::NoRoom(why),
            other => Self::Disk(other.to_string()),
        }
    }
}
