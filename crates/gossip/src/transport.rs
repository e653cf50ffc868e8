//! The transport below chitchat. It adds Embermesh's header and counts traffic. `trust::sealed` encrypts below it.
//!
//! Each datagram is `EMBR`, a format version, eight bytes of the hash of the cluster's name, then a chitchat message.
//! Foreign, newer, malformed and harmful datagrams are counted by reason and dropped. No input ends the gossip task.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::counters::{DropReason, GossipCounters};
use crate::roster::Roster;
use crate::seeds::SeedTable;
use crate::udp::KernelBuffer;
use crate::wire::{self, Kind};

/// Opens sockets and resolves names. Production uses [`super::UdpDatagrams`]; tests and simulations bring their own.
#[async_trait]
pub trait Datagrams: Send + Sync + 'static {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>>;

    /// The addresses of a seed given as `host:port`.
    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(host_port).await?.collect())
    }
}

/// An open socket; closed when dropped.
#[async_trait]
pub trait DatagramSocket: Send + Sync + 'static {
    /// Errors are counted and otherwise ignored: gossip will try again by itself.
    async fn send_to(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()>;

    /// Must be cancel-safe. After several consecutive errors the socket is considered broken and is reopened.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// The socket's receive buffer in the kernel, if it has one.
    fn kernel_buffer(&self) -> Option<KernelBuffer> {
        None
    }
}

pub(super) const HEADER_BYTES: usize = 13;
const MAGIC: [u8; 4] = *b"EMBR";
const FORMAT_VERSION: u8 = 1;
/// The largest UDP payload over IPv4.
const MAX_DATAGRAM_BYTES: usize = 65_507;
/// UDP sends wait only while the socket's buffer is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ERRORS_IN_A_ROW: u32 = 16;

/// What the transport shares with the gossip task.
#[derive(Debug)]
pub(super) struct Wiring {
    pub(super) cluster: String,
    pub(super) counters: GossipCounters,
    pub(super) roster: Mutex<Roster>,
    pub(super) seeds: Mutex<SeedTable>,
    /// Notified for every Ack sent. An Ack is the last step of sending this node's changes.
    pub(super) ack_sent: Notify,
    /// The receive buffer of the open socket.
    pub(super) kernel_buffer: Mutex<Option<KernelBuffer>>,
}

/// chitchat's view of [`Datagrams`], for one incarnation of this node.
pub(super) struct Seam {
    datagrams: Arc<dyn Datagrams>,
    wiring: Arc<Wiring>,
    me: Vec<u8>,
    interval: Duration,
}

impl Seam {
    /// `interval` is the time between two rounds.
    pub(super) fn new(datagrams: Arc<dyn Datagrams>, wiring: Arc<Wiring>, me: &ChitchatId, interval: Duration) -> Self {
        Self { datagrams, wiring, me: me.serialize_to_vec(), interval }
    }
}

#[async_trait]
impl Transport for Seam {
    async fn open(&self, listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.datagrams.open(listen).await?;
        *self.wiring.kernel_buffer.lock() = socket.kernel_buffer();
        Ok(Box::new(SeamSocket {
            socket,
            header: header(&self.wiring.cluster),
            wiring: self.wiring.clone(),
            me: self.me.clone(),
            outgoing: Vec::new(),
            incoming: vec![0; MAX_DATAGRAM_BYTES + 1].into_boxed_slice(),
            errors_in_a_row: 0,
            limiter: RoundLimiter { interval: self.interval, free_at: Instant::now(), round: 0, is_sent: true },
        }))
    }
}

struct SeamSocket {
    socket: Box<dyn DatagramSocket>,
    header: [u8; HEADER_BYTES],
    wiring: Arc<Wiring>,
    me: Vec<u8>,
    outgoing: Vec<u8>,
    incoming: Box<[u8]>,
    errors_in_a_row: u32,
    limiter: RoundLimiter,
}

/// After a pause of this process, chitchat runs all missed rounds at once. Only two are sent. The others would repeat
/// them and fill the peers' buffers.
struct RoundLimiter {
    interval: Duration,
    /// The time at which the rounds sent so far would have ended at the normal pace.
    free_at: Instant,
    round: u64,
    is_sent: bool,
}

impl RoundLimiter {
    fn sends(&mut self, round: u64) -> bool {
        if self.round != round {
            let now = Instant::now();
            self.round = round;
            self.is_sent = self.free_at <= now + self.interval;
            if self.is_sent {
                self.free_at = self.free_at.max(now) + self.interval;
            }
        }
        self.is_sent
    }
}

