//! From whom, and for how long, a mesh that is being secured in place takes plaintext.
//!
//! Members merge their windows to what both allow. So a window only ever narrows, and needs no signature.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The time for all nodes of an open mesh to join.
pub const PLAINTEXT_WINDOW_MS: u64 = 3_600_000;

/// The default is closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PlaintextWindow {
    /// The mesh addresses of the open mesh's nodes that have not joined.
    peers: BTreeSet<SocketAddr>,
    until_ms: u64,
}

impl PlaintextWindow {
    pub fn new(peers: impl IntoIterator<Item = SocketAddr>, began_ms: u64) -> Self {
        Self {
            peers: peers.into_iter().map(canonical).collect(),
            until_ms: began_ms.saturating_add(PLAINTEXT_WINDOW_MS),
        }
    }

    pub fn is_open(&self) -> bool {
        !self.peers.is_empty()
    }

    pub fn peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.peers.iter().copied()
    }

    pub fn until_ms(&self) -> u64 {
        self.until_ms
    }

    pub fn has(&self, peer: SocketAddr) -> bool {
        self.peers.contains(&canonical(peer))
    }

    /// For a connection, whose source port tells nothing. On the loopback its source address doesn't either.
    pub fn has_host(&self, host: IpAddr) -> bool {
        let host = host.to_canonical();
        self.peers.iter().any(|peer| peer.ip() == host || peer.ip().is_loopback() && host.is_loopback())
    }

    /// The node at that address is a member now.
    pub fn remove(&mut self, member: SocketAddr) {
        self.peers.remove(&canonical(member));
    }

    pub fn close(&mut self) {
        self.peers.clear();
    }

    pub(super) fn merge(&mut self, theirs: &Self) {
        self.peers.retain(|peer| theirs.peers.contains(peer));
        self.until_ms = self.until_ms.min(theirs.until_ms);
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
