//! A secured node's background work: it keeps its trust state level with its peers', and its certificate fresh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::trust::{Identity, Membership};
use embermesh_gossip::Datagrams;
use futures::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::certificates::api_names;
use super::keyring::Snapshot;
use super::{Trust, TrustError, client};
use crate::context::Context;
use crate::peers::{duplicate_id, membership};

/// How long a start waits for the states of peers.
const CATCH_UP: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(250);
/// The least time between two exchanges with one peer.
const EXCHANGE_PAUSE: Duration = Duration::from_secs(2);
const EXCHANGES_AT_ONCE: usize = 4;
const SEARCH_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_RENEWAL_PAUSE: Duration = Duration::from_secs(60);
/// After this many rounds of gossip a node knows all live peers.
const SETTLED_ROUNDS: u32 = 12;

/// Before a node serves, it learns of the ejections and rotations that it has missed.
pub(crate) async fn catch_up(trust: &Trust, addresses: Vec<SocketAddr>) {
    client::exchange(trust.dialer(), &trust.keyring, addresses, CATCH_UP).await;
}

/// The registry of actions, whose entries from an open mesh have no signatures.
pub(crate) trait InheritedEntries: Send + Sync {
    fn digest(&self) -> u64;

    /// Blocks, because it checks every entry.
    fn unsigned_hashes(&self, membership: &Membership) -> Vec<String>;
}

pub(crate) struct Upkeep {
    pub(crate) membership: Arc<membership::Membership>,
    pub(crate) entries: Arc<dyn InheritedEntries>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) datagrams: Arc<dyn Datagrams>,
    pub(crate) context: Arc<Context>,
}

impl Upkeep {
    pub(crate) async fn run(self) {
        tokio::join!(
            self.follow_changes(),
            self.level(),
            self.search(),
            self.keep_certificate(),
            self.trust.end_plaintext(SETTLED_ROUNDS * self.context.config().gossip.interval),
            self.keep_inherited_listed()
        );
    }

