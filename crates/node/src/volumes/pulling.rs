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
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::capture::{Capture, Sink};
use super::session::{IDLE, Session, check_offset};
use super::{Error, VolumeKey, Volumes, service_id};
use crate::tenants::shared_room::Taken;

const PARTS_AHEAD: usize = 4;
/// A caller that reads nothing for so long loses its pull, which keeps copies and moves waiting.
const READ_PATIENCE: Duration = Duration::from_secs(60);
/// A call for the next part gets an empty one after this time, as during a long scan.
const PART_WAIT: Duration = Duration::from_secs(10);
const DEPLOYMENT_PATIENCE: Duration = Duration::from_mins(15);
const LOOK_EVERY: Duration = Duration::from_millis(100);
const MOST_CAPTURES: usize = 5;
const MOST_KNOWN: usize = MAX_LISTING_BYTES / size_of::<Hash>();

/// With whether it is the last.
type Part = Result<(Bytes, bool), Error>;

/// Dropping it ends its stream.
pub(super) struct Pull {
    number: u64,
    namespace: String,
    used_at: Instant,
    /// `None` once the first part has been asked for.
    unbegun: Option<(Parts, HashSet<Hash>, Taken)>,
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

impl Pull {
    pub(super) fn is_abandoned(&self) -> bool {
        self.used_at.elapsed() > IDLE
    }
}

impl Volumes {
    /// Ends the last one of its kind, whose caller may have been killed.
    pub(super) async fn begin_pull(&self, key: &VolumeKey, snapshot: u64) -> Result<u64, Error> {
        self.open(key).await?;
        let (sender, receiver) = mpsc::channel(PARTS_AHEAD);
        let number = Uuid::new_v4().as_u64_pair().1;
        self.tended(&key.id, |it| {
            it.pulls.retain(|last| (last.snapshot == 0) != (snapshot == 0));
            it.pulls.push(Pull {
                number,
                namespace: key.namespace.clone(),
                used_at: Instant::now(),
                unbegun: Some((Parts(sender), HashSet::new(), self.place_for_transfer(key)?)),
                snapshot,
                parts: Arc::new(receiver.into()),
                next_part: 0,
            });
            Ok(number)
        })
    }

    pub(super) fn add_known(&self, key: &VolumeKey, number: u64, hashes: &[u8]) -> Result<(), Error> {
        self.with_pull(key, number, |pull| {
            let (_, known, _) = pull.unbegun.as_mut().ok_or_else(Session::lost)?;
            // Further ones are only sent again.
            known.extend(hashes.as_chunks().0.iter().take(MOST_KNOWN.saturating_sub(known.len())));
            Ok(())
        })
    }

    pub(super) async fn pull_part(self: &Arc<Self>, key: &VolumeKey, number: u64, part: u64) -> Result<Bytes, Error> {
        let (parts, unbegun, snapshot) = self.with_pull(key, number, |pull| {
            check_offset(part, pull.next_part)?;
            pull.next_part += 1;
            Ok((pull.parts.clone(), pull.unbegun.take(), pull.snapshot))
        })?;
        if let Some((parts, known, place)) = unbegun {
            let (volumes, key) = (self.clone(), key.clone());
            self.context.lifecycle().for_one_call(Box::pin(async move {
                let _place = place;
                tokio::select! {
                    Err(error) = volumes.stream(&key, snapshot, known, &parts) => {
                        parts.0.send_timeout(Err(error), READ_PATIENCE).await.ok();
                    }
                    () = parts.0.closed() => {}
                }
            }));
        }
        let Ok(next) = timeout(PART_WAIT, async { parts.lock().await.recv().await }).await else {
            return Ok(Bytes::new());
        };
        let next = next.unwrap_or_else(|| Err(Session::lost()));
        if !matches!(next, Ok((_, false))) {
            self.tended(&key.id, |it| it.pulls.retain(|pull| pull.number != number));
        }
        Ok(next?.0)
    }

    fn with_pull<T>(
        &self,
        key: &VolumeKey,
        number: u64,
        work: impl FnOnce(&mut Pull) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.tended(&key.id, |it| {
            let pull = it.pulls.iter_mut().find(|pull| pull.number == number && pull.namespace == key.namespace);
            let pull = pull.ok_or_else(Session::lost)?;
            pull.used_at = Instant::now();
            work(pull)
        })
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
        self.capture_between_deployments(&volume, &mut capture, parts).await?;
        capture.keep_scan().await?;
        // The caller asks its own node which revision these files belong to, and that node may lag.
        if let Some(service) = self.actions.registry().get(&volume.marker.namespace, &volume.marker.service) {
            self.actions.push_to_peers(&[service]).await;
        }
        let listing = Arc::unwrap_or_clone(capture.scan).listing;
        Ok((volume, listing))
    }

    /// Gets the files of the published revision, and never those of a trial.
    async fn capture_between_deployments(
        &self,
        volume: &StoredVolume,
        capture: &mut Capture<'_>,
        parts: &Parts,
    ) -> Result<(), Error> {
        let service = service_id(volume);
        for _ in 0..MOST_CAPTURES {
            let ended = async {
                while self.containers.trials.is_deploying(&service) {
                    sleep(LOOK_EVERY).await;
                }
            };
            if timeout(DEPLOYMENT_PATIENCE, ended).await.is_err() {
                break;
            }
            let snapshot = self.newest_snapshot(volume).await;
            capture.take(Sink::Puller(parts)).await?;
            // A deployment that has come and gone meanwhile has left a snapshot.
            if !self.containers.trials.is_deploying(&service) && self.newest_snapshot(volume).await == snapshot {
                return Ok(());
            }
        }
        Err(Error::Other("its service is being deployed: try again afterwards".to_owned()))
    }

    async fn newest_snapshot(&self, volume: &StoredVolume) -> Option<u64> {
        let kept = self.on_disk(volume, |volume| volume.kept_snapshots()).await.ok()?;
        kept.taken().last().map(|taken| taken.at_ms)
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
