//! Downloads one file from the peers that have an undamaged copy: an action's code, or a part of a bundle.

mod part;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_core::copies::in_order;
use embermesh_proto::v1;
use embermesh_store::code::{Place, Received};
use tokio::sync::Semaphore;

pub(super) use self::part::Parts;
use self::transfer::{Senders, Transfer};
use super::source::{self, Chunks};
use super::under_way::UnderWay;
use super::{CodeFiles, Unavailable};

const MOST_AT_ONCE: usize = 16;
/// How often code that does not match its hash is fetched from the beginning.
const MOST_TRIES: usize = 4;

pub(super) struct Downloads {
    under_way: UnderWay<(String, Place), Arc<Received>>,
    turns: Semaphore,
    /// The bytes of the pieces that are on their way to the disk.
    memory: Semaphore,
}

struct Download {
    files: Arc<CodeFiles>,
    hash: String,
    /// Only a part of a bundle has one.
    namespace: Option<String>,
    /// A peer that is known to have the code, whether or not gossip calls it live.
    known_at: Option<NodeId>,
    /// The peers whose copy does not match the hash.
    damaged_at: Vec<NodeId>,
    tries: usize,
}

impl CodeFiles {
    /// Joins the download of that hash, or begins it.
    pub(super) async fn download(
        self: &Arc<Self>,
        hash: &str,
        place: Place,
        known_at: Option<NodeId>,
    ) -> Result<Arc<Received>, Unavailable> {
        let download = Box::pin(Download::new(self, None, hash, known_at).run(place));
        self.downloads.under_way.join_or_begin((hash.to_owned(), place), self.context.lifecycle(), download).await
    }
}

impl Download {
    fn new(files: &Arc<CodeFiles>, namespace: Option<&str>, hash: &str, known_at: Option<NodeId>) -> Self {
        let (files, hash, namespace) = (files.clone(), hash.to_owned(), namespace.map(str::to_owned));
        Self { files, hash, namespace, known_at, damaged_at: Vec::new(), tries: 0 }
    }

    async fn run(mut self, place: Place) -> Result<Arc<Received>, Unavailable> {
        let (files, hash) = (self.files.clone(), self.hash.clone());
        // Another download may have ended since the caller looked.
        if let Ok(Some(received)) = files.on_disk(move |files| files.store.received(&hash)).await {
            return Ok(Arc::new(received));
        }
        self.wait_for_peers().await;
        let _turn = files.downloads.turns.acquire().await;
        loop {
            let mut transfer = Transfer::new(&self);
            let (outcome, senders) = (self.receive(&mut transfer, place).await, transfer.into_senders());
            match outcome {
                Ok(received) => return Ok(Arc::new(received)),
                Err(why) => self.on_failure(why, senders)?,
            }
        }
    }

    /// A node that has just started may not know any peers yet.
    async fn wait_for_peers(&self) {
        if self.known_at.is_none() {
            self.files.membership.wait_for_mesh().await;
        }
    }

    /// Fails unless another try may help.
    fn on_failure(&mut self, why: Unavailable, senders: BTreeSet<NodeId>) -> Result<(), Unavailable> {
        match why {
            Unavailable::Damaged => self.tries += 1,
            Unavailable::Nowhere if !self.damaged_at.is_empty() => return Err(Unavailable::Damaged),
            why => return Err(why),
        }
        tracing::warn!(hash = self.hash, peers = ?senders, "code from peers does not match its hash");
        if senders.len() == 1 {
            self.damaged_at.extend(senders);
        }
        if self.tries < MOST_TRIES { Ok(()) } else { Err(Unavailable::Damaged) }
    }

    async fn receive(&self, transfer: &mut Transfer<'_>, place: Place) -> Result<Received, Unavailable> {
        let hash = self.hash.clone();
        let mut bytes = transfer.next().await?;
        let mut incoming = self.files.on_disk(move |files| files.store.incoming(&hash, place)).await?;
        while !bytes.is_empty() {
            incoming = self.files.on_disk(move |_| incoming.add(&bytes).map(|()| incoming)).await?;
            bytes = match transfer.next().await {
                Ok(bytes) => bytes,
                Err(error) => {
                    // Dropping it removes its file, which may block.
                    self.files.context.lifecycle().blocking().run(move || drop(incoming)).await.ok();
                    return Err(error);
                }
            };
        }
        self.files.on_disk(move |_| incoming.finish()).await
    }
}

impl Senders for Download {
    /// The peers that should have a copy come first.
    fn in_order(&self) -> Vec<NodeId> {
        let live = BTreeMap::from_iter(self.files.membership.peers().live());
        let others = in_order(&self.hash, live.keys()).into_iter().filter(|peer| Some(*peer) != self.known_at.as_ref());
        self.known_at.iter().chain(others).filter(|peer| !self.damaged_at.contains(peer)).cloned().collect()
    }

    fn ask(&self, peer: &NodeId, offset: u64) -> Option<Chunks> {
        let client = self.files.membership.peers().code_client(peer)?;
        let request = match self.namespace.clone() {
            Some(namespace) => {
                v1::FetchCodeRequest { part: self.hash.clone(), namespace, offset, ..Default::default() }
            }
            None => v1::FetchCodeRequest { hash: self.hash.clone(), offset, ..Default::default() },
        };
        Some(source::ask(client, request))
    }
}

impl Downloads {
    pub(super) fn has(&self, hash: &str, place: Place) -> bool {
        self.under_way.has(&(hash.to_owned(), place))
    }
}

impl Default for Downloads {
    fn default() -> Self {
        Self {
            under_way: UnderWay::new(),
            turns: Semaphore::new(MOST_AT_ONCE),
            memory: Semaphore::new(part::NODE_BYTES),
        }
    }
}
