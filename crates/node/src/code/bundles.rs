//! Large code and images, which come in [pieces](embermesh_types::bundle). This file brings a bundle to this node.
//! `uploads` takes one from a client, `copies` keeps it at several nodes, and `room` decides which leave the disk.

mod copies;
mod room;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_engine::bundle::Bundle;
use embermesh_store::bundles::{BundleId, BundleStore, CheckedManifest, MAX_MANIFEST_BYTES, StoredBundle};
use embermesh_types::bundle::{MAX_PIECE_BYTES, Manifest, Piece};

use self::room::Notes;
pub use self::uploads::BundleError;
use super::download::Parts;
use super::under_way::UnderWay;
use super::{CodeFiles, Unavailable};

/// What the registry knows about the use of bundles.
pub(crate) trait BundleUses: Send + Sync {
    /// Looks at every action.
    fn bundles_in_use(&self) -> BTreeMap<BundleId, BundleUse>;
    /// The namespace's limit `code_bytes`, or what its actions take if the limit was lowered below that.
    fn allowed_bytes(&self, namespace: &str) -> Option<u64>;
}

pub(crate) struct BundleUse {
    /// How many revisions have followed the latest that has it.
    pub(crate) age: usize,
    /// Whether more than a draft has it.
    pub(crate) is_published: bool,
    /// Each as `namespace/name`.
    pub(crate) actions: BTreeSet<String>,
}

pub(crate) struct Bundles {
    files: Arc<CodeFiles>,
    uses: Arc<dyn BundleUses>,
    fetches: UnderWay<BundleId, Arc<StoredBundle>>,
    /// Each is a fetch followed by a sync.
    keeps: UnderWay<BundleId, Arc<StoredBundle>>,
    notes: Notes,
}

/// What an engine reads.
struct Readable {
    files: Arc<CodeFiles>,
    namespace: String,
    manifest: Manifest,
    _held: Arc<StoredBundle>,
}

impl Bundles {
    pub(crate) fn new(files: Arc<CodeFiles>, uses: Arc<dyn BundleUses>) -> Self {
        Self { files, uses, fetches: UnderWay::new(), keeps: UnderWay::new(), notes: Notes::default() }
    }

    /// The bundle with all its pieces, which stay while it is held. It fails when the download stalls. Dropping the future
    /// does not stop the download.
    pub(crate) async fn ensure(self: &Arc<Self>, namespace: &str, hash: &str) -> Result<Arc<dyn Bundle>, Unavailable> {
        let held = self.fetch(BundleId::new(namespace, hash), None).await?;
        let (manifest, has_unsynced, _held) =
            self.files.on_disk(move |_| Ok((held.manifest(), held.has_unsynced(), held))).await?;
        if has_unsynced {
            // A start needs no sync, but without one each restart of the node would have to hash the pieces.
            let (bundles, id) = (self.clone(), BundleId::new(namespace, hash));
            self.files.context.lifecycle().for_one_call(async move { drop(bundles.keep(id, None).await) });
        }
        Ok(Arc::new(Readable { files: self.files.clone(), namespace: namespace.to_owned(), manifest, _held }))
    }

    /// How much of the bundle has yet to arrive. `None` before its manifest has.
    pub(crate) fn missing_bytes(&self, namespace: &str, hash: &str) -> Option<u64> {
        Some(self.store().bundle(&BundleId::new(namespace, hash))?.missing_bytes())
    }

    /// Like `missing_bytes`, but asks the peers for the manifest.
    pub(crate) async fn lacking_bytes(&self, namespace: &str, hash: &str) -> Option<u64> {
        let manifest = self.manifest(namespace, hash).await.ok()?;
        let is_here = |piece: &Piece| self.store().piece(namespace, &piece.hash).is_some_and(|file| file.is_here());
        Some(manifest.pieces().filter(|piece| !is_here(piece)).map(|piece| piece.bytes).sum())
    }

