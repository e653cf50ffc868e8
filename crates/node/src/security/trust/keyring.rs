//! A running node's credentials. Readers take an immutable snapshot; changes happen one at a time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_core::trust::{HandshakeBudget, Membership, PlaintextWindow, Presented, TrustState};
use embermesh_host::blocking::Blocking;
use embermesh_host::clock::Clock;
use embermesh_host::data_dir::{CREDENTIALS, DataDir};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::certificates::{self, Leaf};
use super::connections::Connections;
use super::credentials::{self, Credentials, to_json};
use super::dial_back::DialBacks;
use super::sealed::Cipher;
use super::{TrustError, plaintext, tls, verify};
use crate::config::NodeConfig;
use crate::driver::CoreMutex;
use crate::peers::MAX_MESSAGE_BYTES;
use crate::telemetry::metrics::security::TrustMetrics;

/// The state must always fit into one message, or a member could block its own ejection.
const MOST_API_KEY_BYTES: usize = MAX_MESSAGE_BYTES / 2;
const DISK_PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Keyring {
    pub(crate) metrics: TrustMetrics,
    pub(super) clock: Clock,
    /// The node's advertised mesh address.
    pub(super) address: SocketAddr,
    pub(super) connections: Connections,
    pub(super) dial_backs: DialBacks,
    pub(super) handshakes: CoreMutex<HandshakeBudget>,
    /// Senders of datagrams under another gossip key, since the upkeep last looked.
    pub(super) other_keys: Mutex<BTreeSet<SocketAddr>>,
    /// The last member that this node connected to called it ejected.
    pub(super) is_ejected: AtomicBool,
    current: watch::Sender<Arc<Snapshot>>,
    changing: Arc<tokio::sync::Mutex<()>>,
    /// The disk lags behind the snapshot.
    is_unstored: AtomicBool,
    data_dir: PathBuf,
    pub(super) blocking: Blocking,
}

/// The credentials at one moment, with what is derived from them.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(super) credentials: Credentials,
    pub(super) leaf: Leaf,
    /// The index of the CA that signed the leaf.
    pub(super) authority: usize,
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) peer_tls: Arc<ServerConfig>,
    pub(super) api_tls: Arc<ServerConfig>,
    pub(super) cipher: Cipher,
    /// Equal on nodes with the same state.
    pub(crate) digest: String,
}

impl Snapshot {
    pub(super) fn new(credentials: Credentials) -> Result<Self, TrustError> {
        let TrustState { membership, gossip_key, renewals, api_keys, plaintext } = &credentials.state;
        let foreign = || TrustError::crypto("the certificate is not this node's, or not of this mesh");
        let leaf = Leaf::parse(&certificates::der(&credentials.certificate.pem)?);
        let leaf = leaf.filter(|leaf| leaf.identity == credentials.identity).ok_or_else(foreign)?;
        let authority = leaf.authority(membership).ok_or_else(foreign)?;
        let ca = certificates::der(&membership.authorities().nth(authority).ok_or_else(foreign)?.certificate)?;
        let certified = credentials.key.with_chain(vec![leaf.der.clone(), ca])?;
        // Signatures are left out: two issuers sign the same fact differently.
        let facts: Vec<_> = membership.facts().collect();
        let mut digested = to_json(&(&membership.authority().key, facts, gossip_key, renewals, api_keys))?;
        if let Some(window) = plaintext {
            digested.extend(to_json(window)?);
        }
        let digest = blake3::hash(&digested);
        Ok(Self {
            peer_tls: tls::peer_server(certified.clone())?,
            api_tls: tls::api_server(certified.clone())?,
            cipher: Cipher::new(&gossip_key.secret),
            digest: hex::encode(&digest.as_bytes()[..8]),
            credentials,
            leaf,
            authority,
            certified,
        })
    }

    pub(crate) fn membership(&self) -> &Membership {
        self.credentials.membership()
    }

    pub(crate) fn state(&self) -> &TrustState {
        &self.credentials.state
    }

    /// Signs as this node.
    pub(crate) fn sign(&self, text: &[u8]) -> Result<String, TrustError> {
        self.credentials.key.sign(text)
    }
}

impl Keyring {
    /// Returns `None` for the data folder of an open mesh.
    pub(crate) fn load(
        config: &NodeConfig,
        folder: &DataDir,
        clock: Clock,
        blocking: Blocking,
        metrics: TrustMetrics,
        on_core_panic: fn(),
    ) -> Result<Option<Arc<Self>>, TrustError> {
        let Some(mut own) = Credentials::load(folder.path())? else { return Ok(None) };
        let damaged = |reason| TrustError::Damaged { path: credentials::path(folder.path(), CREDENTIALS), reason };
        if own.identity.node != config.node.id || own.identity.instance != folder.instance().to_string() {
            return Err(damaged(format!("it was made for another data folder, of node `{}`", own.identity.node)));
        }
        let stored_window = own.state.plaintext.clone();
        plaintext::narrow_at_start(&mut own, config.listen.advertised(), folder.path(), clock.wall_ms());
        let is_unstored = own.state.plaintext != stored_window && own.store(folder.path()).is_err();
        Ok(Some(Arc::new(Self {
            current: watch::Sender::new(Arc::new(Snapshot::new(own).map_err(|error| damaged(error.to_string()))?)),
            metrics,
            clock,
            address: config.listen.advertised(),
            connections: Connections::default(),
            dial_backs: DialBacks::default(),
            handshakes: CoreMutex::new(HandshakeBudget::default(), on_core_panic),
            other_keys: Mutex::default(),
            is_ejected: AtomicBool::new(false),
            changing: Arc::default(),
            is_unstored: AtomicBool::new(is_unstored),
            data_dir: folder.path().to_owned(),
            blocking,
        })))
    }

