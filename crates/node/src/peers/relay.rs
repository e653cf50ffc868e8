//! A connection to a peer through a third node, for when the direct link is broken.
//!
//! The caller sends the preface and the peer's id, and the relay answers with one byte once it has connected. It then only
//! copies bytes. In a secured mesh the two ends do their own handshake inside, so the relay can neither read nor forge.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_core::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::time::{sleep, timeout};

use super::channel::drive::Heard;
use super::membership::Membership;
use super::net::{Accepted, Listener, Net, Stream};

/// The digit is the version of what follows.
pub(crate) const PREFACE: &[u8] = b"R1";
/// Connections that one node relays at once.
pub(super) const MOST_RELAYED: usize = 512;
const CONNECTED: u8 = 1;
const OPENING: Duration = Duration::from_secs(3);
/// A caller pings each second while it waits for anything, so a silent one is idle or gone.
const LONGEST_SILENCE: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 32 << 10;

/// A network whose connections all end at one peer.
#[derive(Debug)]
pub(super) struct Relayed {
    pub(super) to_relay: Arc<dyn Net>,
    pub(super) relay: SocketAddr,
    pub(super) peer: NodeId,
}

#[async_trait]
impl Net for Relayed {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The relay knows the address. The caller bounds the wait.
    async fn connect(&self, _: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let (mut stream, id) = (self.to_relay.connect(self.relay).await?, self.peer.as_str().as_bytes());
        stream.write_all(&[PREFACE, &[u8::try_from(id.len()).map_err(io::Error::other)?], id].concat()).await?;
        stream.flush().await?;
        match stream.read_u8().await {
            Ok(CONNECTED) => Ok(stream),
            _ => Err(io::Error::other(format!("the relay at {} did not connect", self.relay))),
        }
    }
}

/// Serves a connection that begins with the preface. It leads only to the mesh port of a live peer, and through no further relay.
pub(crate) async fn serve(membership: &Membership, mut caller: Accepted) {
    let Ok(_place) = membership.peers().relayed.try_acquire() else { return };
    let Ok(Ok(mut peer)) = timeout(OPENING, open(membership, &mut caller)).await else { return };
    let heard = Arc::new(Heard::default());
    let mut caller = heard.listen_to(Box::new(caller));
    let silence = async {
        let mut before = None;
        while before.replace(heard.count()) != before {
            sleep(LONGEST_SILENCE).await;
        }
    };
    tokio::select! {
        _ = copy_bidirectional_with_sizes(&mut caller, &mut peer, BUFFER_BYTES, BUFFER_BYTES) => {}
        () = silence => {}
    }
}

async fn open(membership: &Membership, caller: &mut Accepted) -> io::Result<Box<dyn Stream>> {
    caller.read_exact(&mut [0; PREFACE.len()]).await?;
    let mut id = vec![0; caller.read_u8().await?.into()];
    caller.read_exact(&mut id).await?;
    let address = membership.proven_address(NodeId::new(&String::from_utf8_lossy(&id))).await;
    let peer = membership.peers().dialer().plain().connect(address.ok_or(io::ErrorKind::NotFound)?).await?;
    caller.write_u8(CONNECTED).await?;
    caller.flush().await?;
    Ok(peer)
}