    /// From here or from a peer.
    pub(crate) async fn manifest(&self, namespace: &str, hash: &str) -> Result<Manifest, Unavailable> {
        match self.store().bundle(&BundleId::new(namespace, hash)) {
            Some(bundle) => self.files.on_disk(move |_| Ok(bundle.manifest())).await,
            None => Ok(self.download_manifest(&Parts::new(&self.files, namespace, None), hash).await?.manifest),
        }
    }

    /// From here or from a peer.
    pub(crate) async fn piece(&self, namespace: &str, hash: &str) -> Result<Vec<u8>, Unavailable> {
        if let Some(file) = self.store().piece(namespace, hash)
            && let Ok(Some(content)) = self.files.on_disk(move |_| file.read()).await
        {
            return Ok(content);
        }
        Parts::new(&self.files, namespace, None).read(hash, MAX_PIECE_BYTES).await
    }

    /// Returns once the bundle is durable here. `known_at` is a peer that has it.
    async fn keep(self: &Arc<Self>, id: BundleId, known_at: Option<NodeId>) -> Result<Arc<StoredBundle>, Unavailable> {
        let (bundles, key) = (self.clone(), id.clone());
        let keep = async move {
            let bundle = bundles.fetch(id, known_at).await?;
            bundles.files.on_disk(move |_| bundle.sync().map(|()| bundle)).await
        };
        self.keeps.join_or_begin(key, self.files.context.lifecycle(), Box::pin(keep)).await
    }

    async fn fetch(self: &Arc<Self>, id: BundleId, known_at: Option<NodeId>) -> Result<Arc<StoredBundle>, Unavailable> {
        let download = Box::pin(self.clone().download(id.clone(), known_at));
        self.fetches.join_or_begin(id, self.files.context.lifecycle(), download).await
    }

    async fn download(
        self: Arc<Self>,
        id: BundleId,
        known_at: Option<NodeId>,
    ) -> Result<Arc<StoredBundle>, Unavailable> {
        let parts = Parts::new(&self.files, &id.namespace, known_at);
        let bundle = match self.store().bundle(&id) {
            Some(bundle) if bundle.missing_bytes() == 0 => bundle,
            // Others may have taken its room.
            Some(bundle) => {
                let manifest = self.files.on_disk(move |_| CheckedManifest::of(bundle.manifest())).await?;
                self.add(&id, manifest).await??
            }
            None => self.add(&id, self.download_manifest(&parts, &id.hash).await?).await??,
        };
        let (missing, bundle) = self.files.on_disk(move |_| Ok((bundle.missing(), bundle))).await?;
        let (bytes, began) = (bundle.missing_bytes(), tokio::time::Instant::now());
        let stored = parts.store(missing).await;
        self.notes.on_wanted(&id);
        if stored.is_ok() && bytes > 0 {
            tracing::info!(namespace = id.namespace, hash = id.hash, bytes, took = ?began.elapsed(), "fetched a bundle");
        }
        stored.map(|()| bundle)
    }

    async fn download_manifest(&self, parts: &Parts<'_>, hash: &str) -> Result<CheckedManifest, Unavailable> {
        let json = parts.read(hash, MAX_MANIFEST_BYTES).await?;
        let manifest = self.files.on_disk(move |_| Ok(CheckedManifest::parse(&json).ok())).await?;
        // The hash may be that of a piece.
        manifest.filter(|manifest| manifest.hash == hash).ok_or(Unavailable::Nowhere)
    }

    fn store(&self) -> &BundleStore {
        &self.files.bundles
    }
}

impl Bundle for Readable {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, Piece { hash, .. }: &Piece) -> io::Result<Vec<u8>> {
        let content = self.files.bundles.piece(&self.namespace, hash).map_or(Ok(None), |file| file.read());
        content
            .map_err(io::Error::other)?
            .ok_or_else(|| io::Error::other(format!("piece {hash} is damaged on this node")))
    }
}
