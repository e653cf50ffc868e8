//! Gets a volume's files as they were at one moment, like those that a crash leaves.
//!
//! Each pass scans the files and hands the new pieces on, while the program runs. If no two passes agree, a last one is
//! made with the program frozen. That one only sets its pieces aside.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::volume::pace::{NextPass, next_pass};
use embermesh_proto::v1::VolumePieces;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::{Hash, Listing, Scan, Spool, StoredVolume, Writers, hash_of};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::link::{CALL_TIMEOUT, Link};
use super::{Error, Volumes};

const PIECES_PER_BATCH: usize = 64;
/// Keeps the disks and the link busy together.
const BATCHES_AT_ONCE: usize = 4;

pub(super) struct Snapshot<'v> {
    pub(super) scan: Arc<Scan>,
    /// What the sink had at the beginning.
    pub(super) base: Arc<Listing>,
    pub(super) sent_bytes: u64,
    /// The scan has all writes up to this Unix time.
    pub(super) as_of_ms: u64,
    sent: Arc<Mutex<HashSet<Hash>>>,
    volume: &'v StoredVolume,
    volumes: &'v Volumes,
}

#[derive(Clone, Copy)]
pub(super) enum Sink<'s> {
    Peer(&'s Link),
    Spool(&'s Arc<Mutex<Spool>>),
}

/// Reads some pieces. It blocks.
type Batch = Box<dyn FnOnce(&StoredVolume) -> io::Result<Vec<Bytes>> + Send>;

impl<'v> Snapshot<'v> {
    pub(super) fn new(volumes: &'v Volumes, volume: &'v StoredVolume, last: Scan, base: Listing) -> Self {
        Self { scan: last.into(), base: base.into(), sent_bytes: 0, as_of_ms: 0, sent: Arc::default(), volume, volumes }
    }

    pub(super) async fn take(&mut self, sink: Sink<'_>) -> Result<(), Error> {
        for passes in 1.. {
            if self.pass(sink, Writers::Running).await? {
                break;
            }
            if let NextPass::Frozen { most_bytes } = next_pass(passes, self.scan.hashed_bytes) {
                match self.frozen_pass(sink, most_bytes).await {
                    Err(Error::Disk(error)) if error.kind() == io::ErrorKind::WouldBlock && most_bytes < u64::MAX => {}
                    outcome => return outcome,
                }
            }
        }
        Ok(())
    }

    /// Returns whether nothing had changed, and the sink had everything.
    pub(super) async fn pass(&mut self, sink: Sink<'_>, writers: Writers) -> Result<bool, Error> {
        self.as_of_ms = self.volumes.context.wall_ms();
        let (last, base, sent) = (self.scan.clone(), self.base.clone(), self.sent.clone());
        let scanned = self.volumes.on_disk(self.volume, move |volume| {
            let scan = volume.scan(&last, writers)?;
            let missing = scan.listing.missing(&base, &sent.lock());
            Ok((missing.is_empty() && scan.agrees_with(&last), scan, missing))
        });
        let (is_complete, scan, missing) = scanned.await?;
        self.scan = scan.into();
        let batch = |wanted: Vec<_>| Box::new(move |volume: &StoredVolume| volume.read_pieces(&wanted)) as Batch;
        let batches = missing.chunks(PIECES_PER_BATCH).map(<[_]>::to_vec).map(batch).collect();
        self.send(sink, batches).await?;
        Ok(is_complete)
    }

    async fn frozen_pass(&mut self, sink: Sink<'_>, most_bytes: u64) -> Result<(), Error> {
        self.as_of_ms = self.volumes.context.wall_ms();
        let mut spool = self.volumes.on_disk(self.volume, StoredVolume::new_spool).await?;
        let volume = self.volume.clone();
        let (last, base, sent) = (self.scan.clone(), self.base.clone(), self.sent.clone());
        let set_aside = move || {
            let scan = volume.scan(&last, Writers::Frozen { most_bytes })?;
            let missing = scan.listing.missing(&base, &sent.lock());
            let batches = missing.chunks(PIECES_PER_BATCH).map(|wanted| spool.add(&volume.read_pieces(wanted)?));
            let batches = batches.collect::<io::Result<Vec<_>>>()?;
            io::Result::Ok((scan, batches, Arc::new(spool)))
        };
        let (done, outcome) = oneshot::channel();
        self.volumes.containers.freeze_volume(&self.volume.id, Box::new(|| drop(done.send(set_aside())))).await?;
        let (scan, batches, spool) = outcome.await.map_err(io::Error::other)??;
        self.scan = scan.into();
        let batch = |hashes: Vec<Hash>| {
            let spool = spool.clone();
            Box::new(move |_: &StoredVolume| hashes.iter().map(|hash| spool.read(hash)).collect()) as Batch
        };
        let batches = batches.into_iter().map(batch).collect();
        self.send(sink, batches).await
    }

    async fn send(&mut self, sink: Sink<'_>, batches: Vec<Batch>) -> Result<(), Error> {
        let (mut sending, mut bytes) = (stream::FuturesUnordered::new(), 0);
        for batch in batches {
            if sending.len() == BATCHES_AT_ONCE {
                bytes += sending.try_next().await?.unwrap_or(0);
            }
            sending.push(self.send_batch(sink, batch));
        }
        while let Some(sent) = sending.next().await {
            bytes += sent?;
        }
        drop(sending);
        self.sent_bytes += bytes;
        Ok(())
    }

    async fn send_batch(&self, sink: Sink<'_>, batch: Batch) -> Result<u64, Error> {
        let sent = self.sent.clone();
        let read = self.volumes.on_disk(self.volume, move |volume| {
            let pieces = batch(volume)?;
            // A piece may have changed since the scan.
            let hashes = Vec::from_iter(pieces.iter().map(|piece| hash_of(piece)));
            sent.lock().extend(hashes);
            Ok(pieces)
        });
        let pieces = read.await?;
        let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        match sink {
            Sink::Peer(link) => drop(link.call(Step::Pieces(VolumePieces { pieces }), CALL_TIMEOUT).await?),
            Sink::Spool(spool) => {
                let spool = spool.clone();
                self.volumes.on_disk(self.volume, move |_| spool.lock().add(&pieces)).await?;
            }
        }
        Ok(bytes)
    }
}
