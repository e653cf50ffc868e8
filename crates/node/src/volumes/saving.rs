//! Saves a volume as a tar while its service runs. The files wait in a spool until they are read.

use std::collections::HashSet;
use std::sync::Arc;

use embermesh_store::volumes::{Listing, Scan, StoredVolume, TarWriter};
use parking_lot::Mutex;

use super::capture::{Capture, Sink};
use super::session::{Session, Transfer, check_offset};
use super::{Error, VolumeKey, Volumes};

impl Volumes {
    pub(super) async fn begin_save(&self, key: &VolumeKey) -> Result<u64, Error> {
        let (volume, _job) = self.begin_job(key).await?;
        self.check_readable(&volume)?;
        let place = self.place_for_transfer(key)?;
        let used_bytes = self.mounter.volume_used_mb(&key.id).unwrap_or(0) << 20;
        let spool =
            self.on_disk(&volume, move |volume| volume.check_room(used_bytes).and_then(|()| volume.new_spool()));
        let spool = Arc::new(Mutex::new(spool.await?));
        let mut capture = Capture::new(self, &volume, Scan::default(), Listing::default(), HashSet::new());
        Box::pin(capture.take(Sink::Spool(&spool))).await?;
        let listing = Arc::unwrap_or_clone(capture.scan).listing;
        let spool = Arc::into_inner(spool).ok_or_else(Session::lost)?.into_inner();
        let writer = Box::new(TarWriter::new(volume.marker.paths, listing));
        self.edit(key, |_, session| {
            Ok(Session::begin(session, Transfer::Save { writer, spool, offset: 0 }, Some(place)))
        })
        .await
    }

    pub(super) async fn read_part(&self, key: &VolumeKey, number: u64, at: u64) -> Result<Vec<u8>, Error> {
        self.edit(key, move |_: &mut StoredVolume, session| {
            let Some(Transfer::Save { writer, spool, offset }) = Session::find(session, number) else {
                return Err(Session::lost());
            };
            check_offset(at, *offset)?;
            let part = writer.next_part(|hash| spool.read(hash)).inspect(|part| *offset += part.len() as u64);
            session.take_if(|_| !part.as_ref().is_ok_and(|part| !part.is_empty()));
            Ok(part?)
        })
        .await
    }
}
