//! Downloads the parts of a bundle, which are its manifest and its pieces. Each passes through memory as a whole.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::NodeId;
use embermesh_proto::v1;
use embermesh_store::bundles::PieceFile;
use embermesh_store::{CodeError, code};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::Download;
use super::transfer::{ASK_AGAIN, STALLED, Transfer};
use crate::code::{CodeFiles, SILENT, Unavailable};

/// The most that is on its way to this node.
pub(super) const NODE_BYTES: usize = 20 << 20;
/// The same for one bundle, so that one with a slow sender leaves room for others.
const BUNDLE_BYTES: usize = 12 << 20;
const PIECES_AT_ONCE: usize = 8;
/// The pieces share one link, so each may be silent for longer than a single file.
const PATIENCE: Duration = SILENT.saturating_mul(PIECES_AT_ONCE as u32);

/// The downloads for one bundle.
pub(in crate::code) struct Parts<'a> {
    files: &'a Arc<CodeFiles>,
    namespace: &'a str,
    /// The peer that has sent the latest part is asked first for the next.
    sender: Mutex<Option<NodeId>>,
}

impl<'a> Parts<'a> {
    pub(in crate::code) fn new(files: &'a Arc<CodeFiles>, namespace: &'a str, known_at: Option<NodeId>) -> Self {
        Self { files, namespace, sender: Mutex::new(known_at) }
    }

    /// Downloads a part without storing it.
    pub(in crate::code) async fn read(&self, hash: &str, most_bytes: u64) -> Result<Vec<u8>, Unavailable> {
        // Its size is not known, and it may not exist, so it must not hold up the pieces.
        let _turn = self.files.downloads.turns.acquire().await;
        let wanted = hash.to_owned();
        let check = move |chunks: Vec<Bytes>| {
            Some(chunks.concat()).filter(|part| code::hash(part) == wanted).ok_or(CodeError::OtherCode(wanted))
        };
        self.download(hash, most_bytes, check).await
    }

    pub(in crate::code) async fn store(&self, pieces: Vec<Arc<PieceFile>>) -> Result<(), Unavailable> {
        let memory = Semaphore::new(BUNDLE_BYTES);
        let pieces = stream::iter(pieces).map(Ok);
        pieces.try_for_each_concurrent(PIECES_AT_ONCE, |file| self.store_one(file, &memory)).await
    }

    async fn store_one(&self, file: Arc<PieceFile>, memory: &Semaphore) -> Result<(), Unavailable> {
        let bytes = file.piece().bytes as u32;
        let _memory = (memory.acquire_many(bytes).await, self.files.downloads.memory.acquire_many(bytes).await);
        let began = Instant::now();
        // Another bundle may have brought it meanwhile.
        while !file.is_here() {
            let (piece, file) = (file.piece(), file.clone());
            match self.download(&piece.hash, piece.bytes, move |chunks| file.write(&chunks)).await {
                // The only sender may be restarting.
                Err(Unavailable::Unanswered(_)) if began.elapsed() < STALLED => sleep(ASK_AGAIN).await,
                outcome => return outcome,
            }
        }
        Ok(())
    }

    /// `accept` checks the hash, and may block.
    async fn download<T: Send + 'static>(
        &self,
        hash: &str,
        most_bytes: u64,
        accept: impl FnOnce(Vec<Bytes>) -> Result<T, CodeError> + Clone + Send + 'static,
    ) -> Result<T, Unavailable> {
        let mut download = Download::new(self.files, Some(self.namespace), hash, self.sender.lock().clone());
        download.wait_for_peers().await;
        loop {
            let (mut transfer, accept) = (Transfer::new(&download).with_patience(PATIENCE), accept.clone());
            let (part, senders) = (receive(&mut transfer, most_bytes as usize).await, transfer.into_senders());
            let outcome = match part {
                Ok(part) => self.files.on_disk(move |_| accept(part)).await,
                Err(why) => Err(why),
            };
            let Err(why) = outcome else {
                // Of two senders, the one that was asked first has failed.
                *self.sender.lock() = senders.into_iter().min_by_key(|peer| Some(peer) == download.known_at.as_ref());
                return outcome;
            };
            if why == Unavailable::Damaged {
                self.report_damage(hash, &senders).await;
            }
            download.on_failure(why, senders)?;
        }
    }

    /// Senders do not check what they send. Without a report they would never replace their copy.
    async fn report_damage(&self, hash: &str, senders: &BTreeSet<NodeId>) {
        for peer in senders {
            let (namespace, hashes) = (self.namespace.to_owned(), vec![hash.to_owned()]);
            if let Some(mut client) = self.files.membership.peers().client(peer) {
                timeout(SILENT, client.find_pieces(v1::FindPiecesRequest { namespace, hashes, verify: true }))
                    .await
                    .ok();
            }
        }
    }
}

async fn receive(transfer: &mut Transfer<'_>, mut most_bytes: usize) -> Result<Vec<Bytes>, Unavailable> {
    let mut chunks = Vec::new();
    loop {
        let chunk = transfer.next().await?;
        if chunk.is_empty() {
            return Ok(chunks);
        }
        most_bytes = most_bytes.checked_sub(chunk.len()).ok_or(Unavailable::Damaged)?;
        chunks.push(chunk);
    }
}
