//! Puts the files of a snapshot back after a deployment has failed. That needs no room, and may be cut off and repeated.
//!
//! The files that it replaces become a snapshot first.

use std::fs;
use std::io;
use std::io::ErrorKind::{InvalidData, Other, PermissionDenied};
use std::os::unix::fs::MetadataExt as _;

use embermesh_core::volume::snapshots::{Cause, Taken, Undo};
use embermesh_host::data_dir::{remove_durably, sync_folder_of, write_durably};

use super::StoredVolume;
use super::beneath::if_present;
use super::listing::hashes;
use super::scan::{NS_PER_SECOND, Scan, Writers};
use super::snapshots::{Room, Snapshots, is_disk_full};

const TRYING: &str = "undo.json";
/// The file gets this name when the trial is exposed, which works on a full disk too. Its time of change then tells that moment.
const EXPOSED: &str = "undo-passed.json";

/// What has become of the changes since a snapshot.
#[derive(Debug)]
pub enum UndoOutcome {
    /// They stay, since others may rely on them.
    Kept,
    /// With the snapshot of the replaced files, unless those were the same.
    Undone(io::Result<Option<u64>>),
    /// They stay, and no repeat would help.
    Failed(io::Error),
}

/// Files that differ from those of a snapshot.
struct Changed {
    present: Scan,
    /// How much more room those of the snapshot take.
    growth_bytes: u64,
}

impl StoredVolume {
    pub fn begin_undo(&self, undo: &Undo) -> io::Result<()> {
        write_durably(&self.path.join(TRYING), &serde_json::to_vec(undo)?)
    }

    pub fn pending_undo(&self) -> io::Result<Option<Undo>> {
        // The file may be renamed either way meanwhile.
        for (name, is_exposed) in [(TRYING, false), (EXPOSED, true), (TRYING, false)] {
            if let Some(json) = if_present(fs::read(self.path.join(name)))? {
                let damaged = |error| io::Error::other(format!("{name} is damaged, so remove it: {error}"));
                return Ok(Some(Undo { is_exposed, ..serde_json::from_slice(&json).map_err(damaged)? }));
            }
        }
        Ok(None)
    }

    pub fn expose_trial(&self) -> io::Result<()> {
        fs::rename(self.path.join(TRYING), self.path.join(EXPOSED))?;
        sync_folder_of(&self.path.join(EXPOSED))
    }

    /// The files stay as they are.
    pub fn end_undo(&self, undo: &Undo) -> io::Result<()> {
        remove_durably(&self.path.join(if undo.is_exposed { EXPOSED } else { TRYING }))
    }

    /// No program may have the volume. An exposed trial is undone only if it has written nothing since its exposure.
    ///
    /// Files that can't be kept as a snapshot are replaced only if they `are_expendable`, or if the disk is full. There the
    /// service could not run, and the snapshot to go back to would soon give way.
    pub fn undo(
        &self,
        undo: &Undo,
        room: Room,
        are_expendable: bool,
        now_ms: u64,
        epoch: u64,
    ) -> io::Result<UndoOutcome> {
        let changed = self.changed_since(undo.snapshot, epoch);
        if undo.is_exposed {
            let exposure = self.path.join(EXPOSED).metadata()?;
            let exposed_ns = exposure.ctime().saturating_mul(NS_PER_SECOND).saturating_add(exposure.ctime_nsec());
            let is_earlier = |changed: &Changed| changed.present.last_change_ns() < exposed_ns;
            if !changed.as_ref().is_ok_and(|changed| changed.as_ref().is_none_or(is_earlier)) {
                return self.end_undo(undo).map(|()| UndoOutcome::Kept);
            }
        }
        let replaced = match changed {
            Ok(Some(changed)) => self.keep_replaced(undo, &changed, room, now_ms).map(Some),
            other => other.map(|_| None),
        };
        if let Err(error) = &replaced
            && !are_expendable
            && !is_disk_full(&self.path)
        {
            let why = format!("the present files can't be kept as a snapshot: {error}");
            return self.end_undo(undo).map(|()| UndoOutcome::Failed(io::Error::other(why)));
        }
        Ok(match self.put_back(undo, epoch)? {
            Ok(()) => UndoOutcome::Undone(replaced),
            Err(error) => UndoOutcome::Failed(error),
        })
    }

    fn changed_since(&self, snapshot: u64, epoch: u64) -> io::Result<Option<Changed>> {
        let (before, _) = self.read_snapshot(snapshot)?;
        let present = self.scan_remains(&self.last_scan(epoch), Writers::Gone)?;
        self.keep_scan(epoch, &present);
        let growth_bytes = before.bytes().saturating_sub(present.listing.bytes());
        Ok((present.listing != before).then_some(Changed { present, growth_bytes }))
    }

    /// Returns the snapshot's id. An undo that was cut off has made it already.
    fn keep_replaced(&self, undo: &Undo, changed: &Changed, room: Room, now_ms: u64) -> io::Result<u64> {
        let is_own = |taken: &Taken| taken.cause == Cause::Undo && taken.at_ms > undo.snapshot;
        if let Some(taken) = self.kept_snapshots()?.taken().into_iter().find(is_own) {
            return Ok(taken.at_ms);
        }
        let room = Room { pinned: Some(undo.snapshot), ..room };
        let mut snapshots = Snapshots::open_for_undo(self, room, changed.growth_bytes)?;
        snapshots.catch_up(&changed.present.listing)?;
        snapshots.keep(&changed.present.listing, Taken { at_ms: now_ms, cause: Cause::Undo }, None)
    }

    /// After the inner error the files are untouched, and no repeat would help.
    fn put_back(&self, undo: &Undo, epoch: u64) -> io::Result<io::Result<()>> {
        if undo.is_exposed {
            // A later epoch must not keep files that are half changed.
            fs::rename(self.path.join(EXPOSED), self.path.join(TRYING))?;
            sync_folder_of(&self.path.join(TRYING))?;
        }
        let checked = self.read_snapshot(undo.snapshot).and_then(|(wanted, mut packs)| {
            let present = self.scan_remains(&self.last_scan(epoch), Writers::Gone)?.listing;
            self.check_owners(&present)?;
            let changes = wanted.changes_since(&present);
            packs.check(&changes.files.iter().flat_map(hashes).copied().collect())?;
            Ok((changes, packs))
        });
        let outcome = match checked {
            Ok((changes, mut packs)) => {
                self.apply(changes, |hash, _| packs.read(hash))?;
                self.note_undone(undo.snapshot).ok();
                Ok(())
            }
            Err(error) if matches!(error.kind(), InvalidData | PermissionDenied | Other) => Err(error),
            Err(error) => return Err(error),
        };
        remove_durably(&self.path.join(TRYING))?;
        Ok(outcome)
    }

    /// The files of a deployment that may yet be undone must not reach a copy.
    pub(super) fn check_settled(&self) -> io::Result<()> {
        match self.pending_undo()? {
            Some(_) => Err(io::Error::new(io::ErrorKind::ResourceBusy, "its service is being deployed")),
            None => Ok(()),
        }
    }
}
