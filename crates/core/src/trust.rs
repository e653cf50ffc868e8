//! The rules of a secured mesh: who is a member, and how two nodes merge what they know of that.
//!
//! Keys, signatures and certificates are opaque text here. The node does the cryptography.

mod authorship;
mod handshakes;
mod membership;
mod plaintext;
mod replay;
#[cfg(test)]
mod tests;
mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub use authorship::MOST_INHERITED;
pub use handshakes::HandshakeBudget;
pub use membership::{Authority, Fact, Identity, Membership, Presented, Standing, Verify};
pub use plaintext::{PLAINTEXT_WINDOW_MS, PlaintextWindow};
pub use replay::{BootId, Freshness, ReplayWindows};
pub use tokens::{JoinRefusal, TokenRecord, Tokens};

use crate::api_keys::ApiKeys;

/// One merge raises a counter by this much at most, so that no member can exhaust the counter and block rotations.
const MOST_AHEAD: u64 = 1 << 16;

/// The state that all members replicate.
#[derive(Debug, Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TrustState {
    pub membership: Membership,
    pub gossip_key: GossipKey,
    /// Raised to make every node renew its certificate.
    pub renewals: u64,
    pub api_keys: Arc<ApiKeys>,
    /// While the mesh is being secured in place. A member that does not know the field drops it.
    #[cfg_attr(feature = "serde", serde(default, skip_serializing_if = "Option::is_none"))]
    pub plaintext: Option<PlaintextWindow>,
}

/// The key that seals gossip. Of two, the greater one wins, in the order of the fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct GossipKey {
    /// The ejections that its maker knew of. No rotation by a node that missed an ejection can undo it.
    pub ejections: usize,
    pub generation: u64,
    pub secret: [u8; 32],
}

impl std::fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GossipKey").field("generation", &self.generation).finish_non_exhaustive()
    }
}

impl TrustState {
    /// Merges the states of peers. Memberships come first, so nothing unsigned is taken from a peer that any of the
    /// others knows to be ejected.
    pub fn merge(&mut self, states: &[(Presented, Self)], verify: Verify) {
        for (_, theirs) in states {
            self.membership.merge(&theirs.membership, verify);
        }
        let bounded = |theirs: u64, own: u64| theirs.min(own.saturating_add(MOST_AHEAD));
        for (_, theirs) in states.iter().filter(|(sender, _)| self.membership.includes(sender)) {
            if theirs.gossip_key > self.gossip_key && theirs.gossip_key.ejections <= self.membership.ejections() {
                let generation = bounded(theirs.gossip_key.generation, self.gossip_key.generation);
                self.gossip_key = GossipKey { generation, ..theirs.gossip_key };
            }
            self.renewals = self.renewals.max(bounded(theirs.renewals, self.renewals));
            Arc::make_mut(&mut self.api_keys).merge(&theirs.api_keys);
            if let Some(window) = &theirs.plaintext {
                self.plaintext.get_or_insert_with(|| window.clone()).merge(window);
            }
        }
    }

    /// `None` if no peer may use plaintext.
    pub fn plaintext_window(&self) -> Option<&PlaintextWindow> {
        self.plaintext.as_ref().filter(|window| window.is_open() && self.membership.is_open())
    }

    /// Whether gossip with the node at that mesh address, and connections to it, may be plaintext.
    pub fn allows_plaintext(&self, peer: SocketAddr) -> bool {
        self.plaintext_window().is_some_and(|window| window.has(peer))
    }

    /// Whether a connection from that host may be plaintext.
    pub fn allows_plaintext_from(&self, host: IpAddr) -> bool {
        self.plaintext_window().is_some_and(|window| window.has_host(host))
    }

    /// Whether an ejected node may know the gossip key.
    pub fn gossip_key_is_exposed(&self) -> bool {
        self.gossip_key.ejections < self.membership.ejections()
    }

    pub fn rotate(&mut self, secret: [u8; 32]) {
        self.gossip_key = GossipKey {
            ejections: self.membership.ejections(),
            generation: self.gossip_key.generation.wrapping_add(1),
            secret,
        };
    }
}
