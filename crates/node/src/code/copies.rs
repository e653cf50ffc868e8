//! Replicates action code, so that an action survives the loss of any one node. The core decides which nodes store a
//! copy ([`embermesh_core::copies`]). This module transfers the copies: before a change is acknowledged, when the
//! membership changes, and before this node leaves.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::{COPIES, in_order, keeps};
use embermesh_proto::v1;
use embermesh_store::code::Place;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};

use super::{CodeFiles, SILENT, Unavailable};
use crate::peers::Client;

/// How long a change waits for its code to be replicated. Missing copies are made later.
const SPREAD: Duration = Duration::from_secs(30);
/// Maximum number of concurrent code handovers before this node leaves.
const HANDED_AT_ONCE: usize = 8;
/// Interval between checks. The membership counts as stable when two consecutive checks agree.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Upper bound of the exponential backoff after a failed transfer.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The result of replicating one action's code.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) stored: usize,
    /// Peers that failed to store the code, but may succeed later.
    pub(super) failed: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Size {
    /// A peer that takes long has probably failed, so another is asked too.
    Small,
    /// The first copy may take any time. Each request ends by itself when its peer makes no progress.
    Large,
}

/// Sends the requests in their order, until `copies` peers have the code or all were asked. Each returns whether its peer
/// has stored it.
pub(super) async fn spread(requests: Vec<BoxFuture<'_, bool>>, copies: usize, size: Size) -> Spread {
    let (mut requests, mut asked) = (requests.into_iter(), FuturesUnordered::new());
    let (mut spread, mut silent, mut deadline) = (Spread::default(), 0, None);
    while spread.stored < copies {
        let has_deadline = size == Size::Small || spread.stored > 0;
        if has_deadline && *deadline.get_or_insert_with(|| Instant::now() + SPREAD) <= Instant::now() {
            spread.failed += 1;
            break;
        }
        asked.extend(requests.by_ref().take((copies + silent).saturating_sub(spread.stored + asked.len())));
        match timeout(SILENT, asked.next()).await {
            Ok(Some(true)) => spread.stored += 1,
            Ok(Some(false)) => spread.failed += 1,
            Ok(None) => break,
            Err(_) if size == Size::Small => silent = (silent + 1).min(COPIES),
            Err(_) => {}
        }
    }
    spread
}

impl CodeFiles {
    /// Returns once the code is on this node's disk. `known_at` is a peer that has it.
    pub(crate) async fn keep(self: &Arc<Self>, hash: &str, known_at: Option<NodeId>) -> Result<(), Unavailable> {
        self.download(hash, Place::Disk, known_at).await.map(drop)
    }

    /// Replicates new code. The local copy counts as one of the copies. A failing peer delays the caller only for a
    /// bounded time, and fetches the code itself once it recovers.
    pub(crate) async fn spread_new(&self, hash: &str) {
        let spread = self.spread(hash, COPIES - 1).await;
        if spread.failed > 0 && spread.stored < COPIES - 1 {
            tracing::warn!(hash, copies = spread.stored + 1, "new code is temporarily under-replicated");
        }
    }

    async fn spread(&self, hash: &str, copies: usize) -> Spread {
        let peers = self.membership.peers().staying();
        let mut order = in_order(hash, peers.keys());
        order.sort_by_key(|peer| self.is_starved(peer));
        let requests = order.into_iter().map(|peer| self.ask_to_store(hash, peer, &peers[peer]).boxed());
        spread(requests.collect(), copies, Size::Small).await
    }

    /// The peers that may be depots.
    pub(super) fn able_peers(&self) -> Vec<NodeId> {
        self.membership.peers().staying().into_keys().filter(|peer| !self.is_starved(peer)).collect()
    }

    fn is_starved(&self, peer: &NodeId) -> bool {
        self.context.driver().look(|core| core.verdicts().is_starved(peer))
    }

    async fn ask_to_store(&self, hash: &str, peer: &NodeId, client: &Client) -> bool {
        let message = v1::KeepCodeRequest { hash: hash.to_owned(), from: self.context.id().to_string() };
        let reply = client.clone().keep_code(message).await;
        if let Err(status) = &reply {
            tracing::debug!(peer = %peer, hash, reason = status.message(), "a peer could not store a copy of code");
        }
        reply.is_ok()
    }

    /// Fetches the copies assigned to this node whenever the membership or the actions change.
    pub(crate) async fn restore_copies(self: &Arc<Self>) {
        self.restore_with(&|| self.fetch_missing().boxed()).await;
    }

    /// `fetch_missing` returns whether this node now has all copies assigned to it.
    pub(super) async fn restore_with<'a>(&self, fetch_missing: &(dyn Fn() -> BoxFuture<'a, bool> + Sync)) {
        let (mut members, mut digest, mut done) = (None, None, false);
        let (mut rest, mut pause) = (Duration::ZERO, LOOK_EVERY);
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let now = Some(self.able_peers());
            let settled = now == members;
            members = now;
            let actions = Some((self.uses.digest(), self.bundles.losses()));
            if !settled || actions != digest {
                (digest, done, rest, pause) = (actions, false, Duration::ZERO, LOOK_EVERY);
            }
            rest = rest.saturating_sub(LOOK_EVERY);
            if !settled || done || !rest.is_zero() || self.context.lifecycle().is_draining() {
                continue;
            }
            done = fetch_missing().await;
            (rest, pause) = (pause, (pause * 2).min(LONGEST_PAUSE));
        }
    }

    async fn fetch_missing(self: &Arc<Self>) -> bool {
        let (own, others) = (self.context.id().clone(), self.able_peers());
        let lacking = self.on_disk(move |files| {
            let used = files.uses.in_use().into_iter();
            let mut lacking: Vec<_> =
                used.filter(|hash| !files.store.has(hash) && keeps(&own, hash, &others)).collect();
            lacking.sort_unstable();
            Ok(lacking)
        });
        let Ok(lacking) = lacking.await else { return false };
        let mut all = true;
        for hash in &lacking {
            if let Err(error) = self.keep(hash, None).await {
                tracing::debug!(hash, %error, "a copy of code could not be fetched");
                all = false;
            }
        }
        if !lacking.is_empty() && all {
            tracing::info!(copies = lacking.len(), "downloaded missing copies of code");
        }
        all
    }

    /// One try to bring this node's code to peers before a leave. One copy is enough: the mesh restores the others.
    pub(crate) async fn hand_over(self: &Arc<Self>) -> Result<(), String> {
        let own = self.on_disk(move |files| {
            let used = files.uses.in_use().into_iter();
            let mut own: Vec<_> = used.filter(|hash| files.store.has(hash)).collect();
            own.sort_unstable();
            Ok(own)
        });
        let own = own.await.map_err(|error| format!("the code {error}"))?;
        let mut spreads = stream::iter(own)
            .map(|hash| async move { (self.spread(&hash, COPIES).await, hash) })
            .buffer_unordered(HANDED_AT_ONCE);
        while let Some((spread, hash)) = spreads.next().await {
            if spread.stored == 0 && (spread.failed > 0 || self.membership.peers().out_of_reach().is_some()) {
                return Err(format!("every peer failed to store code {hash}"));
            }
        }
        Ok(())
    }
}
