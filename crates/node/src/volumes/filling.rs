//! Saves a volume as a tar while its service runs, and fills one from a tar between two of its containers.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::volume::Role;
use embermesh_proto::v1::TarPart;
use embermesh_store::volumes::{Listing, Scan, StoredVolume, TarWriter, Writers};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::snapshot::{Sink, Snapshot};
use super::{Error, Session, Transfer, VolumeKey, Volumes};

/// Each save and fill takes memory and disk until it ends, or has been idle for so long.
pub(super) const AT_ONCE: usize = 4;
pub(super) const IDLE: Duration = Duration::from_secs(300);
/// Heads and holes make a tar larger than its files.
const MOST_TAR_FACTOR: u64 = 4;

impl Volumes {
    pub(super) async fn begin_save(&self, key: &VolumeKey) -> Result<u64, Error> {
        let (volume, _job) = self.begin_job(key).await?;
        if volume.title.role != Role::Superseded {
            self.check_primary(&volume)?;
        }
        let _place = self.place_for_tar()?;
        let spool = Arc::new(Mutex::new(self.on_disk(&volume, StoredVolume::new_spool).await?));
        let mut snapshot = Snapshot::new(self, &volume, Scan::default(), Listing::default());
        Box::pin(snapshot.take(Sink::Spool(&spool))).await?;
        let listing = Arc::unwrap_or_clone(snapshot.scan).listing;
        let spool = Arc::into_inner(spool).ok_or_else(Session::lost)?.into_inner();
        let writer = Box::new(TarWriter::new(volume, listing, spool));
        self.edit(key, |_, session| Ok(Session::begin(session, Transfer::Save { writer, offset: 0, _place }))).await
    }

    pub(super) async fn read_part(&self, key: &VolumeKey, number: u64, at: u64) -> Result<Vec<u8>, Error> {
        self.edit(key, move |_, session| {
            let Some(Transfer::Save { writer, offset, .. }) = Session::find(session, number) else {
                return Err(Session::lost());
            };
            check_offset(at, *offset)?;
            let part = writer.next_part().inspect(|part| *offset += part.len() as u64);
            session.take_if(|_| !part.as_ref().is_ok_and(|part| !part.is_empty()));
            Ok(part?)
        })
        .await
    }

    /// Session 0 begins a fill.
    pub(super) async fn write_part(&self, key: &VolumeKey, mut number: u64, part: TarPart) -> Result<u64, Error> {
        let most_bytes = self.fillable_bytes(&self.open(key).await?)?.saturating_mul(MOST_TAR_FACTOR);
        let place = (number == 0).then(|| self.place_for_tar()).transpose()?;
        self.edit(key, move |volume, session| {
            if let Some(_place) = place {
                number = Session::begin(session, Transfer::Fill { upload: volume.new_spool()?, _place });
            }
            let Some(Transfer::Fill { upload, .. }) = Session::find(session, number) else {
                return Err(Session::lost());
            };
            check_offset(part.offset, upload.bytes())?;
            if upload.bytes() > most_bytes {
                *session = None;
                return Err(Error::Other(
                    "the tar exceeds the volume's size: deploy with a higher --volume-size".to_owned(),
                ));
            }
            upload.append(&part.data).inspect_err(|_| *session = None)?;
            Ok(number)
        })
        .await
    }

    pub(super) async fn fill(&self, key: &VolumeKey, number: u64) -> Result<(), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        let most_bytes = self.fillable_bytes(&volume)?;
        let read = self.edit(key, move |volume, session| {
            let Some(Transfer::Fill { upload, _place }) = Session::end(session, number) else {
                return Err(Session::lost());
            };
            Ok((volume.read_tar(&upload, most_bytes)?, _place))
        });
        let ((wanted, spool), _place) = read.await?;
        let _hold = self.hold(&volume).await?;
        let filled = self.on_disk(&volume, move |volume| {
            volume.apply_journal()?;
            volume.commit(&volume.scan(&Scan::default(), Writers::Gone)?.listing, &wanted, spool)?;
            volume.apply_journal()
        });
        filled.await?;
        self.containers.measure_volume_again(&key.id);
        self.tended(&key.id, |it| it.pace.note_pause());
        Ok(())
    }

    fn place_for_tar(&self) -> Result<OwnedSemaphorePermit, Error> {
        let full = |_| Error::Other(format!("{AT_ONCE} saves or fills are under way: try again in some minutes"));
        self.tars.clone().try_acquire_owned().map_err(full)
    }

    fn fillable_bytes(&self, volume: &StoredVolume) -> Result<u64, Error> {
        self.check_primary(volume)?;
        self.spec_of(volume)?;
        Ok(self.containers.published_volume(volume).map_or(0, |it| it.size_mb).saturating_mul(1 << 20))
    }
}

fn check_offset(given: u64, next: u64) -> Result<(), Error> {
    if given == next {
        Ok(())
    } else {
        Err(Error::Other(format!("the tar's next part is at offset {next}, and not at {given}")))
    }
}
