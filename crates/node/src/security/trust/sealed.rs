//! Seals gossip with XChaCha20-Poly1305, below the transport: nothing unauthenticated reaches chitchat.
//!
//! ```text
//! authenticated  "EMBR" 2 | key id (4) | nonce: sender's boot id (16), counter (8)
//! encrypted      kind (1) | receiver's boot id (16) | route (8) | payload
//!                tag (16)
//! ```
//!
//! A receiver accepts only datagrams that name its boot id (see `ReplayWindows`), and answers others with a `WELCOME`. At
//! the first contact, the sender holds its datagram back and sends a `HELLO`. The route is a hash of the address that the
//! sender used. A `WELCOME` repeats it, because behind NAT the answer may come from another address.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use embermesh_core::trust::{BootId, Freshness, ReplayWindows};
use embermesh_gossip::{DatagramSocket, Datagrams, KernelBuffer};
use embermesh_host::aead::{Aead, NONCE_BYTES, TAG_BYTES};

use super::keyring::Keyring;
use super::random;
use crate::driver::CoreMutex;
use crate::telemetry::metrics::security::Refusal;

const MAGIC: &[u8] = b"EMBR\x02";
const NONCE_AT: usize = MAGIC.len() + 4;
const CLEAR_BYTES: usize = NONCE_AT + NONCE_BYTES;
const PAYLOAD_AT: usize = CLEAR_BYTES + 25;

const DATA: u8 = 0;
const HELLO: u8 = 1;
const WELCOME: u8 = 2;

const MOST_ADDRESSES: usize = 4096;
const MOST_HELD: usize = 64;

type Route = [u8; 8];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    sender: BootId,
    counter: u64,
    kind: u8,
    receiver: BootId,
    route: Route,
}

#[derive(Debug)]
pub(super) struct Cipher {
    pub(super) id: [u8; 4],
    aead: Aead,
}

impl Cipher {
    pub(super) fn new(key: &[u8; 32]) -> Self {
        Self { id: field(&blake3::derive_key("embermesh gossip key id", key), 0), aead: Aead::new(key) }
    }

    fn seal(&self, Header { sender, counter, kind, receiver, route }: Header, payload: &[u8]) -> Vec<u8> {
        let mut datagram =
            [MAGIC, &self.id, &sender, &counter.to_be_bytes(), &[kind], &receiver, &route, payload].concat();
        let (clear, secret) = datagram.split_at_mut(CLEAR_BYTES);
        let tag = self.aead.seal(&field(clear, NONCE_AT), clear, secret);
        datagram.extend(tag);
        datagram
    }

    /// Decrypts in place.
    fn open(&self, datagram: &mut [u8]) -> Result<Header, Refusal> {
        if !datagram.starts_with(MAGIC) || datagram.len() < PAYLOAD_AT + TAG_BYTES {
            return Err(Refusal::DatagramUnsealed);
        }
        if datagram[MAGIC.len()..NONCE_AT] != self.id {
            return Err(Refusal::DatagramKey);
        }
        let (clear, rest) = datagram.split_at_mut(CLEAR_BYTES);
        let (secret, tag) = rest.split_at_mut(rest.len() - TAG_BYTES);
        let nonce = &field(clear, NONCE_AT);
        let secret = self.aead.open(nonce, clear, secret, &field(tag, 0)).ok_or(Refusal::DatagramForged)?;
        let (sender, counter) = (field(nonce, 0), u64::from_be_bytes(field(nonce, 16)));
        Ok(Header { sender, counter, kind: secret[0], receiver: field(secret, 1), route: field(secret, 17) })
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

fn route_to(address: SocketAddr) -> Route {
    field(blake3::hash(address.to_string().as_bytes()).as_bytes(), 0)
}

pub(crate) struct SealedDatagrams {
    pub(crate) inner: Arc<dyn Datagrams>,
    pub(crate) keyring: Arc<Keyring>,
}

#[async_trait]
impl Datagrams for SealedDatagrams {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        let (inner, keyring) = (self.inner.open(listen).await?, self.keyring.clone());
        let links = keyring.handshakes.sibling(Links::new()?);
        Ok(Box::new(SealedSocket { inner, keyring, links }))
    }

    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        self.inner.resolve(host_port).await
    }
}

struct SealedSocket {
    inner: Box<dyn DatagramSocket>,
    keyring: Arc<Keyring>,
    links: CoreMutex<Links>,
}

/// All that belongs to one boot id.
struct Links {
    windows: ReplayWindows,
    counter: u64,
    receivers: BTreeMap<Route, BootId>,
    /// The latest payload for each address that has not answered its `HELLO`.
    held: BTreeMap<Route, (SocketAddr, Vec<u8>)>,
}

impl Links {
    fn new() -> io::Result<Self> {
        let windows = ReplayWindows::new(random().map_err(io::Error::other)?);
        Ok(Self { windows, counter: 0, receivers: BTreeMap::new(), held: BTreeMap::new() })
    }

    fn hold(&mut self, to: SocketAddr, payload: &[u8]) {
        if self.held.len() >= MOST_HELD {
            self.held.clear();
        }
        self.held.insert(route_to(to), (to, payload.to_vec()));
    }

