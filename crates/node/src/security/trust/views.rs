//! The JSON of `/mesh/v1/trust`, which the command line shares.

use std::net::SocketAddr;

use embermesh_core::trust::{PlaintextWindow, TrustState};
use serde::{Deserialize, Serialize};

use super::certificates::PrivateKey;
use super::credentials::Credentials;
use super::{CaPin, Keyring, TrustError, Unconfirmed};
use crate::security::api_keys::views::KeyView;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TrustView {
    pub ca_pin: String,
    /// The mesh is being secured in place, and still accepts plaintext.
    pub open: bool,
    /// The mesh addresses from which it does.
    #[serde(default)]
    pub plaintext_peers: Vec<SocketAddr>,
    pub plaintext_until_ms: Option<u64>,
    /// Peers refuse this node as ejected.
    pub ejected: bool,
    /// Nodes from an open mesh whose unsigned registry entries no issuer has listed yet.
    #[serde(default)]
    pub unlisted: Vec<String>,
    pub gossip_key_id: String,
    pub certificate_serial: String,
    pub certificate_expires_ms: u64,
    pub nodes: Vec<NodeView>,
    /// The usable tokens that this node has made.
    pub tokens: Vec<TokenView>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeView {
    pub node_id: String,
    pub instance: String,
    /// `member`, `issuer` or `ejected`.
    pub role: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TokenView {
    pub id: String,
    pub uses_left: usize,
    pub expires_ms: u64,
}

impl TrustView {
    pub(super) fn of(keyring: &Keyring) -> Self {
        let current = keyring.current();
        let membership = current.membership();
        let window = current.state().plaintext_window();
        let nodes = membership.admitted().map(|(identity, _)| {
            let role = match &identity.key {
                key if membership.is_ejected(key) => "ejected",
                key if membership.is_issuer(key) => "issuer",
                _ => "member",
            };
            NodeView { node_id: identity.node.clone(), instance: identity.instance.clone(), role: role.to_owned() }
        });
        let tokens = current.credentials.tokens.usable(membership, keyring.clock.wall_ms()).map(|(id, token)| {
            let uses_left = token.uses.saturating_sub(token.joined.len());
            TokenView { id: id.clone(), uses_left, expires_ms: token.expires_ms }
        });
        Self {
            ca_pin: CaPin::of(membership.authority()).to_string(),
            open: window.is_some(),
            plaintext_peers: window.into_iter().flat_map(PlaintextWindow::peers).collect(),
            plaintext_until_ms: window.map(PlaintextWindow::until_ms),
            ejected: keyring.is_ejected(),
            unlisted: membership.unlisted().map(|identity| identity.node.clone()).collect(),
            gossip_key_id: hex::encode(current.cipher.id),
            certificate_serial: current.leaf.serial.clone(),
            certificate_expires_ms: current.leaf.expires_ms,
            nodes: nodes.collect(),
            tokens: tokens.collect(),
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewToken {
    pub id: String,
    pub token: String,
    /// The mesh address of the node that redeems it.
    pub address: SocketAddr,
    pub uses: usize,
    pub expires_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRequest {
    pub node_id: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RotateRequest {
    pub certificates: bool,
}

/// The answer to a change of the trust state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Changed {
    pub unconfirmed: Unconfirmed,
    /// The pin of the new CA, if the change replaced it.
    pub new_ca_pin: Option<String>,
}

/// The mesh's identity. Its holder can become an issuer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "format", rename = "embermesh-identity-1")]
pub struct Backup {
    pub cluster: String,
    /// Where the members were. The last is the issuer that made the backup.
    pub peers: Vec<SocketAddr>,
    pub(super) authority_key: PrivateKey,
    pub(super) state: TrustState,
}

impl Backup {
    /// The API keys that were valid when the backup was made.
    pub fn api_keys(&self) -> Vec<KeyView> {
        self.state.api_keys.iter().map(|(id, key)| KeyView::of(id, key)).collect()
    }

    pub fn members(&self) -> Vec<&str> {
        self.state.membership.members().map(|member| member.node.as_str()).collect()
    }

    pub(super) fn of(own: &Credentials, peers: Vec<SocketAddr>) -> Result<Self, TrustError> {
        Ok(Self { cluster: own.cluster.clone(), peers, authority_key: own.ca_key()?, state: own.state.clone() })
    }
}
