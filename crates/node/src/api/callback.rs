//! The API for actions in containers without a network: OpenWhisk's paths on a Unix socket, and none of the mesh's.

use async_trait::async_trait;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tower::ServiceExt;

use super::request::ApiState;
use super::server::{ACCEPT_PAUSE, http, normalised};
use super::{openwhisk_routes, with_node};
use crate::Node;
use crate::containers::CallbackApi;

/// Connections of one container at a time; more wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 128;

#[async_trait]
impl CallbackApi for Node {
    async fn serve(&self, listener: UnixListener) {
        let router = with_node(openwhisk_routes(), self.clone(), ApiState::new(false));
        let service = TowerToHyperService::new(router.map_request(normalised));
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(http().serve_connection(TokioIo::new(stream), service.clone()))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
                Some(_) = connections.join_next() => {}
                () = self.stopped() => return,
            }
        }
    }
}
