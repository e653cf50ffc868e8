//! Downloads each hash once, however many ask for it and however long they wait.

mod transfer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use embermesh_core::NodeId;
use embermesh_core::copies::in_order;
use embermesh_proto::v1;
use embermesh_store::code::{Place, Received};
use futures::FutureExt as _;
use futures::future::Shared;
use tokio::sync::{Semaphore, oneshot};

use self::transfer::{Senders, Transfer};
use super::source::{self, Chunks};
use super::{CodeFiles, Unavailable};

const MOST_AT_ONCE: usize = 16;
const MOST_WAITING: usize = 1_000;
/// How often code that does not match its hash is fetched from the beginning.
const MOST_TRIES: usize = 4;

type Outcome = Result<Arc<Received>, Unavailable>;
type Pending = Shared<oneshot::Receiver<Outcome>>;
type UnderWay = BTreeMap<(String, Place), Pending>;

pub(super) struct Downloads {
    under_way: Mutex<UnderWay>,
    turns: Semaphore,
}

/// It is listed as under way until it is dropped.
struct Download {
    files: Arc<CodeFiles>,
    hash: String,
    place: Place,
    /// A peer that is known to have the code, whether or not gossip calls it live.
    keeper: Option<NodeId>,
    /// The peers whose copy does not match the hash.
    damaged_at: Vec<NodeId>,
}

impl CodeFiles {
    /// Joins the download of that hash, or begins it.
    pub(super) async fn download(self: &Arc<Self>, hash: &str, place: Place, keeper: Option<NodeId>) -> Outcome {
        self.join_or_begin(hash, place, keeper)?.await.unwrap_or(Err(Unavailable::GoingDown))
    }

    fn join_or_begin(
        self: &Arc<Self>,
        hash: &str,
        place: Place,
        keeper: Option<NodeId>,
    ) -> Result<Pending, Unavailable> {
        let (mut under_way, key) = (self.downloads.lock(), (hash.to_owned(), place));
        if let Some(pending) = under_way.get(&key) {
            return Ok(pending.clone());
        } else if under_way.len() >= MOST_WAITING {
            return Err(Unavailable::Busy);
        }
        let (done, pending) = oneshot::channel();
        let pending = under_way.entry(key).or_insert(pending.shared()).clone();
        drop(under_way);
        let download = Download { files: self.clone(), hash: hash.to_owned(), place, keeper, damaged_at: Vec::new() };
        self.context.lifecycle().for_one_call(async move { drop(done.send(download.run().await.map(Arc::new))) });
        Ok(pending)
    }
}

impl Download {
    async fn run(mut self) -> Result<Received, Unavailable> {
        let (files, hash) = (self.files.clone(), self.hash.clone());
        // Another download may have ended since the caller looked.
        if let Ok(Some(received)) = files.on_disk(move |files| files.store.received(&hash)).await {
            return Ok(received);
        }
        // A node that has just started may not know any peers yet.
        if self.keeper.is_none() {
            files.membership.wait_for_mesh().await;
        }
        let _turn = files.downloads.turns.acquire().await;
        for _ in 0..MOST_TRIES {
            let mut transfer = Transfer::new(&self);
            match self.receive(&mut transfer).await {
                Err(Unavailable::Damaged) => {}
                Err(Unavailable::Nowhere) if !self.damaged_at.is_empty() => break,
                outcome => return outcome,
            }
            let senders = transfer.into_senders();
            tracing::warn!(hash = self.hash, peers = ?senders, "code from peers does not match its hash");
            if senders.len() == 1 {
                self.damaged_at.extend(senders);
            }
        }
        Err(Unavailable::Damaged)
    }

    async fn receive(&self, transfer: &mut Transfer<'_>) -> Result<Received, Unavailable> {
        let (hash, place) = (self.hash.clone(), self.place);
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
        let others = in_order(&self.hash, live.keys()).into_iter().filter(|peer| Some(*peer) != self.keeper.as_ref());
        self.keeper.iter().chain(others).filter(|peer| !self.damaged_at.contains(peer)).cloned().collect()
    }

    fn ask(&self, peer: &NodeId, offset: u64) -> Option<Chunks> {
        let client = self.files.membership.peers().code_client(peer)?;
        Some(source::ask(client, v1::FetchCodeRequest { hash: self.hash.clone(), offset }))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.files.downloads.lock().remove(&(std::mem::take(&mut self.hash), self.place));
    }
}

impl Downloads {
    pub(super) fn has(&self, hash: &str, place: Place) -> bool {
        self.lock().contains_key(&(hash.to_owned(), place))
    }

    fn lock(&self) -> MutexGuard<'_, UnderWay> {
        self.under_way.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Downloads {
    fn default() -> Self {
        Self { under_way: Mutex::default(), turns: Semaphore::new(MOST_AT_ONCE) }
    }
}
