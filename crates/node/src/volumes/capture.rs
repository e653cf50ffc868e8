//! Gets a volume's files as they were at one moment, like those that a crash leaves. It needs no room on the disk.
//!
//! Each pass scans the files and hands the new pieces on, while the program runs. If no two passes agree, a last one is
//! made with the program frozen. That one sets its pieces aside, so the program waits for the sink only if there is no room.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::input::Wake;
use embermesh_core::volume::pace::{NextPass, Pass};
use embermesh_proto::v1::VolumePieces;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::{
    Hash, Listing, PIECES_PER_BATCH, PieceAt, Scan, Spool, StoredVolume, Writers, hash_of, part_of_pieces,
};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::link::{CALL_TIMEOUT, Link};
use super::pulling::Parts;
use super::{Error, Volumes};
use crate::volumes::mounter::OpenSnapshots;

/// Keeps the disks and the link busy together.
const BATCHES_AT_ONCE: usize = 4;
/// A frozen pass keeps 32 MiB in memory.
const BATCHES_IN_MEMORY: usize = 32;

pub(super) struct Capture<'v> {
    pub(super) scan: Arc<Scan>,
    /// What the sink had at the beginning.
    pub(super) base: Arc<Listing>,
    pub(super) sent: Sent,
    /// How long the last scan of a running program took.
    scan_time: Duration,
    /// The scan has all writes up to this Unix time.
    pub(super) as_of_ms: u64,
    /// The pieces that the sink has, beside those at their places in `base`.
    known: Arc<Mutex<HashSet<Hash>>>,
    volume: &'v StoredVolume,
    volumes: &'v Volumes,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Sent {
    pub(super) bytes: u64,
    /// Without the time in which the program was frozen.
    pub(super) time: Duration,
}

