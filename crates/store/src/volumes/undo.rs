//! Puts the files of a snapshot back after a deployment has failed. That needs no room, and may be cut off and repeated.

use std::fs;
use std::io;
use std::io::ErrorKind::{InvalidData, Other, PermissionDenied};

use embermesh_core::volume::snapshots::Undo;
use embermesh_host::data_dir::{remove_durably, sync_folder_of, write_durably};

use super::StoredVolume;
use super::beneath::if_present;
use super::listing::hashes;
use super::scan::Writers;

const TRYING: &str = "undo.json";
/// The file gets this name when the trial has passed, which works on a full disk too.
const PASSED: &str = "undo-passed.json";

impl StoredVolume {
    pub fn begin_undo(&self, undo: &Undo) -> io::Result<()> {
        write_durably(&self.path.join(TRYING), &serde_json::to_vec(undo)?)
    }

    pub fn pending_undo(&self) -> io::Result<Option<Undo>> {
        // The file may be renamed either way meanwhile.
        for (name, has_passed) in [(TRYING, false), (PASSED, true), (TRYING, false)] {
            if let Some(json) = if_present(fs::read(self.path.join(name)))? {
                let damaged = |error| io::Error::other(format!("{name} is damaged, so remove it: {error}"));
                return Ok(Some(Undo { has_passed, ..serde_json::from_slice(&json).map_err(damaged)? }));
            }
        }
        Ok(None)
    }

    pub fn note_trial_passed(&self) -> io::Result<()> {
        fs::rename(self.path.join(TRYING), self.path.join(PASSED))?;
        sync_folder_of(&self.path.join(PASSED))
    }

    /// The files stay as they are.
    pub fn end_undo(&self, undo: &Undo) -> io::Result<()> {
        remove_durably(&self.path.join(if undo.has_passed { PASSED } else { TRYING }))
    }

    /// No program may have the volume. After the inner error the files are untouched, and no repeat would help.
    pub fn undo(&self, undo: &Undo, epoch: u64) -> io::Result<io::Result<()>> {
        if undo.has_passed {
            // A later epoch must not keep files that are half changed.
            fs::rename(self.path.join(PASSED), self.path.join(TRYING))?;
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
