//! Replaces a volume's files between two of its containers, with those of a tar or a backup.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::volume::snapshots::Cause;
use embermesh_core::volume::{Objection, Role, Term, Title};
use embermesh_proto::v1::{BeginFill, TarPart};
use embermesh_store::volumes::{Listing, Marker, PartReader, Room, Spare, Spool, StoredVolume, UndoOutcome, Writers};
use tokio::time::{sleep, timeout};

use super::session::{Session, Transfer, check_offset};
use super::{Error, MOST_OF_A_NAMESPACE, VolumeKey, Volumes, too_many};
use crate::actions::ActionError;
use crate::actions::registry::entity::Action;
use crate::services::queue::try_for_slot;
use crate::volumes::mounter::restore_command;

/// Heads and holes make a tar larger than its files.
const MOST_TAR_FACTOR: u64 = 4;
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What has arrived for a fill.
pub(super) struct Upload {
    /// The tar, or the pieces.
    spool: Spool,
    /// `None` for a tar.
    parts: Option<PartReader>,
    bytes: u64,
    /// The term of a lost volume, whose title the folder gets.
    revives: Option<Term>,
    /// Whether it goes on without a snapshot.
    force: bool,
}

/// What it takes to undo a fill.
struct WayBack {
    /// Of the earlier files.
    snapshot: u64,
    /// The last change of the new ones, before the service has started on them.
    filled_ns: Option<i64>,
}

impl Volumes {
    pub(super) async fn begin_fill(&self, key: &VolumeKey, begin: BeginFill) -> Result<u64, Error> {
        if !begin.lost_by.is_empty() {
            self.create_for_lost(key, begin.lost_by.clone()).await?;
        }
        let volume = self.open(key).await?;
        let revives = self.published_term(&volume).filter(|_| !begin.lost_by.is_empty() && volume.title.awaits_copy());
        if revives.is_none() {
            self.check_primary(&volume)?;
        }
        self.spec_of(&volume)?;
        let place = self.place_for_transfer(key)?;
        self.edit(key, move |volume, session| {
            let upload = Upload {
                spool: volume.new_spool()?,
                parts: begin.of_pieces.then(PartReader::default),
                bytes: 0,
                revives,
                force: begin.force,
            };
            Ok(Session::begin(session, Transfer::Fill(upload), Some(place)))
        })
        .await
    }

    /// Session 0 begins the fill from a tar, as the predecessor's nodes ask for it.
    pub(super) async fn write_part(&self, key: &VolumeKey, mut number: u64, part: TarPart) -> Result<u64, Error> {
        if number == 0 {
            number = self.begin_fill(key, BeginFill::default()).await?;
        }
        let most_bytes = self.size_mb(&self.open(key).await?).saturating_mul(MOST_TAR_FACTOR << 20);
        self.edit(key, move |_, session| {
            let Some(Transfer::Fill(upload)) = Session::find(session, number) else { return Err(Session::lost()) };
            check_offset(part.offset, upload.bytes)?;
            upload.add(part, most_bytes).inspect_err(|_| *session = None)?;
            Ok(number)
        })
        .await
    }

