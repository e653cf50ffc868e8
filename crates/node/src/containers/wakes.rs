//! Runs a paused service's timers before a request could meet a connection that they close.
//!
//! At its pause, a TCP service tells the containers that are connected to it. Each wakes it before its next request.
//! A message that is lost is repeated at the service's next pause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::input::Wake;
use embermesh_core::{ContainerId, Input, NodeId};
use embermesh_proto::v1;
use futures::future::join_all;
use tokio::time::{sleep_until, timeout};

use super::LocalContainer;
use super::table::ContainerTable;
use crate::context::Context;
use crate::peers::convert::container_message;
use crate::peers::membership::Membership;

/// The longest wait for a resume or a peer. The request or the backup then goes on without it.
const PATIENCE: Duration = Duration::from_secs(2);
/// A resume ends when the program has run its timers. This is the time in which its clients hear of the closes.
const TIME_TO_CLOSE: Duration = Duration::from_millis(50);
/// The time in which a service writes the files that are due.
const TIME_TO_WRITE: Duration = Duration::from_secs(1);

pub(crate) struct Waker {
    pub(super) table: Arc<ContainerTable>,
    pub(super) membership: Arc<Membership>,
    pub(super) context: Arc<Context>,
}

impl Waker {
    /// Returns when the container has had the time for its timers.
    pub(crate) async fn wake(&self, container: u64, wake: Wake) {
        let Some(local) = self.table.get(container) else { return };
        self.context.step(Input::WakeRequested { container, wake });
        timeout(PATIENCE, local.traffic.resumed()).await.ok();
        if let Some(resumed_at) = local.up_since().resume {
            sleep_until(resumed_at + if wake == Wake::Backup { TIME_TO_WRITE } else { TIME_TO_CLOSE }).await;
        }
    }

    /// Comes before a request to a container that [`has_paused_servers`](super::traffic::Traffic::has_paused_servers).
    pub(crate) async fn wake_servers_of(&self, client: &LocalContainer) {
        let wake = async |server: ContainerId| {
            if let Some(container) = self.own_number(&server) {
                self.wake(container, Wake::Request).await;
            } else if let Some(mut peer) = self.membership.peers().client(&server.owner) {
                timeout(PATIENCE, peer.wake(v1::WakeRequest { server: Some(container_message(&server)) })).await.ok();
            }
        };
        let servers = client.traffic.paused_servers();
        join_all(servers.keys().cloned().map(wake)).await;
        client.traffic.note_woken(&servers);
    }

    pub(super) async fn tell_clients(&self, container: u64, clients: BTreeSet<ContainerId>) {
        let server = self.context.identity().container_id(container);
        let mut by_node = BTreeMap::<NodeId, Vec<ContainerId>>::new();
        for client in clients {
            by_node.entry(client.owner.clone()).or_default().push(client);
        }
        self.note_pause(&server, &by_node.remove(self.context.id()).unwrap_or_default());
        let tell = |(node, clients): (NodeId, Vec<ContainerId>)| {
            let peer = self.membership.peers().client(&node);
            let message = v1::PausedRequest {
                server: Some(container_message(&server)),
                clients: clients.iter().map(container_message).collect(),
            };
            async move { timeout(PATIENCE, peer?.paused(message)).await.ok() }
        };
        join_all(by_node.into_iter().map(tell)).await;
    }

    pub(crate) fn note_pause(&self, server: &ContainerId, clients: &[ContainerId]) {
        for client in clients.iter().filter_map(|client| self.table.get(self.own_number(client)?)) {
            client.traffic.note_paused_server(server.clone());
        }
    }

    /// `None` for a container of another node or epoch.
    pub(crate) fn own_number(&self, id: &ContainerId) -> Option<u64> {
        (*id == self.context.identity().container_id(id.number)).then_some(id.number)
    }
}
