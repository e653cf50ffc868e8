//! Makes `__OW_API_HOST` and `EMBERMESH_SERVICES` work in a container that has no network: listens at those addresses, on
//! the container's own loopback, and relays each connection to a Unix socket of the agent.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::JoinSet;

use crate::contract::API_SOCKET_VARIABLE;

/// Connections at a time; more wait in the listener's backlog. The agent closes idle ones.
const MAX_CONNECTIONS: usize = 128;
/// The pause after a failed accept, which is most likely for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Starts the relays that these variables ask for.
pub(super) async fn start(variable: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    for (socket, url) in [(API_SOCKET_VARIABLE, "__OW_API_HOST"), ("__EMBERMESH_SERVICES_SOCKET", "EMBERMESH_SERVICES")]
    {
        if let (Some(socket), Some(url)) = (variable(socket), variable(url)) {
            let listener = TcpListener::bind(url.trim_start_matches("http://")).await?;
            tokio::spawn(accept(listener, Path::new(&socket).into()));
        }
    }
    Ok(())
}

async fn accept(listener: TcpListener, socket: Arc<Path>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => drop(connections.spawn(relay(client, socket.clone()))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn relay(mut client: TcpStream, socket: Arc<Path>) -> io::Result<()> {
    client.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut UnixStream::connect(socket).await?).await.map(drop)
}
