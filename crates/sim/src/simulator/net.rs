//! The node's TCP and UDP interfaces, over turmoil's network. Datagram faults are injected here, because turmoil can't
//! duplicate datagrams or drop only them.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use embermesh_gossip::{DatagramSocket, Datagrams};
use embermesh_node::peers::net::{Listener, Net, Stream};
use tokio::sync::watch;
use tokio::time::sleep;
use turmoil::net::{TcpListener, TcpStream, UdpSocket, lookup_host};

use super::observer::Observer;
use crate::rng::Rng;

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

/// The faults applied to a node's outgoing datagrams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatagramFaults {
    /// Percent that are lost.
    pub loss: u64,
    /// Percent that come twice.
    pub twice: u64,
    /// The largest delay of a datagram. Later datagrams may overtake it.
    pub late_ms: u64,
}

#[derive(Debug, Clone)]
pub(super) struct SimulatedDatagrams {
    state: Arc<Mutex<State>>,
    /// No socket works, nor can one be opened.
    broken: watch::Sender<bool>,
    observer: Arc<Observer>,
}

#[derive(Debug)]
struct State {
    faults: DatagramFaults,
    random: Rng,
    /// The datagrams sent since a recording began.
    recorded: Option<Vec<Vec<u8>>>,
}

impl SimulatedDatagrams {
    pub(super) fn new(random: Rng, observer: Arc<Observer>) -> Self {
        let state = Arc::new(Mutex::new(State { faults: DatagramFaults::default(), random, recorded: None }));
        Self { state, broken: watch::Sender::new(false), observer }
    }

    pub(super) fn set(&self, faults: DatagramFaults) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).faults = faults;
    }

    pub(super) fn record(&self) -> Vec<Vec<u8>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).recorded.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn break_down(&self, broken: bool) {
        self.broken.send_replace(broken);
    }

    fn check(&self) -> io::Result<()> {
        if *self.broken.borrow() { Err(io::Error::other("the simulated socket is broken")) } else { Ok(()) }
    }

    /// How late each copy of the next datagram is.
    fn copies(&self) -> Vec<Duration> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let State { faults, random, .. } = &mut *state;
        if *faults == DatagramFaults::default() {
            return vec![Duration::ZERO];
        }
        let copies = if random.chance(faults.loss) { 0 } else { 1 + usize::from(random.chance(faults.twice)) };
        self.observer.note(["gossip: lost", "gossip: late", "gossip: twice"][copies]);
        (0..copies).map(|_| Duration::from_millis(random.below(faults.late_ms + 1))).collect()
    }
}

#[async_trait]
impl Datagrams for SimulatedDatagrams {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        self.check()?;
        let socket = Arc::new(UdpSocket::bind(listen).await?);
        Ok(Box::new(SimulatedSocket { socket, datagrams: self.clone() }))
    }

    /// Resolves the names of simulated hosts. The real resolver would run in real time.
    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host(host_port).await?.collect())
    }
}

struct SimulatedSocket {
    socket: Arc<UdpSocket>,
    datagrams: SimulatedDatagrams,
}

#[async_trait]
impl DatagramSocket for SimulatedSocket {
    async fn send_to(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.datagrams.check()?;
        if let Some(recorded) = &mut self.datagrams.state.lock().unwrap_or_else(PoisonError::into_inner).recorded {
            recorded.push(datagram.to_vec());
        }
        for late in self.datagrams.copies() {
            if late.is_zero() {
                self.socket.send_to(datagram, to).await?;
                continue;
            }
            // A delayed datagram is lost if its socket closes first, as in a crash.
            let (socket, datagram) = (Arc::downgrade(&self.socket), datagram.to_vec());
            tokio::spawn(async move {
                sleep(late).await;
                if let Some(socket) = socket.upgrade() {
                    socket.send_to(&datagram, to).await.ok();
                }
            });
        }
        Ok(())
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