    pub(crate) fn current(&self) -> Arc<Snapshot> {
        self.current.borrow().clone()
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.is_ejected.load(Ordering::Relaxed)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.current.subscribe()
    }

    /// Makes a change that takes effect once it is on disk, or not at all.
    pub(super) async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Credentials) -> Result<T, TrustError> + Send + 'static,
    ) -> Result<T, TrustError> {
        self.exclusively(|keyring| {
            let (outcome, next) = keyring.prepare(change)?;
            if let Some(next) = next {
                next.credentials.store(&keyring.data_dir)?;
                keyring.publish(next);
            }
            Ok(outcome)
        })
        .await
    }

    /// Merges the states of peers. That takes effect before it is on disk: a full disk must not hold up an ejection.
    pub(super) async fn merge(self: &Arc<Self>, states: Vec<(Presented, TrustState)>) -> Result<(), TrustError> {
        self.change_then_store(move |own| {
            for (peer, _) in states.iter().filter(|(_, theirs)| own.membership().has_forked_from(&theirs.membership)) {
                let peer = &peer.identity.node;
                tracing::error!(peer, "a peer follows another successor of the CA: eject it, and let it join again");
            }
            let api_keys = own.state.api_keys.clone();
            own.state.merge(&states, verify);
            if to_json(&own.state.api_keys)?.len() > MOST_API_KEY_BYTES {
                tracing::error!(limit = MOST_API_KEY_BYTES, "a peer's API keys are too large, and were ignored");
                own.state.api_keys = api_keys;
            }
            Ok(())
        })
        .await
    }

    /// Like a merge, it takes effect before it is on disk.
    pub(super) async fn close_plaintext_window(self: &Arc<Self>) -> Result<(), TrustError> {
        self.change_then_store(|own| {
            own.state.plaintext.iter_mut().for_each(PlaintextWindow::close);
            Ok(())
        })
        .await
    }

    /// Makes a change that takes effect even if it can't be stored.
    async fn change_then_store(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Credentials) -> Result<(), TrustError> + Send + 'static,
    ) -> Result<(), TrustError> {
        self.exclusively(|keyring| {
            if let ((), Some(next)) = keyring.prepare(change)? {
                keyring.publish(next);
                keyring.store_current();
            }
            Ok(())
        })
        .await
    }

    /// Repeats a write that failed after a merge.
    pub(super) async fn store_if_behind(self: &Arc<Self>) {
        if self.is_unstored.load(Ordering::Relaxed) {
            let store = |keyring: &Self| {
                keyring.store_current();
                Ok(())
            };
            self.exclusively(store).await.ok();
        }
    }

    fn store_current(&self) {
        let stored = self.current().credentials.store(&self.data_dir);
        if let (false, Err(error)) = (self.is_unstored.swap(stored.is_err(), Ordering::Relaxed), stored) {
            tracing::warn!(%error, "the trust state is not on disk; the write will be retried");
        }
    }

    /// The next snapshot, if the change makes a difference.
    fn prepare<T>(
        &self,
        change: impl FnOnce(&mut Credentials) -> Result<T, TrustError>,
    ) -> Result<(T, Option<Snapshot>), TrustError> {
        let current = self.current();
        let mut own = current.credentials.clone();
        let outcome = change(&mut own)?;
        own.settle()?;
        Ok((outcome, (own != current.credentials).then(|| Snapshot::new(own)).transpose()?))
    }

    fn publish(&self, next: Snapshot) {
        self.current.send_replace(Arc::new(next));
        self.connections.cut_refused(self.current().state());
    }

    /// The work holds the lock itself, so it ends in order even if its caller gives up.
    async fn exclusively<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, TrustError> + Send + 'static,
    ) -> Result<T, TrustError> {
        let hangs = |elapsed: Elapsed| TrustError::Disk { path: self.data_dir.clone(), cause: elapsed.into() };
        let (keyring, turn) =
            (self.clone(), timeout(DISK_PATIENCE, self.changing.clone().lock_owned()).await.map_err(hangs)?);
        let done = self.blocking.run(move || {
            let _turn = turn;
            work(&keyring)
        });
        timeout(DISK_PATIENCE, done).await.map_err(hangs)?.unwrap_or(Err(TrustError::ShuttingDown))
    }
}
