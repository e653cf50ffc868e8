//! Reads code from whichever peer sends it. When that one fails or falls silent, another goes on at the same byte.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::NodeId;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use crate::code::source::{Chunks, next_chunk};
use crate::code::{SILENT, Unavailable};

const MOST_ASKED: usize = 3;
/// A transfer that has begun is given up when it has made no progress for this long.
pub(super) const STALLED: Duration = Duration::from_secs(60);
pub(super) const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The peers that may have the code.
pub(super) trait Senders: Sync {
    fn in_order(&self) -> Vec<NodeId>;
    fn ask(&self, peer: &NodeId, offset: u64) -> Option<Chunks>;
}

pub(super) struct Transfer<'a> {
    peers: &'a dyn Senders,
    offset: u64,
    /// Where the latest bytes came from.
    source: Option<(NodeId, Chunks)>,
    senders: BTreeSet<NodeId>,
    /// How long a source may be silent before another is asked too.
    patience: Duration,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(peers: &'a dyn Senders) -> Self {
        Self { peers, offset: 0, source: None, senders: BTreeSet::new(), patience: SILENT }
    }

    pub(super) fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// The peers that have sent a part.
    pub(super) fn into_senders(self) -> BTreeSet<NodeId> {
        self.senders
    }

    /// The next bytes. There are none at the end of the code.
    pub(super) async fn next(&mut self) -> Result<Bytes, Unavailable> {
        let began = Instant::now();
        loop {
            match self.ask_all().await {
                Ok(bytes) => {
                    self.offset += bytes.len() as u64;
                    return Ok(bytes);
                }
                Err(why) if self.offset == 0 => return Err(why),
                Err(_) if began.elapsed() >= STALLED => return Err(Unavailable::Stalled { bytes: self.offset }),
                Err(_) => sleep(ASK_AGAIN).await,
            }
        }
    }

    /// Asks the latest source, and then each other peer once. The first that sends a chunk wins.
    async fn ask_all(&mut self) -> Result<Bytes, Unavailable> {
        let (offset, latest) = (self.offset, self.source.as_ref().map(|(peer, _)| peer.clone()));
        let read =
            |(peer, mut source): (NodeId, Chunks)| async move { (next_chunk(&mut source, offset).await, peer, source) };
        let mut asked = FuturesUnordered::from_iter(self.source.take().map(read));
        let (mut others, mut why) = (None, Unavailable::Nowhere);
        loop {
            match timeout(self.patience, asked.next()).await {
                Ok(Some((Ok(bytes), peer, source))) => {
                    self.senders.insert(peer.clone());
                    self.source = Some((peer, source));
                    return Ok(bytes);
                }
                Ok(Some((Err(status), ..))) if status.code() == Code::NotFound => {}
                Ok(Some((Err(status), peer, _))) => {
                    tracing::debug!(%peer, offset, reason = status.message(), "a peer sends no code");
                    why = Unavailable::Unanswered(peer);
                }
                Ok(None) => {}
                // This node's own link may be the slow one, on which further sources only compete.
                Err(_) if offset > 0 => self.patience *= 2,
                Err(_) => {}
            }
            if asked.len() < MOST_ASKED {
                let others = others.get_or_insert_with(|| self.peers.in_order().into_iter());
                let another = others
                    .filter(|peer| Some(peer) != latest.as_ref())
                    .find_map(|peer| self.peers.ask(&peer, offset).map(|chunks| (peer, chunks)));
                asked.extend(another.map(read));
            }
            if asked.is_empty() {
                return Err(why);
            }
        }
    }
}

#[cfg(test)]
mod tests;
