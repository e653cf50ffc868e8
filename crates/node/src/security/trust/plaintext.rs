//! Ends the time in which a mesh that is secured in place takes plaintext. Any member closes the window, and an issuer then seals
//! the mesh.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use embermesh_core::trust::{PlaintextWindow, TrustState};
use tokio::time::{Instant, sleep};

use super::credentials::Credentials;
use super::{Trust, TrustError};
use crate::peers::known_peers::all_saved_peers;

const TICK: Duration = Duration::from_millis(250);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Brings the window of a starting node up to date. `address` is the node's own.
pub(super) fn narrow_at_start(own: &mut Credentials, address: SocketAddr, data_dir: &Path, now_ms: u64) {
    if !own.membership().is_open() {
        return;
    }
    // Migrates credentials that have no window. An issuer counts from `init`. Another member has to hear the plaintext gossip
    // of nodes that are not upgraded yet, until an issuer seals the mesh.
    let init_ms = own.membership().admitted().map(|(_, signs_from)| signs_from / 1000).min();
    let began_ms = init_ms.filter(|_| own.authority_key.is_some()).map_or(now_ms, |init_ms| init_ms.min(now_ms));
    let window = own.state.plaintext.get_or_insert_with(|| PlaintextWindow::new(all_saved_peers(data_dir), began_ms));
    window.remove(address);
    if now_ms >= window.until_ms() {
        window.close();
    }
}

impl Trust {
    /// A secret goes to every node, and a node of the open mesh gives it to anybody. So this fails while one of them is up, and
    /// otherwise shuts them out. It may wait until gossip has shown who is up.
    pub(crate) async fn prepare_for_secret(&self) -> Result<(), TrustError> {
        if self.keyring.current().state().plaintext_window().is_none() {
            return Ok(());
        }
        self.settled.wait().await;
        let open = self.not_joined(self.keyring.current().state(), true);
        if !open.is_empty() {
            return Err(TrustError::SecretInPlaintext(open.join(", ")));
        }
        self.close_window().await
    }

    /// Returns when the mesh is sealed. Gossip takes `settling` to show all live peers.
    pub(super) async fn end_plaintext(&self, settling: Duration) {
        let settled_at = Instant::now() + settling;
        let mut warn_at = settled_at;
        loop {
            let current = self.keyring.current();
            if Instant::now() >= settled_at || !current.membership().is_open() {
                self.settled.set(()).ok();
            }
            if !current.membership().is_open() {
                return;
            }
            let waits_for = self.not_joined(current.state(), false);
            let is_issuer = current.credentials.authority_key.is_some();
            let have_all_joined = self.settled.initialized() && !self.peers.all().is_empty() && waits_for.is_empty();
            match current.state().plaintext_window() {
                Some(window) if self.keyring.clock.wall_ms() >= window.until_ms() => {
                    if self.close_window().await.is_ok() {
                        tracing::warn!(
                            ?waits_for,
                            "the time for plaintext is over: other nodes are refused until they join"
                        );
                    }
                }
                Some(window) if !(is_issuer && have_all_joined) => {
                    if Instant::now() >= warn_at {
                        tracing::warn!(
                            from = ?Vec::from_iter(window.peers()),
                            "the mesh port still takes plaintext: join those nodes, or run `embermesh trust seal`"
                        );
                        warn_at = Instant::now() + WARN_EVERY;
                    }
                }
                _ => {
                    if is_issuer && self.seal().await.is_ok() {
                        tracing::info!("the mesh now refuses plaintext");
                    }
                }
            }
            sleep(TICK).await;
        }
    }

    async fn close_window(&self) -> Result<(), TrustError> {
        self.keyring.close_plaintext_window().await?;
        self.push().await;
        Ok(())
    }

    /// The names of the peers that gossip has shown, and that may still use plaintext.
    fn not_joined(&self, state: &TrustState, only_live: bool) -> Vec<String> {
        let mut peers = self.peers.all();
        peers.retain(|(id, peer)| {
            (peer.live || !only_live) && state.allows_plaintext(peer.mesh) && !state.membership.has_member(id.as_str())
        });
        peers.into_iter().map(|(id, _)| id.to_string()).collect()
    }
}
