//! Takes a bundle from a client: its manifest, then the pieces that no node has, and last the change that names it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_proto::v1;
use embermesh_store::CodeError;
use embermesh_store::bundles::{BundleId, CheckedManifest, StoredBundle};
use embermesh_store::code::is_hash;
use embermesh_types::bundle::Upload;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::Bundles;
use crate::code::Unavailable;
use crate::peers::transfer_time;

const PEERS_AT_ONCE: usize = 8;
/// A peer that takes longer to look for pieces counts as having none.
const FIND: Duration = Duration::from_secs(10);

/// Why a request about a bundle fails.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    #[error(
        "the code or image has {bytes} bytes, and {setting} allows {most}: make it smaller, or ask an operator to raise that"
    )]
    TooLarge { bytes: u64, most: u64, setting: &'static str, is_of_namespace: bool },
    #[error("no manifest of this namespace at this node names that piece: POST the manifest to …/bundles first")]
    Unannounced,
    #[error(
        "no live node has a bundle or piece of that hash in this namespace: check the hash, and `embermesh members`"
    )]
    Unknown,
    #[error(
        "bundle {0} is not complete at the live nodes. Its upload has not ended, or it is damaged or has made room for later revisions: deploy the code again"
    )]
    Incomplete(String),
    #[error("the code {0}")]
    Unavailable(String),
    #[error(transparent)]
    Store(#[from] CodeError),
}

impl Bundles {
    /// Begins an upload, or resumes it.
    pub(crate) async fn announce(self: &Arc<Self>, namespace: &str, json: Bytes) -> Result<Upload, BundleError> {
        let manifest = self.files.on_disk(move |_| Ok(CheckedManifest::parse(&json))).await??;
        self.check_size(namespace, manifest.manifest.bytes())?;
        let id = BundleId::new(namespace, &manifest.hash);
        let bundle = self.add(&id, manifest).await??;
        self.notes.on_announced(&id);
        let missing =
            self.files.on_disk(move |_| Ok(bundle.missing().iter().map(|file| file.piece().hash.clone()).collect()));
        Ok(Upload { bundle: id.hash, missing: self.at_no_peer(namespace, missing.await?).await })
    }

    pub(crate) async fn put_piece(&self, namespace: &str, hash: &str, content: Bytes) -> Result<(), BundleError> {
        let file = self.store().piece(namespace, hash).ok_or(BundleError::Unannounced)?;
        self.notes.on_piece(namespace);
        Ok(self.files.on_disk(move |_| Ok(file.write(&[content]))).await??)
    }

    /// Makes a bundle whole and durable here, for a change that names it.
    pub(crate) async fn complete(
        self: &Arc<Self>,
        namespace: &str,
        hash: &str,
    ) -> Result<Arc<StoredBundle>, BundleError> {
        if !is_hash(hash) {
            return Err(CodeError::BadHash(hash.chars().take(80).collect()).into());
        }
        self.keep(BundleId::new(namespace, hash), None).await.map_err(|why| match why {
            Unavailable::Nowhere | Unavailable::Damaged => BundleError::Incomplete(hash.to_owned()),
            why => why.into(),
        })
    }

    pub(crate) async fn on_find(&self, request: v1::FindPiecesRequest) -> Result<v1::FindPiecesReply, Status> {
        let found = self.files.on_disk(move |files| {
            let has = |hash: &String| match files.bundles.piece(&request.namespace, hash) {
                Some(file) if request.verify => matches!(file.read(), Ok(Some(_))),
                file => file.is_some_and(|file| file.is_found()),
            };
            Ok(v1::FindPiecesReply { found: request.hashes.iter().map(has).collect() })
        });
        found.await.map_err(|why| Status::unavailable(format!("the code {why}")))
    }

    /// Spares the upload of what no action could have. The registry adds the namespace's other actions later.
    fn check_size(&self, namespace: &str, bytes: u64) -> Result<(), BundleError> {
        let of_node = self.files.context.limits().bundle_max_bytes();
        let allowed = self.uses.allowed_bytes(namespace);
        let (most, setting) =
            (of_node, "`limits.bundle_max`").min((allowed.unwrap_or(u64::MAX), "the namespace's limit `code_bytes`"));
        if bytes > most {
            Err(BundleError::TooLarge { bytes, most, setting, is_of_namespace: most < of_node })
        } else {
            Ok(())
        }
    }

    async fn at_no_peer(&self, namespace: &str, mut hashes: Vec<String>) -> Vec<String> {
        let peers = self.files.membership.peers();
        let able = Vec::from_iter(peers.folders(|peer| peer.live).into_keys());
        for some in able.chunks(PEERS_AT_ONCE) {
            if hashes.is_empty() {
                break;
            }
            let bytes = hashes.iter().map(String::len).sum();
            let asked =
                Vec::from_iter(some.iter().filter_map(|peer| peers.client_for(peer, bytes)).map(|mut client| {
                    let request = v1::FindPiecesRequest {
                        namespace: namespace.to_owned(),
                        hashes: hashes.clone(),
                        verify: false,
                    };
                    async move { timeout(FIND + transfer_time(bytes), client.find_pieces(request)).await.ok()?.ok() }
                }));
            let replies = join_all(asked).await;
            let is_found =
                |at: usize| replies.iter().flatten().any(|reply| reply.get_ref().found.get(at) == Some(&true));
            hashes = hashes.into_iter().enumerate().filter(|(at, _)| !is_found(*at)).map(|(_, hash)| hash).collect();
        }
        hashes
    }
}

impl From<Unavailable> for BundleError {
    fn from(why: Unavailable) -> Self {
        match why {
            Unavailable::Nowhere => Self::Unknown,
            Unavailable::NoRoom(why) => Self::Store(why.into()),
            why => Self::Unavailable(why.to_string()),
        }
    }
}
