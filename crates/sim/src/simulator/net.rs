//! The node's TCP and UDP interfaces, over turmoil's network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_gossip::{DatagramSocket, Datagrams};
use embermesh_node::peers::net::{Listener, Net, Stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use turmoil::net::{TcpListener, TcpStream, UdpSocket, lookup_host};

/// The delay between two errors of a broken socket. Simulated time must advance for recovery to run.
const BROKEN_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub struct SimulatedNet;

#[async_trait]
impl Net for SimulatedNet {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(SimulatedListener(TcpListener::bind(at).await?)))
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(TcpStream::connect(to).await?))
    }

    /// Calls come from the simulation itself.
    async fn listen_api(&self, _: SocketAddr) -> io::Result<Option<tokio::net::TcpListener>> {
        Ok(None)
    }
}

struct SimulatedListener(TcpListener);

#[async_trait]
impl Listener for SimulatedListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((Box::new(stream), from))
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct SimulatedDatagrams {
    /// The datagrams sent since a recording began.
    recorded: Arc<Mutex<Option<Vec<Vec<u8>>>>>,
    /// No socket works, nor can one be opened.
    broken: watch::Sender<bool>,
}

impl SimulatedDatagrams {
    pub(super) fn record(&self) -> Vec<Vec<u8>> {
        self.recorded.lock().replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn break_down(&self, broken: bool) {
        self.broken.send_replace(broken);
    }

    fn check(&self) -> io::Result<()> {
        if *self.broken.borrow() { Err(io::Error::other("the simulated socket is broken")) } else { Ok(()) }
    }
}

#[async_trait]
impl Datagrams for SimulatedDatagrams {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        self.check()?;
        let socket = UdpSocket::bind(listen).await?;
        Ok(Box::new(SimulatedSocket { socket, datagrams: self.clone() }))
    }

    /// Resolves the names of simulated hosts. The real resolver would run in real time.
    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host(host_port).await?.collect())
    }
}

struct SimulatedSocket {
    socket: UdpSocket,
    datagrams: SimulatedDatagrams,
}

#[async_trait]
impl DatagramSocket for SimulatedSocket {
    async fn send_to(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.datagrams.check()?;
        if let Some(recorded) = &mut *self.datagrams.recorded.lock() {
            recorded.push(datagram.to_vec());
        }
        self.socket.send_to(datagram, to).await.map(drop)
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut broken = self.datagrams.broken.subscribe();
        tokio::select! {
            biased;
            () = async { drop(broken.wait_for(|broken| *broken).await) } => {
                sleep(BROKEN_PAUSE).await;
                Err(io::Error::other("the simulated socket is broken"))
            }
            received = self.socket.recv_from(buffer) => received,
        }
    }
}
