//! A *pull* streams the present files, or a snapshot, to a caller that says which pieces it has. It takes no room here.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_store::volumes::{
    Hash, Listing, MAX_LISTING_BYTES, PIECES_PER_BATCH, StoredVolume, part_of_pieces, parts_of_listing,
};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, mpsc};
use tokio::time::timeout;

use super::capture::{Capture, Sink};
use super::session::{Session, Transfer, check_offset};
use super::{Error, VolumeKey, Volumes};

const PARTS_AHEAD: usize = 4;
/// A caller that reads nothing for so long loses its pull, which keeps copies and moves waiting.
const READ_PATIENCE: Duration = Duration::from_secs(60);
/// A call for the next part gets an empty one after this time, as during a long scan.
const PART_WAIT: Duration = Duration::from_secs(10);
const MOST_KNOWN: usize = MAX_LISTING_BYTES / size_of::<Hash>();

/// With whether it is the last.
type Part = Result<(Bytes, bool), Error>;

pub(super) struct Pull {
    /// `None` once the first part has been asked for.
    unbegun: Option<(Parts, HashSet<Hash>)>,
    /// 0 for the present files.
    snapshot: u64,
    parts: Arc<AsyncMutex<mpsc::Receiver<Part>>>,
    next_part: u64,
}

pub(super) struct Parts(mpsc::Sender<Part>);

impl Parts {
    pub(super) async fn send(&self, part: Bytes, is_last: bool) -> Result<(), Error> {
        self.0.send_timeout(Ok((part, is_last)), READ_PATIENCE).await.map_err(|_| Session::lost())
    }
}

impl Volumes {
    pub(super) async fn begin_pull(&self, key: &VolumeKey, snapshot: u64) -> Result<u64, Error> {
        let (sender, receiver) = mpsc::channel(PARTS_AHEAD);
        let unbegun = Some((Parts(sender), HashSet::new()));
        let pull = Pull { unbegun, snapshot, parts: Arc::new(receiver.into()), next_part: 0 };
        let place = self.place_for_transfer()?;
        self.edit(key, |_, session| Ok(Session::begin(session, Transfer::Pull(pull), Some(place)))).await
    }

    pub(super) async fn add_known(&self, key: &VolumeKey, number: u64, hashes: Vec<u8>) -> Result<(), Error> {
        self.edit(key, move |_, session| {
            let Some(Transfer::Pull(Pull { unbegun: Some((_, known)), .. })) = Session::find(session, number) else {
                return Err(Session::lost());
            };
            // Further ones are only sent again.
            known.extend(hashes.as_chunks().0.iter().take(MOST_KNOWN.saturating_sub(known.len())));
            Ok(())
        })
        .await
    }

    pub(super) async fn pull_part(self: &Arc<Self>, key: &VolumeKey, number: u64, part: u64) -> Result<Bytes, Error> {
        let found = self.edit(key, move |_, session| {
            let Some(Transfer::Pull(pull)) = Session::find(session, number) else { return Err(Session::lost()) };
            check_offset(part, pull.next_part)?;
            pull.next_part += 1;
            Ok((pull.parts.clone(), pull.unbegun.take(), pull.snapshot))
        });
        let (parts, unbegun, snapshot) = found.await?;
        if let Some((parts, known)) = unbegun {
            let (volumes, key) = (self.clone(), key.clone());
            self.context.lifecycle().for_one_call(Box::pin(async move {
                if let Err(error) = volumes.stream(&key, snapshot, known, &parts).await {
                    parts.0.send_timeout(Err(error), READ_PATIENCE).await.ok();
                }
            }));
        }
        let Ok(next) = timeout(PART_WAIT, async { parts.lock().await.recv().await }).await else {
            return Ok(Bytes::new());
        };
        let next = next.unwrap_or_else(|| Err(Session::lost()));
        if !matches!(next, Ok((_, false))) {
            self.edit(key, move |_, session| Ok(drop(Session::end(session, number)))).await?;
        }
        Ok(next?.0)
    }

    async fn stream(&self, key: &VolumeKey, snapshot: u64, known: HashSet<Hash>, parts: &Parts) -> Result<(), Error> {
        let (volume, listing) = match snapshot {
            0 => Box::pin(self.stream_present(key, known, parts)).await?,
            _ => self.stream_snapshot(key, snapshot, known, parts).await?,
        };
        for (part, is_last) in self.on_disk(&volume, move |_| Ok(parts_of_listing(&listing))).await? {
            parts.send(part, is_last).await?;
        }
        Ok(())
    }

    async fn stream_present(
        &self,
        key: &VolumeKey,
        known: HashSet<Hash>,
        parts: &Parts,
    ) -> Result<(StoredVolume, Listing), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        self.check_readable(&volume)?;
        let mut capture = Capture::new(self, &volume, self.last_scan(&volume).await?, Listing::default(), known);
        capture.take(Sink::Puller(parts)).await?;
        capture.keep_scan().await?;
        let listing = Arc::unwrap_or_clone(capture.scan).listing;
        Ok((volume, listing))
    }

    async fn stream_snapshot(
        &self,
        key: &VolumeKey,
        snapshot: u64,
        mut known: HashSet<Hash>,
        parts: &Parts,
    ) -> Result<(StoredVolume, Listing), Error> {
        let volume = self.open(key).await?;
        let read = self.on_disk(&volume, move |volume| {
            let (listing, packs) = volume.read_snapshot(snapshot)?;
            let missing = Vec::from_iter(listing.hashes().copied().filter(|hash| known.insert(*hash)));
            Ok((listing, Arc::new(Mutex::new(packs)), missing))
        });
        let (listing, packs, missing) = read.await?;
        for batch in missing.chunks(PIECES_PER_BATCH) {
            let (packs, batch) = (packs.clone(), batch.to_vec());
            let read = move |_: &StoredVolume| batch.iter().map(|it| packs.lock().read(it)).collect::<io::Result<_>>();
            parts.send(part_of_pieces(self.on_disk(&volume, read).await?), false).await?;
        }
        Ok((volume, listing))
    }
}
