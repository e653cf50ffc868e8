//! While a node was away, a copy may have been recovered, or its disk restored from an old snapshot. So it asks before any start.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::volume::{Role, Title};
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::StoredVolume;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::link::CALL_TIMEOUT;
use super::{Error, VolumeKey, Volumes};

/// A silent peer must not keep the service down.
const PATIENCE: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The copy may have gone to the next peer in line.
const MOST_ASKED: usize = 4;
const CHECKS_AT_ONCE: usize = 64;

/// A primary, with its turn among the containers.
pub(crate) struct Unchecked(StoredVolume, OwnedMutexGuard<()>);

impl Volumes {
    /// Comes before the first request, and the first call of a peer.
    pub(crate) async fn hold_back_primaries(&self) -> Vec<Unchecked> {
        self.mounter.refresh_volumes().await;
        let mut held = Vec::new();
        for volume in self.all().await.into_iter().flatten().flatten() {
            self.on_disk(&volume, StoredVolume::remove_spools).await.ok();
            if self.is_primary(&volume) {
                let turn = self.mounter.turn_at(&volume.id, PATIENCE).await;
                held.extend(turn.map(|turn| Unchecked(volume, turn)));
            }
        }
        held
    }

    pub(crate) async fn check_primaries(self: Arc<Self>, held: Vec<Unchecked>) {
        let volumes = &self;
        let heard_by = Instant::now() + 2 * PATIENCE;
        let check = |Unchecked(volume, turn)| async move {
            volumes.actions.look_up_at_peers(&volume.marker.namespace, &volume.marker.service).await;
            if let Some(copy) = &volume.title.copy {
                while !volumes.membership.peers().is_live(&copy.node) && Instant::now() < heard_by {
                    sleep(LOOK_EVERY).await;
                }
            }
            let peers = volumes.copiers_of(&volume).unwrap_or_default();
            let checks = Vec::from_iter(peers.iter().take(MOST_ASKED).map(|peer| volumes.check_against(&volume, peer)));
            timeout(PATIENCE, join_all(checks)).await.ok();
            drop(turn);
        };
        stream::iter(held).for_each_concurrent(CHECKS_AT_ONCE, check).await;
    }

    /// Gives up this node's title if the peer has newer files. Also fails if another check has just done that.
    pub(super) async fn check_against(self: &Arc<Self>, volume: &StoredVolume, peer: &NodeId) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let Some(theirs) = self.title_at(peer, &key).await? else { return Ok(()) };
        let outdated = Error::Other(format!("node {peer} has newer files: see `embermesh volume recover`"));
        self.edit(&key, move |volume, _| {
            if volume.title.is_outdated_by(&theirs) {
                volume.set_title(volume.title.superseded())?;
            }
            if volume.title.role == Role::Primary { Ok(()) } else { Err(outdated) }
        })
        .await
    }

    /// `None` if the node has no folder of the volume.
    pub(super) async fn title_at(self: &Arc<Self>, node: &NodeId, key: &VolumeKey) -> Result<Option<Title>, Error> {
        match self.link(node, key.clone()).call(Step::Inspect(true), CALL_TIMEOUT).await {
            Err(Error::Refused { .. }) => Ok(None),
            reply => Ok(serde_json::from_slice(&reply?.data).ok()),
        }
    }
}
