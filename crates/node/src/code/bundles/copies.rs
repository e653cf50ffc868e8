//! Keeps each bundle at several nodes, on the same occasions as other code. The depots follow from the action's name
//! instead of the hash, so a new revision goes to the nodes that have most of its pieces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::{COPIES, in_order, keeps};
use embermesh_proto::v1;
use embermesh_store::bundles::BundleId;
use embermesh_store::code::is_hash;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{BundleUse, Bundles};
use crate::code::copies::{Size, Spread, spread};
use crate::code::{SILENT, Unavailable};
use crate::peers::{convert, reply_within};

const ANSWER: Duration = Duration::from_secs(15);
/// A peer that has got no further piece for this long has failed. Its last sync has to fit in.
const STALLED: Duration = Duration::from_secs(180);
/// How a reply says that it can't tell the missing bytes yet.
const UNKNOWN_ON_WIRE: u64 = u64::MAX;

impl Bundles {
    /// Replicates a bundle of that action. The local copy counts as one of the copies.
    pub(crate) async fn spread_new(&self, namespace: &str, name: &str, hash: &str) {
        let spread = self.spread(&BundleId::new(namespace, hash), &format!("{namespace}/{name}"), COPIES - 1).await;
        if spread.failed > 0 && spread.stored < COPIES - 1 {
            tracing::warn!(namespace, name, copies = spread.stored + 1, "a new bundle is temporarily under-replicated");
        }
    }

    pub(crate) async fn on_keep(
        self: &Arc<Self>,
        request: v1::KeepBundleRequest,
    ) -> Result<v1::KeepBundleReply, Status> {
        let v1::KeepBundleRequest { namespace, hash, from } = &request;
        if !is_hash(hash) {
            return Err(convert::bad("hash", "a code hash"));
        }
        let kept =
            timeout(SILENT, self.keep(BundleId::new(namespace, hash), Some(convert::node_id(from, "from")?))).await;
        let kept = kept.ok().transpose().map_err(|why| Status::unavailable(format!("the code {why}")))?;
        Ok(v1::KeepBundleReply {
            is_kept: kept.is_some(),
            missing_bytes: self.missing_bytes(namespace, hash).unwrap_or(UNKNOWN_ON_WIRE),
        })
    }

    /// Fetches the copies assigned to this node whenever the membership or the actions change, or a piece is lost.
    pub(crate) async fn restore_copies(self: &Arc<Self>) {
        self.files.restore_with(&|| self.fetch_missing().boxed()).await;
    }

    /// One try to bring this node's bundles to peers before a leave.
    pub(crate) async fn hand_over(&self) -> Result<(), String> {
        for (id, used) in self.newest_first().await.map_err(|why| format!("the code {why}"))? {
            let Some(action) = used.actions.first().filter(|_| self.is_whole(&id)) else { continue };
            let is_lost = self.spread(&id, action, 1).await.stored == 0;
            // Earlier revisions are kept only as far as there is room.
            let peers = self.files.membership.peers();
            if is_lost && used.age == 0 && (!peers.staying().is_empty() || peers.out_of_reach().is_some()) {
                return Err(format!("every peer has failed to store the large code of {action}"));
            }
        }
        Ok(())
    }

    pub(super) fn is_depot(&self, used: &BundleUse, peers: &[NodeId]) -> bool {
        used.actions.iter().any(|action| keeps(self.files.context.id(), action, peers))
    }

    /// Whether most of its depots confirm that they have the bundle.
    pub(super) async fn is_kept_elsewhere(&self, id: &BundleId, used: &BundleUse, peers: &[NodeId]) -> bool {
        let Some(action) = used.actions.first() else { return false };
        let asked =
            Vec::from_iter(in_order(action, peers).into_iter().take(COPIES).map(|peer| self.ask_once(id, peer)));
        join_all(asked).await.iter().flatten().filter(|reply| reply.is_kept).count() > COPIES / 2
    }

    pub(super) async fn in_use(&self) -> Result<BTreeMap<BundleId, BundleUse>, Unavailable> {
        let uses = self.uses.clone();
        self.files.on_disk(move |_| Ok(uses.bundles_in_use())).await
    }

    async fn newest_first(&self) -> Result<Vec<(BundleId, BundleUse)>, Unavailable> {
        let mut all = Vec::from_iter(self.in_use().await?);
        all.sort_by_key(|(_, used)| used.age);
        Ok(all)
    }

    async fn fetch_missing(self: &Arc<Self>) -> bool {
        let Ok(in_use) = self.newest_first().await else { return false };
        let (peers, mut has_all) = (self.files.able_peers(), true);
        for (id, used) in in_use {
            if !self.is_depot(&used, &peers) || self.is_whole(&id) {
                continue;
            }
            match self.keep(id, None).await {
                Ok(_) => {}
                Err(Unavailable::Nowhere | Unavailable::NoRoom(_)) if used.age > 0 => {}
                Err(why) => {
                    tracing::warn!(actions = ?used.actions, "this node should keep a copy of code that {why}");
                    has_all = false;
                }
            }
        }
        has_all
    }

    fn is_whole(&self, id: &BundleId) -> bool {
        self.missing_bytes(&id.namespace, &id.hash) == Some(0)
    }

    async fn spread(&self, id: &BundleId, action: &str, copies: usize) -> Spread {
        let peers = self.files.able_peers();
        let requests = in_order(action, &peers).into_iter().map(|peer| self.ask_to_keep(id, peer).boxed()).collect();
        spread(requests, copies, Size::Large).await
    }

    async fn ask_to_keep(&self, id: &BundleId, peer: &NodeId) -> bool {
        let mut least_bytes = None;
        let mut progressed = Instant::now();
        while progressed.elapsed() < STALLED {
            match self.ask_once(id, peer).await {
                Ok(reply) if reply.is_kept => return true,
                Ok(reply) if reply.missing_bytes == UNKNOWN_ON_WIRE => {}
                Ok(reply) if least_bytes.is_none_or(|least| reply.missing_bytes < least) => {
                    least_bytes = Some(reply.missing_bytes);
                    progressed = Instant::now();
                }
                Ok(_) => {}
                Err(status) => {
                    tracing::info!(%peer, hash = id.hash, reason = status.message(), "a peer could not store a bundle");
                    break;
                }
            }
        }
        false
    }

    async fn ask_once(&self, id: &BundleId, peer: &NodeId) -> Result<v1::KeepBundleReply, Status> {
        let mut client =
            self.files.membership.peers().client(peer).ok_or_else(|| Status::not_found("the peer is gone"))?;
        let (BundleId { namespace, hash }, from) = (id.clone(), self.files.context.id().to_string());
        reply_within(ANSWER, client.keep_bundle(v1::KeepBundleRequest { namespace, hash, from })).await
    }
}
