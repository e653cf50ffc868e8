//! The API for actions in containers without a network: OpenWhisk's paths on a Unix socket, and none of the mesh's.

use embermesh_http::server::Connection;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::acceptor::Client;
use super::router::Router;
use super::server::{ACCEPT_PAUSE, connection};
use super::{Backend, Front, routes};

/// Connections of one container at a time; more wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 128;

/// Answers the calls that come to `listener`, until the node stops.
pub(crate) async fn serve(node: Backend, listener: UnixListener) {
    let router = Router::new(routes::openwhisk_api(), Front::new(node.clone(), false));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    let closing = router.state().closing().child_token();
                    connections.spawn(connection(Connection::new(stream), Client::default(), router.clone(), closing));
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
            Some(_) = connections.join_next() => {}
            () = node.context.lifecycle().stopped() => return,
        }
    }
}
