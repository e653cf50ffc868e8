//! Fetches action code from peers by its hash.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use embermesh_core::NodeId;
use embermesh_proto::v1;
use embermesh_store::code;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use super::{Actions, SILENT};
use crate::peers::Client;

const FETCH_CODE: Duration = Duration::from_secs(30);
/// How many peers are asked in parallel.
const MOST_ASKED: usize = 3;

impl Actions {
    /// The code from the local store, or else from a peer.
    pub(crate) async fn code_by_hash(&self, hash: &str) -> Option<Bytes> {
        if let Some(code) = self.catalog.code(hash).await {
            return Some(code);
        }
        // A node that has just started may not know any peers yet.
        self.membership.wait_for_mesh().await;
        // Each node starts with its successor, to spread the load.
        let mut peers = self.membership.peers().live();
        let next = peers.partition_point(|(peer, _)| peer < self.context.id());
        peers.rotate_left(next);
        let mut peers = peers.into_iter();
        let chunks = AtomicUsize::new(0);
        let (mut asked, mut ask_another) = (FuturesUnordered::new(), true);
        loop {
            if ask_another
                && asked.len() < MOST_ASKED
                && let Some((peer, client)) = peers.next()
            {
                asked.push(self.fetch_code(hash, peer, client, &chunks));
            }
            if asked.is_empty() {
                return None;
            }
            let before = chunks.load(Ordering::Relaxed);
            ask_another = match timeout(SILENT, asked.next()).await {
                Ok(Some(Some(code))) => return Some(code),
                Ok(_) => true,
                // While chunks are arriving, a second download would only compete for bandwidth.
                Err(_) => chunks.load(Ordering::Relaxed) == before,
            };
        }
    }

    /// Downloads code from one peer. Returns `None` on a failure, a timeout or a hash mismatch.
    async fn fetch_code(
        &self,
        hash: &str,
        peer: NodeId,
        mut client: Client,
        chunks_so_far: &AtomicUsize,
    ) -> Option<Bytes> {
        let fetch = async {
            let mut chunks = client.fetch_code(v1::FetchCodeRequest { hash: hash.to_owned() }).await.ok()?.into_inner();
            let most = self.context.limits().code_max.bytes() as usize;
            let mut code = BytesMut::new();
            while let Some(chunk) = chunks.message().await.ok()? {
                if code.len() + chunk.data.len() > most {
                    return None;
                }
                code.extend_from_slice(&chunk.data);
                chunks_so_far.fetch_add(1, Ordering::Relaxed);
            }
            Some(code.freeze())
        };
        let fetched = timeout(FETCH_CODE, fetch).await.ok()??;
        let (bytes, wanted) = (fetched.clone(), hash.to_owned());
        let is_right = self.catalog.on_disk(move |catalog| {
            let is_right = code::hash(&bytes) == wanted;
            if is_right && let Err(error) = catalog.codes().put(&bytes) {
                tracing::warn!(hash = wanted, %error, "could not store downloaded code");
            }
            Ok(is_right)
        });
        if is_right.await.ok()? {
            return Some(fetched);
        }
        tracing::warn!(peer = %peer, hash, "code from a peer does not match its hash");
        None
    }
}
