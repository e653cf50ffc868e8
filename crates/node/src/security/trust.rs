//! A secured mesh: identities, mutual TLS and sealed gossip (docs/reference/security.md). The rules are in
//! [`embermesh_core::trust`]. This file has what operators ask of a running node.
//!
//! | file | what lives there |
//! | --- | --- |
//! | `certificates`, `token` | X.509, signatures and join tokens |
//! | `credentials`, `keyring` | what a node stores, and its current copy in memory |
//! | [`enrol`] | how a data folder gets credentials: `init`, `join`, `restore` |
//! | `tls`, `dialer`, `acceptor`, `connections` | making, accepting and cutting connections |
//! | `client`, `service` | the two sides of trust.proto |
//! | `dial_back` | the check that a joiner and its issuer reach each other |
//! | `sealed`, `at_rest` | sealed datagrams; sealed secrets in the store |
//! | `plaintext` | the end of plaintext in a mesh that is secured in place |
//! | `upkeep` | background work: catching up with peers, renewal |

pub(crate) mod acceptor;
mod at_rest;
mod certificates;
mod client;
mod connections;
mod credentials;
mod dial_back;
mod dialer;
pub mod enrol;
mod error;
mod foreign_folder;
mod keyring;
mod plaintext;
pub(crate) mod sealed;
mod service;
mod tls;
mod token;
pub(crate) mod upkeep;
pub mod views;

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::api_keys::ApiKeys;
use embermesh_core::trust::{Fact, Membership};
use futures::future::join_all;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

pub(crate) use certificates::verify;
pub use dialer::Dialer;
pub use error::TrustError;
pub(crate) use keyring::Keyring;
pub use tls::PROVIDER;
pub use token::{CaPin, Token, TokenTerms};

use crate::peers::{Peer, Peers};
use credentials::Credentials;
use views::{Backup, NewToken, TrustView};

/// How long a change waits for a peer's confirmation. Slower peers catch up by themselves.
const CONFIRMATION: Duration = Duration::from_secs(1);
/// How long a new issuer may take to fetch the CA's key.
const PROMOTION: Duration = Duration::from_secs(5);

/// The live members that have not confirmed a change.
pub type Unconfirmed = Vec<String>;

/// A node's part in a secured mesh.
#[derive(Debug)]
pub struct Trust {
    keyring: Arc<Keyring>,
    dialer: Dialer,
    peers: Arc<Peers>,
    /// Set once gossip has had the time to show which nodes of an open mesh are up.
    settled: SetOnce<()>,
}

impl Trust {
    pub(crate) fn new(keyring: Arc<Keyring>, dialer: Dialer, peers: Arc<Peers>) -> Self {
        Self { keyring, dialer, peers, settled: SetOnce::new() }
    }

    pub(crate) fn keyring(&self) -> &Arc<Keyring> {
        &self.keyring
    }

    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    pub fn view(&self) -> TrustView {
        TrustView::of(&self.keyring)
    }

    pub fn api_keys(&self) -> Arc<ApiKeys> {
        self.keyring.current().credentials.state.api_keys.clone()
    }

    /// Serves the node's current certificate to users.
    pub fn api_tls(&self) -> Arc<rustls::ServerConfig> {
        self.keyring.current().api_tls.clone()
    }

    pub fn ca_pem(&self) -> String {
        self.keyring.current().membership().authority().certificate.clone()
    }

    pub fn ca_pin(&self) -> CaPin {
        CaPin::of(self.keyring.current().membership().authority())
    }

