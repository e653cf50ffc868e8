//! Moves a volume that the core offers to a peer, because this node keeps paging or the mesh is uneven.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{ActionId, Input, NodeId};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::moving::Arrival;
use super::{Error, VolumeKey, Volumes, service_id};

const LOOK_EVERY: Duration = Duration::from_millis(100);

impl Volumes {
    /// One volume moves at a time. The core makes the others' offers again later.
    pub(crate) fn spawn_offer(self: &Arc<Self>, service: ActionId, heir: NodeId) {
        let alone = self.offering.clone().try_lock_owned();
        let volumes = self.clone();
        self.context.lifecycle().for_one_call(Box::pin(async move {
            if alone.is_ok()
                && let Err(error) = volumes.offer(&service, &heir).await
            {
                tracing::info!(%service, %heir, %error, "an offered volume has not moved");
            }
            drop(alone);
            volumes.context.step(Input::VolumeOfferEnded { action: service });
        }));
    }

    async fn offer(self: &Arc<Self>, service: &ActionId, heir: &NodeId) -> Result<(), Error> {
        let all = self.index().all();
        let mut volumes = all.iter().map(|folder| &folder.volume);
        let Some(key) = volumes.find(|it| service_id(it) == *service && self.is_primary(it)).map(VolumeKey::of) else {
            return Ok(());
        };
        let (volume, _job) = self.begin_job(&key).await?;
        let undone = CancellationToken::new();
        let until_visited = async {
            while self.context.driver().look(|core| core.spread().offers_volume(service)) {
                sleep(LOOK_EVERY).await;
            }
            undone.cancel();
            std::future::pending().await
        };
        let arrival = tokio::select! {
            biased;
            never = until_visited => never,
            arrival = Box::pin(self.move_to(&volume, heir, &undone)) => arrival?,
        };
        // Nobody has asked for this move, so even a service that had no container has to show that it starts there.
        let arrival = match arrival {
            Arrival::Serves => self.start_at_heir(&volume, &undone).await,
            Arrival::FailsToStart => arrival,
        };
        match arrival {
            Arrival::Serves => Ok(()),
            Arrival::FailsToStart => self.take_back(&key, heir).await,
        }
    }
}