    fn receive(&mut self, header: Header, from: SocketAddr) -> io::Result<Freshness> {
        if self.windows.is_full() || self.receivers.len() >= MOST_ADDRESSES {
            *self = Self::new()?;
        }
        let freshness = self.windows.check(header.sender, header.counter, header.receiver);
        if freshness == Freshness::Fresh {
            self.receivers.insert(if header.kind == WELCOME { header.route } else { route_to(from) }, header.sender);
        }
        Ok(freshness)
    }
}

impl SealedSocket {
    async fn send(&self, to: SocketAddr, kind: u8, receiver: BootId, route: Route, payload: &[u8]) -> io::Result<()> {
        let header = {
            let mut links = self.links.lock();
            links.counter += 1;
            Header { sender: links.windows.boot_id(), counter: links.counter, kind, receiver, route }
        };
        self.inner.send_to(to, &self.keyring.current().cipher.seal(header, payload)).await
    }

    /// Whether an authentic datagram has a payload for gossip. An answer that is lost here is asked for again.
    async fn handle(&self, header: Header, from: SocketAddr) -> io::Result<bool> {
        let freshness = self.links.lock().receive(header, from)?;
        if freshness == Freshness::Replayed || freshness == Freshness::Misaddressed && header.kind != HELLO {
            self.keyring.metrics.refused(Refusal::DatagramReplayed);
        }
        match (freshness, header.kind) {
            (Freshness::Fresh, DATA) => return Ok(true),
            (Freshness::Fresh, WELCOME) => {
                let held = self.links.lock().held.remove(&header.route);
                if let Some((to, payload)) = held {
                    self.send_to(to, &payload).await.ok();
                }
            }
            (Freshness::Misaddressed, DATA | HELLO) => {
                self.send(from, WELCOME, header.sender, header.route, &[]).await.ok();
            }
            _ => {}
        }
        Ok(false)
    }

    fn refuse(&self, why: Refusal, from: SocketAddr) {
        self.keyring.metrics.refused(why);
        let mut senders = self.keyring.other_keys.lock();
        if why != Refusal::DatagramForged && senders.len() < MOST_ADDRESSES {
            senders.insert(SocketAddr::new(from.ip().to_canonical(), from.port()));
        }
    }
}

#[async_trait]
impl DatagramSocket for SealedSocket {
    async fn send_to(&self, to: SocketAddr, payload: &[u8]) -> io::Result<()> {
        if self.keyring.current().state().allows_plaintext(to) {
            return self.inner.send_to(to, payload).await;
        }
        let route = route_to(to);
        let receiver = self.links.lock().receivers.get(&route).copied();
        match receiver {
            Some(receiver) => self.send(to, DATA, receiver, route, payload).await,
            None => {
                self.links.lock().hold(to, payload);
                self.send(to, HELLO, BootId::default(), route, &[]).await
            }
        }
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let (length, from) = self.inner.recv_from(buffer).await?;
            let (current, length) = (self.keyring.current(), length.min(buffer.len()));
            match current.cipher.open(&mut buffer[..length]) {
                Ok(header) => {
                    if self.handle(header, from).await? {
                        buffer.copy_within(PAYLOAD_AT..length - TAG_BYTES, 0);
                        return Ok((length - PAYLOAD_AT - TAG_BYTES, from));
                    }
                }
                Err(Refusal::DatagramUnsealed) if self.keyring.dial_backs.take_answer(&buffer[..length]) => {}
                Err(Refusal::DatagramUnsealed) if current.state().allows_plaintext(from) => {
                    return Ok((length, from));
                }
                Err(why) => self.refuse(why, from),
            }
        }
    }

    fn kernel_buffer(&self) -> Option<KernelBuffer> {
        self.inner.kernel_buffer()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const HEADER: Header = Header { sender: [2; 16], counter: 3, kind: DATA, receiver: [4; 16], route: [5; 8] };

    /// Nodes of other versions must open it. The bytes are libsodium's.
    #[test]
    fn a_datagram_has_the_documented_layout() {
        let clear = "454d425202ae2a9f6f020202020202020202020202020202020000000000000003";
        let secret = "c157ded9abda0edd2da55d10a8160384fdfb071c8945810e0c10fd21600f66646c11d54cd1a81e82cc15762487c907de";
        assert_eq!(hex::encode(Cipher::new(&[1; 32]).seal(HEADER, b"payload")), [clear, secret].concat());
    }

    #[test]
    fn a_datagram_opens_only_whole_unchanged_and_under_its_key() {
        let cipher = Cipher::new(&[1; 32]);
        let sealed = cipher.seal(HEADER, b"payload");
        assert_eq!(cipher.open(&mut sealed.clone()), Ok(HEADER));
        assert_eq!(Cipher::new(&[9; 32]).open(&mut sealed.clone()), Err(Refusal::DatagramKey));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(cipher.open(&mut changed).is_err() && cipher.open(&mut sealed.clone()[..at]).is_err(), "byte {at}");
        }
    }
}