    pub async fn change_api_keys<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut ApiKeys) -> T + Send + 'static,
    ) -> Result<(T, Unconfirmed), TrustError> {
        let outcome = self.keyring.change(|own| Ok(change(Arc::make_mut(&mut own.state.api_keys)))).await?;
        Ok((outcome, self.push().await))
    }

    pub async fn create_token(&self, terms: TokenTerms) -> Result<NewToken, TrustError> {
        let (now_ms, address) = (self.keyring.clock.wall_ms(), self.keyring.address);
        self.keyring.change(move |own| own.create_token(terms, address, now_ms)).await
    }

    pub async fn revoke_token(&self, id: String) -> Result<(), TrustError> {
        self.keyring.change(|own| if own.tokens.revoke(&id) { Ok(()) } else { Err(TrustError::NoToken(id)) }).await
    }

    /// Shuts the node out and replaces the gossip key. If it is an issuer, the CA is replaced too.
    pub async fn eject(&self, node: String) -> Result<Unconfirmed, TrustError> {
        // Another issuer may just have admitted a node, or replaced the CA. A new CA vouches only for the nodes
        // that are listed here, so before that all members are asked.
        let current = self.keyring.current();
        let is_issuer = |name: &str| current.membership().issuers().any(|issuer| issuer.node == name);
        let replaces_ca = is_issuer(&node);
        self.exchange_with(CONFIRMATION / 2, |name, peer| {
            peer.live && name != node && (replaces_ca || is_issuer(name))
        })
        .await;
        self.change(move |own| own.eject(&node)).await
    }

    /// Fails if the node can't be ejected, or only with a new CA. Changes nothing.
    pub fn check_ejection_keeps_ca(&self, node: &str) -> Result<(), TrustError> {
        let current = self.keyring.current();
        let mut without_node = current.credentials.clone();
        without_node.eject(node)?;
        let is_kept = without_node.membership().authority().key == current.membership().authority().key;
        if is_kept { Ok(()) } else { Err(TrustError::ReplacesCa(node.to_owned())) }
    }

    /// Replaces the gossip key. With `certificates`, every node also renews its certificate.
    pub async fn rotate(&self, certificates: bool) -> Result<Unconfirmed, TrustError> {
        self.change(move |own| {
            own.state.renewals = own.state.renewals.saturating_add(certificates.into());
            own.state.rotate(random()?);
            Ok(())
        })
        .await
    }

    /// Makes a member an issuer. It counts as unconfirmed until it has fetched the CA's key.
    pub async fn add_issuer(&self, node: String) -> Result<Unconfirmed, TrustError> {
        let name = node.clone();
        self.change(move |own| own.add_issuer(&name)).await?;
        let promoted = async {
            let at = self.peers.mesh_addr(&node)?;
            while !client::is_issuer(self.dialer(), &self.keyring, at).await {
                sleep(PROMOTION / 50).await;
            }
            Some(())
        };
        let is_own = node == self.keyring.current().leaf.identity.node;
        Ok(if is_own || timeout(PROMOTION, promoted).await == Ok(Some(())) { Vec::new() } else { vec![node] })
    }

    /// Ends plaintext in a mesh that is being secured in place.
    pub async fn seal(&self) -> Result<Unconfirmed, TrustError> {
        self.change(|own| own.declare(Fact::Sealed)).await
    }

    pub fn backup(&self) -> Result<Backup, TrustError> {
        let current = self.keyring.current();
        let peers = self.peers.live_addresses().into_iter().chain([self.keyring.address]).collect();
        Backup::of(&current.credentials, peers)
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut Credentials) -> Result<(), TrustError> + Send + 'static,
    ) -> Result<Unconfirmed, TrustError> {
        self.keyring.change(change).await?;
        Ok(self.push().await)
    }

    async fn push(&self) -> Unconfirmed {
        self.exchange_with(CONFIRMATION, |_, peer| peer.live).await
    }

    /// Exchanges the state with the chosen members.
    async fn exchange_with(&self, patience: Duration, choose: impl Fn(&str, &Peer) -> bool) -> Unconfirmed {
        let (current, mut peers) = (self.keyring.current(), self.peers.all());
        peers.retain(|(id, peer)| choose(id.as_str(), peer) && may_be_member(current.membership(), id.as_str()));
        let exchanges = peers.into_iter().map(|(id, peer)| async move {
            let answered = client::exchange(self.dialer(), &self.keyring, vec![peer.mesh], patience).await;
            (!answered.iter().any(|node| node == id.as_str())).then(|| id.to_string())
        });
        join_all(exchanges).await.into_iter().flatten().collect()
    }
}

/// In a sealed mesh, a peer that is not listed has just joined at another issuer.
fn may_be_member(membership: &Membership, node: &str) -> bool {
    membership.has_member(node) || !membership.is_open() && membership.admitted().all(|(known, _)| known.node != node)
}

/// Draws through libc, which the simulator replaces with its seed.
fn random<const N: usize>() -> Result<[u8; N], TrustError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(TrustError::crypto)?;
    Ok(bytes)
}