#[derive(Clone, Copy)]
pub(super) enum Sink<'s> {
    Peer(&'s Link),
    Puller(&'s Parts),
    Spool(&'s Arc<Mutex<Spool>>),
    Snapshots(&'s Arc<Mutex<OpenSnapshots>>),
}

/// Reads some pieces. It blocks.
type Batch = Box<dyn FnOnce(&StoredVolume) -> io::Result<Vec<Bytes>> + Send>;

impl<'v> Capture<'v> {
    pub(super) fn new(
        volumes: &'v Volumes,
        volume: &'v StoredVolume,
        last: Scan,
        base: Listing,
        known: HashSet<Hash>,
    ) -> Self {
        let known = Arc::new(Mutex::new(known));
        let (sent, scan_time) = Default::default();
        Self { scan: last.into(), base: base.into(), sent, scan_time, as_of_ms: 0, known, volume, volumes }
    }

    pub(super) async fn take(&mut self, sink: Sink<'_>) -> Result<(), Error> {
        // A copy follows each pause, so it must not end that.
        if let Some(container) =
            self.volumes.mounter.volume_user(&self.volume.id).filter(|_| !matches!(sink, Sink::Peer(_)))
        {
            self.volumes.containers.waker.wake(container, Wake::Backup).await;
        }
        for number in 1.. {
            let sent_before = self.sent.bytes;
            if self.pass(sink, Writers::Running).await? {
                break;
            }
            let pass = Pass {
                number,
                files: self.scan.listing.count(),
                hashed_bytes: self.scan.hashed_bytes,
                restless_bytes: self.scan.restless_bytes(),
                sent_bytes: self.sent.bytes - sent_before,
                scan_us: self.scan_time.as_micros() as u64,
            };
            tracing::debug!(volume = self.volume.id, ?pass, "the files of a volume keep changing");
            let next = pass.next();
            let is_complete = match next {
                NextPass::Running => Ok(false),
                NextPass::Patched { most_bytes } => self.patched_pass(sink, most_bytes).await,
                NextPass::Frozen { most_bytes } => self.frozen_pass(sink, most_bytes).await.map(|()| true),
            };
            let is_last = next == NextPass::Frozen { most_bytes: u64::MAX };
            match is_complete {
                Ok(false) => {}
                Err(Error::Disk(error)) if error.kind() == io::ErrorKind::WouldBlock && !is_last => {}
                outcome => return outcome.map(drop),
            }
        }
        Ok(())
    }

    /// Returns whether nothing had changed, and the sink had everything.
    pub(super) async fn pass(&mut self, sink: Sink<'_>, writers: Writers) -> Result<bool, Error> {
        self.volumes.mounter.await_settled(self.volume).await?;
        self.as_of_ms = self.volumes.context.wall_ms();
        let (last, find_missing, began) = (self.scan.clone(), self.finder(), Instant::now());
        let scanned = self.volumes.on_disk(self.volume, move |volume| {
            let scan = volume.scan(&last, writers)?;
            let missing = find_missing(&scan.listing);
            Ok((missing.is_empty() && scan.agrees_with(&last), scan, missing))
        });
        let (is_complete, scan, missing) = scanned.await?;
        self.scan = scan.into();
        self.scan_time = began.elapsed();
        let batch = |wanted: Vec<_>| Box::new(move |volume: &StoredVolume| volume.read_pieces(&wanted)) as Batch;
        let batches = Vec::from_iter(missing.chunks(PIECES_PER_BATCH).map(<[_]>::to_vec).map(batch));
        self.send_all(sink, batches).await?;
        Ok(is_complete)
    }

    /// Keeps the hashes, so that the next capture reads only what has changed.
    pub(super) async fn keep_scan(&self) -> io::Result<()> {
        let scan = self.scan.clone();
        let epoch = self.volumes.context.epoch().0;
        let keep = move |volume: &StoredVolume| {
            volume.keep_scan(epoch, &scan);
            Ok(())
        };
        self.volumes.on_disk(self.volume, keep).await
    }

    async fn frozen_pass(&mut self, sink: Sink<'_>, most_bytes: u64) -> Result<(), Error> {
        let (last, find_missing) = (self.scan.clone(), self.finder());
        let look = move |volume: &StoredVolume| {
            let scan = volume.scan(&last, Writers::Frozen { most_bytes })?;
            Ok((find_missing(&scan.listing), scan))
        };
        self.scan = self.while_frozen(sink, look).await?.into();
        Ok(())
    }

    /// Returns whether no other file had changed than those that it looked at.
    async fn patched_pass(&mut self, sink: Sink<'_>, most_bytes: u64) -> Result<bool, Error> {
        let last = self.scan.clone();
        let suspects = self.volumes.on_disk(self.volume, move |_| Ok(last.suspects())).await?;
        let (last, find_missing) = (self.scan.clone(), self.finder());
        let look = move |volume: &StoredVolume| {
            let patch = volume.patch(&last, suspects, most_bytes)?;
            Ok((find_missing(patch.changed()), patch))
        };
        let patch = self.while_frozen(sink, look).await?;
        let (last, find_missing) = (self.scan.clone(), self.finder());
        let complete = move |volume: &StoredVolume| {
            Ok(volume.patched(&last, patch)?.filter(|scan| find_missing(&scan.listing).is_empty()))
        };
        let Some(scan) = self.volumes.on_disk(self.volume, complete).await? else { return Ok(false) };
        self.scan = scan.into();
        Ok(true)
    }

    /// Hands on the pieces that `look` names, as they are during the freeze.
    async fn while_frozen<T: Send + 'static>(
        &mut self,
        sink: Sink<'_>,
        look: impl FnOnce(&StoredVolume) -> io::Result<(Vec<PieceAt>, T)> + Send + 'static,
    ) -> Result<T, Error> {
        self.as_of_ms = self.volumes.context.wall_ms();
        let (memory, mut in_memory) = mpsc::channel(BATCHES_IN_MEMORY);
        let volume = self.volume.clone();
        let (done, outcome) = oneshot::channel();
        let work = move || {
            let found = look(&volume).and_then(|(missing, found)| Ok((set_aside(&volume, &missing, memory)?, found)));
            drop(done.send(found));
        };
        let frozen = self.volumes.mounter.freeze_volume(&self.volume.id, Box::new(work));
        let sent = self.send(sink, stream::poll_fn(move |context| in_memory.poll_recv(context)).boxed());
        let (frozen, sent) = tokio::join!(frozen, sent);
        self.sent.bytes += sent?;
        frozen?;
        let (spooled, found) = outcome.await.map_err(io::Error::other)??;
        self.send_all(sink, spooled).await?;
        Ok(found)
    }

    /// Finds the pieces of a listing that the sink lacks.
    fn finder(&self) -> impl Fn(&Listing) -> Vec<PieceAt> + Send + use<> {
        let (base, known) = (self.base.clone(), self.known.clone());
        move |listing| {
            let known = known.lock();
            listing.missing(&base, |hash| known.contains(hash))
        }
    }

    async fn send_all(&mut self, sink: Sink<'_>, batches: Vec<Batch>) -> Result<(), Error> {
        let began = Instant::now();
        self.sent.bytes += self.send(sink, stream::iter(batches).boxed()).await?;
        self.sent.time += began.elapsed();
        Ok(())
    }

    /// Returns the bytes.
    async fn send(&self, sink: Sink<'_>, mut batches: BoxStream<'static, Batch>) -> Result<u64, Error> {
        let (mut sending, mut bytes) = (stream::FuturesUnordered::new(), 0);
        while let Some(batch) = batches.next().await {
            if sending.len() == BATCHES_AT_ONCE {
                bytes += sending.try_next().await?.unwrap_or(0);
            }
            sending.push(self.send_batch(sink, batch));
        }
        while let Some(sent) = sending.next().await {
            bytes += sent?;
        }
        Ok(bytes)
    }

    async fn send_batch(&self, sink: Sink<'_>, batch: Batch) -> Result<u64, Error> {
        let known = self.known.clone();
        let read = self.volumes.on_disk(self.volume, move |volume| {
            let pieces = batch(volume)?;
            // A piece may have changed since the scan.
            let hashes = Vec::from_iter(pieces.iter().map(|piece| hash_of(piece)));
            known.lock().extend(hashes);
            Ok(pieces)
        });
        let pieces = read.await?;
        let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        match sink {
            Sink::Peer(link) => drop(link.call(Step::Pieces(VolumePieces { pieces }), CALL_TIMEOUT).await?),
            Sink::Puller(parts) => parts.send(part_of_pieces(pieces), false).await?,
            Sink::Spool(spool) => {
                let spool = spool.clone();
                self.volumes.on_disk(self.volume, move |_| spool.lock().add(&pieces)).await?;
            }
            Sink::Snapshots(open) => {
                let open = open.clone();
                self.volumes.on_disk(self.volume, move |_| open.lock().snapshots.add(&pieces)).await?;
            }
        }
        Ok(bytes)
    }
}

/// Puts the pieces into memory, and the rest into a spool, whose batches it returns. Without room, it waits for the memory.
fn set_aside(volume: &StoredVolume, missing: &[PieceAt], memory: mpsc::Sender<Batch>) -> io::Result<Vec<Batch>> {
    let mut spool = None;
    let mut spooled = Vec::new();
    for wanted in missing.chunks(PIECES_PER_BATCH) {
        let pieces = volume.read_pieces(wanted)?;
        let kept = pieces.clone();
        let Err(TrySendError::Full(batch) | TrySendError::Closed(batch)) = memory.try_send(Box::new(|_| Ok(kept)))
        else {
            continue;
        };
        spool = spool.or_else(|| volume.new_spool().ok());
        match spool.as_mut().filter(|_| !memory.is_closed()).and_then(|spool| spool.add(&pieces).ok()) {
            Some(hashes) => spooled.push(hashes),
            None => memory.blocking_send(batch).map_err(|_| io::ErrorKind::BrokenPipe)?,
        }
    }
    let Some(spool) = spool.map(Arc::new) else { return Ok(Vec::new()) };
    let batch = |hashes: Vec<Hash>| {
        let spool = spool.clone();
        Box::new(move |_: &StoredVolume| hashes.iter().map(|hash| spool.read(hash)).collect()) as Batch
    };
    Ok(spooled.into_iter().map(batch).collect())
}
