//! Replicates action code, so that an action survives the loss of any one node. The core decides which nodes store a
//! copy ([`embermesh_core::copies`]). This module transfers the copies: before a change is acknowledged, when the
//! membership changes, and before this node leaves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::{COPIES, in_order, keeps};
use embermesh_proto::v1;
use embermesh_store::code::Place;
use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered};
use tokio::time::timeout;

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
struct Spread {
    stored: usize,
    /// Peers that failed to store the code, but may succeed later.
    failed: usize,
}

/// A peer's response to a request to store code.
enum Stored {
    Yes,
    NotNow,
    /// The peer's version does not support code replication.
    Never,
}

impl CodeFiles {
    /// Returns once the code is on this node's disk. `keeper` is known to have it.
    pub(crate) async fn keep(self: &Arc<Self>, hash: &str, keeper: Option<NodeId>) -> Result<(), Unavailable> {
        self.download(hash, Place::Disk, keeper).await.map(drop)
    }

    /// Replicates new code. The local copy counts as one of the copies. A failing peer delays the caller only for a
    /// bounded time, and fetches the code itself once it recovers.
    pub(crate) async fn spread_new(&self, hash: &str) {
        let spread = self.spread(hash, COPIES - 1).await;
        if spread.failed > 0 && spread.stored < COPIES - 1 {
            tracing::warn!(hash, copies = spread.stored + 1, "new code is temporarily under-replicated");
        }
    }

    /// Asks peers in rendezvous order to store the code, until `copies` of them have it or all were asked.
    async fn spread(&self, hash: &str, copies: usize) -> Spread {
        let peers = self.membership.peers().staying();
        let mut next = in_order(hash, peers.keys()).into_iter();
        let mut spread = Spread::default();
        let asking = async {
            let (mut asked, mut silent) = (FuturesUnordered::new(), 0);
            loop {
                while spread.stored + asked.len() < copies + silent
                    && let Some(peer) = next.next()
                {
                    asked.push(self.ask_to_store(hash, peer, &peers[peer]));
                }
                if spread.stored >= copies {
                    return;
                }
                match timeout(SILENT, asked.next()).await {
                    Ok(Some(Stored::Yes)) => spread.stored += 1,
                    Ok(Some(Stored::NotNow)) => spread.failed += 1,
                    Ok(Some(Stored::Never)) => {}
                    Ok(None) => return,
                    // Ask one more peer for each peer that has not responded.
                    Err(_) => silent = (silent + 1).min(COPIES),
                }
            }
        };
        if timeout(SPREAD, asking).await.is_err() {
            spread.failed += 1;
        }
        spread
    }

    async fn ask_to_store(&self, hash: &str, peer: &NodeId, client: &Client) -> Stored {
        let message = v1::KeepCodeRequest { hash: hash.to_owned(), from: self.context.id().to_string() };
        match client.clone().keep_code(message).await {
            Ok(_) => Stored::Yes,
            Err(status) if status.code() == tonic::Code::Unimplemented => Stored::Never,
            Err(status) => {
                tracing::debug!(peer = %peer, hash, reason = status.message(), "a peer could not store a copy of code");
                Stored::NotNow
            }
        }
    }

    /// Fetches the copies assigned to this node whenever the membership or the actions change.
    pub(crate) async fn restore_copies(self: &Arc<Self>) {
        let (mut members, mut digest, mut done) = (None, None, false);
        let (mut rest, mut pause) = (Duration::ZERO, LOOK_EVERY);
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let peers = self.membership.peers().staying();
            let now = Some(peers.keys().cloned().collect::<Vec<_>>());
            let settled = now == members;
            members = now;
            let actions = Some(self.uses.digest());
            if !settled || actions != digest {
                (digest, done, rest, pause) = (actions, false, Duration::ZERO, LOOK_EVERY);
            }
            rest = rest.saturating_sub(LOOK_EVERY);
            if !settled || done || !rest.is_zero() || self.context.driver().look(|core| core.draining()) {
                continue;
            }
            done = self.fetch_missing(&peers).await;
            (rest, pause) = (pause, (pause * 2).min(LONGEST_PAUSE));
        }
    }

    /// Returns whether this node now has all copies assigned to it.
    async fn fetch_missing(self: &Arc<Self>, peers: &BTreeMap<NodeId, Client>) -> bool {
        let (own, others) = (self.context.id().clone(), peers.keys().cloned().collect::<Vec<_>>());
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
            if spread.stored == 0 && spread.failed > 0 {
                return Err(format!("every peer failed to store code {hash}"));
            }
        }
        Ok(())
    }
}