#[async_trait]
impl Socket for SeamSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.outgoing.clear();
        self.outgoing.extend_from_slice(&self.header);
        message.serialize(&mut self.outgoing);
        if matches!(message, ChitchatMessage::Syn { .. })
            && let Some(round) = wire::round(&self.outgoing[HEADER_BYTES..], &self.me)
            && !self.limiter.sends(round)
        {
            return Ok(());
        }
        let is_ack = matches!(message, ChitchatMessage::Ack { .. });
        let failure = if self.outgoing.len() > MAX_DATAGRAM_BYTES {
            Some(io::Error::other(format!("{} bytes do not fit into a datagram", self.outgoing.len())))
        } else {
            match timeout(SEND_TIMEOUT, self.socket.send_to(to, &self.outgoing)).await {
                Ok(result) => result.err(),
                Err(_) => Some(io::ErrorKind::TimedOut.into()),
            }
        };
        match failure {
            None => {
                self.wiring.counters.update(|stats| {
                    stats.sent_messages += 1;
                    stats.sent_bytes += self.outgoing.len() as u64;
                    stats.sent_acks += u64::from(is_ack);
                });
                if is_ack {
                    self.wiring.ack_sent.notify_waiters();
                }
            }
            // The error is not returned, because chitchat would log a warning for each peer in each round.
            Some(error) => {
                self.wiring.counters.update(|stats| stats.send_errors += 1);
                tracing::debug!(%to, %error, "gossip not sent");
            }
        }
        Ok(())
    }

    /// Cancel-safe: dropping the future at its only await loses no datagram.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (length, from) = match self.socket.recv_from(&mut self.incoming).await {
                Ok(received) => received,
                Err(error) => {
                    self.wiring.counters.update(|stats| stats.receive_errors += 1);
                    self.errors_in_a_row += 1;
                    if self.errors_in_a_row >= MAX_ERRORS_IN_A_ROW {
                        return Err(error.into());
                    }
                    continue;
                }
            };
            self.errors_in_a_row = 0;
            self.wiring.counters.update(|stats| {
                stats.received_messages += 1;
                stats.received_bytes += length as u64;
            });
            let datagram = &self.incoming[..length.min(self.incoming.len())];
            match accept(datagram, &self.header, &self.wiring, &self.me) {
                Ok(message) => {
                    self.wiring.seeds.lock().heard(from);
                    return Ok((from, message));
                }
                Err(reason) => {
                    self.wiring.counters.update(|stats| stats.dropped[reason as usize] += 1);
                    tracing::debug!(%from, length, reason = reason.name(), "gossip dropped");
                }
            }
        }
    }
}

pub(super) fn header(cluster: &str) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&MAGIC);
    header[4] = FORMAT_VERSION;
    header[5..].copy_from_slice(&blake3::hash(cluster.as_bytes()).as_bytes()[..8]);
    header
}

/// Validates and decodes a datagram, omitting the digest entries that the roster refuses.
pub(super) fn accept(
    datagram: &[u8],
    header: &[u8; HEADER_BYTES],
    wiring: &Wiring,
    me: &[u8],
) -> Result<ChitchatMessage, DropReason> {
    let body = behind_header(datagram, header)?;
    let inspected = wire::inspect(body, &wiring.cluster, me)?;
    let now = Instant::now();
    let mut roster = wiring.roster.lock();
    let keep: Vec<bool> = inspected.entries.iter().map(|entry| roster.admits(&body[entry.id.clone()], now)).collect();
    drop(roster);
    let refused = keep.iter().filter(|kept| !**kept).count();
    let message = if refused == 0 {
        whole(body)
    } else {
        wiring.counters.update(|stats| stats.refused_nodes += refused as u64);
        whole(&wire::without_entries(body, &inspected.entries, &keep))
    }?;
    let same_kind = matches!(
        (&message, inspected.kind),
        (ChitchatMessage::Syn { .. }, Kind::Syn)
            | (ChitchatMessage::SynAck { .. }, Kind::SynAck)
            | (ChitchatMessage::Ack { .. }, Kind::Ack)
    );
    if same_kind { Ok(message) } else { Err(DropReason::Malformed) }
}

fn behind_header<'a>(datagram: &'a [u8], header: &[u8; HEADER_BYTES]) -> Result<&'a [u8], DropReason> {
    let shared = datagram.len().min(MAGIC.len());
    if datagram[..shared] != MAGIC[..shared] {
        return Err(DropReason::Foreign);
    }
    let Some((theirs, body)) = datagram.split_at_checked(HEADER_BYTES) else {
        return Err(DropReason::Truncated);
    };
    if theirs[4] != header[4] {
        return Err(DropReason::Format);
    }
    if theirs != header { Err(DropReason::Cluster) } else { Ok(body) }
}

fn whole(mut body: &[u8]) -> Result<ChitchatMessage, DropReason> {
    let message = ChitchatMessage::deserialize(&mut body).map_err(|_| DropReason::Malformed)?;
    if body.is_empty() { Ok(message) } else { Err(DropReason::Malformed) }
}
