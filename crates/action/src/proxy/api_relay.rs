//! Makes `__OW_API_HOST` work in a container that has no network: listens at that address, on the container's own
//! loopback, and relays each connection to the agent's Unix socket.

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

/// Starts the relay, if these variables ask for one.
pub(super) async fn start(variable: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    if let (Some(socket), Some(url)) = (variable(API_SOCKET_VARIABLE), variable("__OW_API_HOST")) {
        let listener = TcpListener::bind(url.trim_start_matches("http://")).await?;
        tokio::spawn(accept(listener, Path::new(&socket).into()));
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