    /// With `checks`, it succeeds only if the service starts on the new files.
    pub(super) async fn fill(self: &Arc<Self>, key: &VolumeKey, number: u64, checks: bool) -> Result<(), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        self.spec_of(&volume)?;
        let size_mb = self.size_mb(&volume);
        let read = self.edit(key, move |volume, session| {
            let Some((Transfer::Fill(upload), place)) = Session::end(session, number) else {
                return Err(Session::lost());
            };
            let revives = upload.revives.clone();
            let force = upload.force;
            Ok((revives, force, upload.into_files(volume, size_mb.saturating_mul(1 << 20))?, place))
        });
        let (revives, force, (wanted, spool), _place) = read.await?;
        let way_back = if let Some(lost) = revives {
            self.revive(&volume, lost, wanted, spool).await.map(|()| None)?
        } else {
            self.check_primary(&volume)?;
            let (room, wanted, spool) = self.room_before(&volume, wanted, spool).await?;
            self.mounter.store_ahead(&volume, room).await.ok();
            let _hold = self.hold(&volume).await?;
            let before = self.keep_present_files(&volume, room, Cause::Fill, force).await?;
            let had_content = self.replace_files(&volume, wanted, spool).await?;
            match before.filter(|_| had_content && checks) {
                Some(snapshot) => {
                    let filled_ns = self.on_disk(&volume, StoredVolume::last_change_ns).await.ok();
                    Some(WayBack { snapshot, filled_ns })
                }
                None => None,
            }
        };
        if checks { Box::pin(self.check_start(key, way_back)).await } else { Ok(()) }
    }

    /// Returns the snapshot of the files that are about to be replaced. No process has the volume.
    pub(super) async fn keep_present_files(
        &self,
        volume: &StoredVolume,
        room: Room,
        cause: Cause,
        force: bool,
    ) -> Result<Option<u64>, Error> {
        self.on_disk(volume, StoredVolume::apply_journal).await?;
        match self.mounter.take_snapshot(volume, room, cause).await {
            Ok(snapshot) => Ok(Some(snapshot)),
            Err(_) if force || self.on_disk(volume, |volume| Ok(volume.is_empty())).await? => Ok(None),
            Err(error) => Err(Error::Other(format!(
                "the volume keeps its files, since they can't be kept as a snapshot: {error}. With --force they are lost"
            ))),
        }
    }

    /// The room for a snapshot of the files that these replace. Their only copy is worth the disk's margin.
    pub(super) async fn room_before(
        &self,
        volume: &StoredVolume,
        wanted: Listing,
        spool: Spool,
    ) -> Result<(Room, Listing, Spool), Error> {
        let room = Room::of_volume(self.size_mb(volume));
        let epoch = self.context.epoch().0;
        let measured = self.on_disk(volume, move |volume| {
            let scan = volume.scan_remains(&volume.last_scan(epoch), Writers::Running).ok();
            scan.iter().for_each(|scan| volume.keep_scan(epoch, scan));
            let spare = scan.map_or(Spare::Half, |scan| Spare::Bytes(spool.room_to_commit(&scan.listing, &wanted)));
            Ok((Room { spare, ..room }, wanted, spool))
        });
        Ok(measured.await?)
    }

    /// No process has the volume. Returns whether it had any files.
    pub(super) async fn replace_files(
        &self,
        volume: &StoredVolume,
        wanted: Listing,
        spool: Spool,
    ) -> Result<bool, Error> {
        let epoch = self.context.epoch().0;
        let replaced = self.on_disk(volume, move |volume| replace(volume, epoch, &wanted, spool)).await;
        self.mounter.note_volume_changed(&volume.id);
        Ok(replaced?)
    }

    /// The folder has the title of an empty copy until it is filled, so no service starts on it.
    async fn create_for_lost(&self, key: &VolumeKey, service: String) -> Result<(), Error> {
        if self.open(key).await.is_ok() {
            return Ok(());
        }
        if self.is_evacuated() {
            return Err(Objection::Draining.into());
        }
        let mut others = self.index().all();
        others.retain(|it| it.volume.marker.namespace == key.namespace);
        if others.iter().filter(|it| it.volume.title.role != Role::Copy || it.volume.title.awaits_copy()).count()
            >= MOST_OF_A_NAMESPACE
        {
            return Err(too_many().into());
        }
        self.actions.look_up_at_peers(&key.namespace, &service).await;
        let entry = self.actions.registry().get_as::<Action>(&key.namespace, &service).map_err(ActionError::from)?;
        let named = entry.volume().and_then(|it| Some((it.place.filter(|place| place.id == key.id)?, it.paths)));
        let (place, paths) = named.ok_or_else(|| Error::Other(format!("`{service}` has another volume now")))?;
        let marker = Marker { namespace: key.namespace.clone(), service, paths };
        Ok(self.create_for_copy(key.id.clone(), marker, Title::awaiting_copy(place.term())).await?)
    }

    async fn revive(
        self: &Arc<Self>,
        volume: &StoredVolume,
        lost: Term,
        wanted: Listing,
        spool: Spool,
    ) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let own = self.context.id().clone();
        let volumes = self.clone();
        let epoch = self.context.epoch().0;
        let revived = self.edit(&key, move |volume, session| {
            let title = volume.title.refilled(&own, lost.generation)?;
            *session = None;
            replace(volume, epoch, &wanted, spool)?;
            // Another fill may have ended while this one wrote.
            if volumes.published_term(volume).is_some_and(|now| now != lost) {
                return Err(Error::Other("the volume has come back meanwhile, and keeps its files".to_owned()));
            }
            volume.set_title(title)?;
            Ok(volume.clone())
        });
        let volume = revived.await?;
        tracing::warn!(
            volume = key.id,
            service = volume.marker.service,
            "an operator has filled a volume that was lost"
        );
        self.mounter.note_volume_changed(&key.id);
        self.publish(&volume).await?;
        self.pass_on_if_draining(&key);
        Ok(())
    }

    /// Goes back if the program refuses the files, unless it may have worked for others on them.
    async fn check_start(&self, key: &VolumeKey, way_back: Option<WayBack>) -> Result<(), Error> {
        let volume = self.open(key).await?;
        self.await_start(&volume).await?;
        let error = match self.mounter.start_on_volume(&key.id) {
            Some(Ok(())) => return Ok(()),
            Some(Err(error)) => error,
            None => {
                let why = "the volume is filled, but its service has not started: call it to see the cause";
                return Err(Error::Other(why.to_owned()));
            }
        };
        let failed =
            |outcome: &str| Error::Other(format!("the service does not start on these files, {outcome}. {error}"));
        let Some(WayBack { snapshot, filled_ns }) = way_back else {
            return Err(failed("which the volume now has, since no snapshot has earlier ones"));
        };
        let _hold = self.hold(&volume).await?;
        // A later start has succeeded, and may have served someone.
        if self.mounter.start_on_volume(&key.id) == Some(Ok(())) {
            return Ok(());
        }
        let is_exposed = |service: &Arc<Action>| {
            service.service().is_some_and(|it| it.stays_on()) || self.mounter.had_contact(&key.id)
        };
        if let Some(service) = self.service_of(&volume).filter(is_exposed)
            && !self.on_disk(&volume, StoredVolume::last_change_ns).await.is_ok_and(|now| Some(now) == filled_ns)
        {
            let command = restore_command(&service, snapshot);
            return Err(failed(&format!(
                "which stay, since it may have finished work for others on them. `{command}` goes back to the earlier ones"
            )));
        }
        let outcome = match self.mounter.go_back(&volume, snapshot).await {
            Ok(UndoOutcome::Undone(Ok(_))) => "so it has its earlier ones again".to_owned(),
            Ok(UndoOutcome::Undone(Err(error))) => {
                format!("so it has its earlier ones again. No snapshot has what the service has written since: {error}")
            }
            Ok(UndoOutcome::Kept) => format!("which stay. The snapshot {snapshot} has the earlier ones"),
            Ok(UndoOutcome::Failed(error)) | Err(error) => {
                format!("and the undo to the snapshot {snapshot} has failed ({error})")
            }
        };
        Err(failed(&outcome))
    }

    /// Asks for a container as a request would. A request may be refused while the start goes on.
    async fn await_start(&self, volume: &StoredVolume) -> Result<(), Error> {
        let spec = self.spec_of(volume)?;
        let patience = self.context.driver().look(|core| core.cfg().trial_patience_us(spec.start_timeout_us));
        let started = async {
            loop {
                try_for_slot(self.context.clone(), spec.clone()).await.ok();
                let is_under_way = self.mounter.volume_user(&volume.id).is_some();
                if self.mounter.start_on_volume(&volume.id).is_some() || !is_under_way {
                    return;
                }
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(Duration::from_micros(patience), started).await.ok();
        Ok(())
    }
}

impl Upload {
    fn add(&mut self, part: TarPart, most_bytes: u64) -> Result<(), Error> {
        if self.bytes > most_bytes {
            return Err(too_large());
        }
        self.bytes += part.data.len() as u64;
        match &mut self.parts {
            Some(parts) => drop(self.spool.add(&parts.read(part.data)?)?),
            None => self.spool.append(&part.data)?,
        }
        Ok(())
    }

    fn into_files(self, volume: &StoredVolume, most_bytes: u64) -> Result<(Listing, Spool), Error> {
        let Some(parts) = self.parts else { return Ok(volume.read_tar(&self.spool, most_bytes)?) };
        let listing = parts.into_listing()?;
        // A backup may have a volume that had outgrown its size.
        if listing.bytes() / MOST_TAR_FACTOR > most_bytes { Err(too_large()) } else { Ok((listing, self.spool)) }
    }
}

/// Returns whether the volume had any files.
fn replace(volume: &StoredVolume, epoch: u64, wanted: &Listing, spool: Spool) -> std::io::Result<bool> {
    volume.apply_journal()?;
    let present = volume.scan_remains(&volume.last_scan(epoch), Writers::Gone)?.listing;
    volume.commit(&present, wanted, spool)?;
    volume.apply_journal().map(|()| present.has_content())
}

fn too_large() -> Error {
    Error::Other("the files exceed the volume's size: raise that with `embermesh volume resize`".to_owned())
}
