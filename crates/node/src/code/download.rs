//! Downloads each hash once, however many ask for it and however long they wait.

mod transfer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use embermesh_core::NodeId;
use embermesh_core::copies::in_order;
use embermesh_host::blocking::LARGE_BYTES;
use embermesh_proto::v1;
use embermesh_store::code::{Place, Received};
use futures::FutureExt as _;
use futures::future::Shared;
use tokio::sync::{Semaphore, oneshot};

use self::transfer::{Senders, Transfer};
use super::source::{self, Chunks};
use super::{CodeFiles, Unavailable};

/// Further downloads wait. There is at most one for each hash that the registry names.
const MOST_AT_ONCE: usize = 16;
/// How often code that does not match its hash is fetched from the beginning.
const MOST_TRIES: usize = 4;

type Outcome = Result<Arc<Received>, Unavailable>;
type UnderWay = BTreeMap<(String, Place), Shared<oneshot::Receiver<Outcome>>>;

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
    /// The peers that had a part in damaged code, the latest last.
    suspects: Vec<NodeId>,
}

impl CodeFiles {
    /// Joins the download of that hash, or begins it.
    pub(super) async fn download(self: &Arc<Self>, hash: &str, place: Place, keeper: Option<NodeId>) -> Outcome {
        let mut begins = None;
        let begin = || {
            let (done, outcome) = oneshot::channel();
            begins = Some(done);
            outcome.shared()
        };
        let outcome = self.downloads.lock().entry((hash.to_owned(), place)).or_insert_with(begin).clone();
        if let Some(done) = begins {
            let download = Download { files: self.clone(), hash: hash.to_owned(), place, keeper, suspects: Vec::new() };
            self.context.lifecycle().for_one_call(async move { drop(done.send(download.run().await.map(Arc::new))) });
        }
        outcome.await.unwrap_or(Err(Unavailable::GoingDown))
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
                outcome => return outcome,
            }
            let senders = transfer.into_senders();
            tracing::warn!(hash = self.hash, peers = ?senders, "code from peers does not match its hash");
            // A peer that was asked again, and alone, has shown that no other has the code.
            if matches!(&senders[..], [only] if self.suspects.ends_with(std::slice::from_ref(only))) {
                break;
            }
            self.suspects.extend(senders);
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
        let mut peers = Vec::from_iter(self.keeper.iter().chain(others).cloned());
        peers.sort_by_key(|peer| self.suspects.iter().rposition(|suspect| suspect == peer));
        peers
    }

    fn ask(&self, peer: &NodeId, offset: u64) -> Option<Chunks> {
        // On this connection the code delays no lease.
        let client = self.files.membership.peers().client_for(peer, LARGE_BYTES)?;
        Some(source::ask(client, v1::FetchCodeRequest { hash: self.hash.clone(), offset }))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.files.downloads.lock().remove(&(std::mem::take(&mut self.hash), self.place));
    }
}

impl Downloads {
    fn lock(&self) -> MutexGuard<'_, UnderWay> {
        self.under_way.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Downloads {
    fn default() -> Self {
        Self { under_way: Mutex::default(), turns: Semaphore::new(MOST_AT_ONCE) }
    }
}