    /// Gossips the state's digest, and drops ejected peers without waiting for the failure detector.
    async fn follow_changes(&self) {
        let mut changes = self.trust.keyring.subscribe();
        let mut known = BTreeSet::new();
        loop {
            let current = changes.borrow_and_update().clone();
            self.trust.keyring.metrics.certificate_expiry.set((current.leaf.expires_ms / 1000) as f64);
            self.membership.publish_trust(&current.digest);
            let ejected = ejected_names(current.membership());
            ejected.difference(&known).for_each(|node| self.membership.on_ejected(node));
            known = ejected;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Exchanges the state with peers that gossip another digest or use another key. Only known addresses are called,
    /// since a datagram's source can be forged.
    async fn level(&self) {
        let keyring = &self.trust.keyring;
        let mut asked: BTreeMap<SocketAddr, Instant> = BTreeMap::new();
        loop {
            sleep(TICK).await;
            keyring.store_if_behind().await;
            let (current, other_keys) = (keyring.current(), std::mem::take(&mut *keyring.other_keys.lock()));
            let differing = self.trust.peers.addresses(|peer| {
                let has_other_digest = peer.trust_digest.as_ref().is_some_and(|digest| *digest != current.digest);
                peer.live && has_other_digest || other_keys.contains(&peer.mesh)
            });
            asked.retain(|at, when| differing.contains(at) || when.elapsed() < EXCHANGE_PAUSE);
            let mut due = differing;
            due.retain(|at| asked.get(at).is_none_or(|when| when.elapsed() >= EXCHANGE_PAUSE));
            // Each node begins at the address after its own, so that not all ask the same peer.
            due.sort_by_key(|at| (asked.get(at).copied(), *at < keyring.address, *at));
            due.truncate(EXCHANGES_AT_ONCE);
            asked.extend(due.iter().map(|at| (*at, Instant::now())));
            self.exchange(due).await;
        }
    }

    /// Calls the seeds and former peers that gossip does not show as live. They may be up under another gossip key.
    async fn search(&self) {
        let mut next = 0;
        loop {
            sleep(SEARCH_PAUSE).await;
            let mut silent = duplicate_id::addresses(self.context.config(), self.datagrams.as_ref()).await;
            let live = self.trust.peers.live_addresses();
            for at in &live {
                self.trust.keyring.handshakes.lock().expect_member(at.ip());
            }
            silent.retain(|at| !live.contains(at));
            next = if next < silent.len() { next } else { 0 };
            self.exchange(silent.into_iter().skip(next).take(EXCHANGES_AT_ONCE).collect()).await;
            next += EXCHANGES_AT_ONCE;
        }
    }

    async fn exchange(&self, addresses: Vec<SocketAddr>) {
        let with = |at| client::exchange(self.trust.dialer(), &self.trust.keyring, vec![at], client::PATIENCE);
        futures::future::join_all(addresses.into_iter().map(with)).await;
    }

    async fn keep_certificate(&self) {
        let (keyring, names) = (&self.trust.keyring, api_names(self.context.config()));
        let (mut changes, mut pause) = (keyring.subscribe(), TICK);
        loop {
            let is_due = || is_due(&keyring.current(), &names, keyring.clock.wall_ms());
            changes.mark_unchanged();
            if !is_due() {
                pause = TICK;
                timeout(LONGEST_RENEWAL_PAUSE, changes.changed()).await.ok();
                continue;
            }
            let (issuers, renewals) = (self.live_issuers(), keyring.current().credentials.state.renewals);
            let outcome = self.renew(&names, &issuers).await;
            if !is_due() || outcome.is_ok() && renewals != keyring.current().credentials.state.renewals {
                tracing::info!("the node's certificate was renewed");
                continue;
            }
            if pause >= SEARCH_PAUSE {
                let reason = outcome.err().unwrap_or_else(|| "the issuer's clock is far from this host's".to_owned());
                tracing::warn!(reason, "the node's certificate is due for renewal");
            }
            let retry_at = Instant::now() + pause;
            while Instant::now() < retry_at && self.live_issuers() == issuers {
                sleep(TICK).await;
            }
            pause = (pause * 2).min(LONGEST_RENEWAL_PAUSE);
        }
    }

    async fn renew(&self, names: &[String], issuers: &[SocketAddr]) -> Result<(), String> {
        let keyring = &self.trust.keyring;
        let (own_names, now_ms) = (names.to_vec(), keyring.clock.wall_ms());
        let mut reason = match keyring.change(move |own| own.issue_own(own_names, now_ms)).await {
            Err(TrustError::NoIssuer(issuers)) => format!("no issuer is up: start {issuers}, or restore a backup"),
            outcome => return outcome.map_err(|error| error.to_string()),
        };
        for at in issuers {
            match client::renew(self.trust.dialer(), keyring, *at, names.to_vec()).await {
                Ok(()) => return Ok(()),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }

    fn live_issuers(&self) -> Vec<SocketAddr> {
        let current = self.trust.keyring.current();
        current.membership().issuers().filter_map(|issuer| self.trust.peers.known(&issuer.node)?.1).collect()
    }

    /// Lists the unsigned entries that members have brought from an open mesh. All others are refused from then on.
    async fn keep_inherited_listed(&self) {
        let mut changes = self.trust.keyring.subscribe();
        let is_due = |current: &Arc<Snapshot>| {
            let membership = current.membership();
            current.credentials.is_first_issuer() && !membership.is_open() && membership.unlisted().next().is_some()
        };
        while let Some(current) = changes.wait_for(is_due).map(|due| due.ok().map(|current| current.clone())).await {
            // The digests that peers gossip must date from after the seal.
            sleep(SETTLED_ROUNDS * self.context.config().gossip.interval).await;
            let nodes = self.ready_to_list(&current);
            if !nodes.is_empty()
                && let Err(error) = self.list_inherited(nodes).await
            {
                tracing::warn!(%error, "the registry's unsigned entries were not listed");
                sleep(LONGEST_RENEWAL_PAUSE).await;
            }
        }
    }

    /// The unlisted nodes that have no more entries to bring.
    fn ready_to_list(&self, current: &Snapshot) -> Vec<Identity> {
        let (digest, mut agreeing) = (self.entries.digest(), self.trust.peers.all());
        agreeing.retain(|(_, peer)| peer.live && peer.trust_digest.is_some() && peer.exchange.agrees(digest));
        let is_done = |node: &&Identity| {
            **node == current.leaf.identity
                || current.membership().is_ejected(&node.key)
                || agreeing.iter().any(|(id, _)| id.as_str() == node.node)
        };
        current.membership().unlisted().filter(is_done).cloned().collect()
    }

    async fn list_inherited(&self, nodes: Vec<Identity>) -> Result<(), TrustError> {
        let (entries, current) = (self.entries.clone(), self.trust.keyring.current());
        let unsigned = self.trust.keyring.blocking.run(move || entries.unsigned_hashes(current.membership()));
        let unsigned = unsigned.await.map_err(|_| TrustError::ShuttingDown)?;
        let listed = self.trust.change(move |own| {
            nodes.iter().try_for_each(|node| {
                own.declare(own.membership().list_for(node, &unsigned).ok_or(TrustError::TooManyUnsigned)?)
            })
        });
        listed.await.map(drop)
    }
}

fn is_due(current: &Snapshot, names: &[String], now_ms: u64) -> bool {
    let own = &current.credentials;
    !current.leaf.is_young(now_ms)
        || current.authority != own.membership().generation()
        || own.certificate.renewals < own.state.renewals
        || own.certificate.names != names
        || own.membership().is_issuer(&own.identity.key) && own.authority_key.is_none()
}

/// The names that only ejected nodes have had.
fn ejected_names(membership: &Membership) -> BTreeSet<String> {
    let members: BTreeSet<_> = membership.members().map(|member| &member.node).collect();
    membership.admitted().map(|(known, _)| &known.node).filter(|node| !members.contains(node)).cloned().collect()
}
