//! Follows what the trial of each deployment does to its volume, so that the verdict claims only what is known.

use std::collections::btree_map::Entry;

use embermesh_proto::v1::TrialReply;
use embermesh_store::volumes::UndoOutcome;

use super::{Mounter, Mounts};
use crate::actions::registry::entity::Action;
use crate::containers::trials::{TrialOptions, Verdict};

/// One revision's trial on a volume.
#[derive(Clone)]
pub(super) struct Attempt {
    pub(super) options: TrialOptions,
    /// Why its snapshot was given up while the old container served. Another try would only keep the visitors waiting.
    pub(super) obstacle: Option<String>,
    /// Whether the service's own program has got the volume, and not only its release command.
    pub(super) had_server: bool,
    pub(super) fate: Fate,
}

/// What has become of the volume. A number is the snapshot from before the trial, and a text says why there is none.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Fate {
    Untouched,
    /// Untouched, since the trial was refused.
    Refused(String),
    /// The same program has had it, which needs no snapshot.
    Restarted,
    Unprotected(String),
    Pending(u64),
    /// The changes stay, since others may rely on them.
    Kept(u64),
    /// With the snapshot of the replaced files, unless those were the same.
    Undone(Result<Option<u64>, String>),
    /// The changes stay, since the undo has failed for that reason.
    Stuck(u64, String),
}

/// The attempt is forgotten when this is dropped.
pub(super) struct AttemptGuard<'a> {
    mounts: &'a Mounts,
    volume: String,
    revision: String,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.mounts.with(&self.volume, |it| it.attempts.remove(&self.revision));
    }
}

impl Mounter {
    /// `None` for a service without a volume.
    pub(super) fn begin_attempt(
        &self,
        service: &Action,
        options: TrialOptions,
    ) -> Result<Option<AttemptGuard<'_>>, String> {
        let Some(volume) = volume_id(service) else { return Ok(None) };
        let revision = service.revision.to_string();
        self.mounts.with(&volume, |it| match it.attempts.entry(revision.clone()) {
            Entry::Occupied(_) => Err("another deployment of the service is under way; try again".to_owned()),
            Entry::Vacant(place) => {
                place.insert(Attempt { options, obstacle: None, had_server: false, fate: Fate::Untouched });
                Ok(())
            }
        })?;
        Ok(Some(AttemptGuard { mounts: &self.mounts, volume, revision }))
    }

    /// `None` if nobody waits for the verdict any more.
    pub(super) fn attempt_of(&self, service: &Action) -> Option<Attempt> {
        self.mounts.with(&volume_id(service)?, |it| it.attempts.get(&service.revision.to_string()).cloned())
    }

    pub(super) fn change_attempt(&self, service: &Action, change: impl FnOnce(&mut Attempt)) {
        if let Some(volume) = volume_id(service) {
            self.mounts.with(&volume, |it| it.attempts.get_mut(&service.revision.to_string()).map(change));
        }
    }
}

impl Mounts {
    /// The undo to that snapshot is no longer pending.
    pub(super) fn note_settled(&self, volume: &str, snapshot: u64, outcome: UndoOutcome) {
        let fate = match outcome {
            UndoOutcome::Kept => Fate::Kept(snapshot),
            UndoOutcome::Undone(replaced) => Fate::Undone(replaced.map_err(|error| error.to_string())),
            UndoOutcome::Failed(error) => Fate::Stuck(snapshot, error.to_string()),
        };
        self.with(volume, |it| {
            if let Some(attempt) = it.attempts.values_mut().find(|attempt| attempt.fate == Fate::Pending(snapshot)) {
                attempt.fate = fate;
            }
        });
    }
}

impl Fate {
    pub(super) fn add_to(self, verdict: Verdict, service: &Action) -> Verdict {
        let way_back =
            |snapshot| format!("`{}` goes back to the files from before", restore_command(service, snapshot));
        let reply = match (verdict, &self) {
            (Ok(reply), Self::Unprotected(why)) if reply.error.is_empty() => {
                return Ok(TrialReply { why_no_undo: why.clone(), ..reply });
            }
            (Ok(reply), _) if reply.error.is_empty() => return Ok(reply),
            (Err(why), Self::Untouched) => return Err(why),
            (Err(why), Self::Undone(replaced)) => return Err(format!("{why}, and {}", as_it_was(replaced))),
            (Err(error), _) => TrialReply { error, ..TrialReply::default() },
            (Ok(reply), _) => reply,
        };
        let unchanged = TrialReply { volume_is_unchanged: true, ..reply.clone() };
        let why_no_undo = match self {
            Self::Untouched => return Ok(TrialReply { volume_outcome: as_it_was(&Ok(None)), ..unchanged }),
            Self::Undone(replaced) => return Ok(TrialReply { volume_outcome: as_it_was(&replaced), ..unchanged }),
            Self::Refused(error) => return Ok(TrialReply { error, lacks_snapshot: true, ..unchanged }),
            Self::Restarted => "a restart makes no snapshot".to_owned(),
            Self::Unprotected(why) => format!("no snapshot was made: {why}"),
            Self::Kept(snapshot) => format!("it may have finished work for others. {}", way_back(snapshot)),
            Self::Stuck(snapshot, why) => format!("the undo has failed: {why}. {}", way_back(snapshot)),
            Self::Pending(snapshot) => {
                let why_no_undo = format!("the undo to the snapshot {snapshot} has not ended: see the node's log");
                return Ok(TrialReply {
                    volume_outcome: format!("its volume is not settled, since {why_no_undo}"),
                    why_no_undo,
                    ..reply
                });
            }
        };
        let volume_outcome = format!("what it has written to its volume stays, since {why_no_undo}");
        Ok(TrialReply { why_no_undo, volume_outcome, ..reply })
    }
}

/// What a user types to go back to that snapshot.
pub(crate) fn restore_command(service: &Action, snapshot: u64) -> String {
    let namespace = match service.namespace.as_str() {
        "guest" => String::new(),
        other => format!(" --namespace {other}"),
    };
    format!("embermesh volume restore {} {snapshot}{namespace}", service.name)
}

fn as_it_was(replaced: &Result<Option<u64>, String>) -> String {
    let remark = match replaced {
        Ok(None) => String::new(),
        Ok(Some(snapshot)) => format!(" (the snapshot {snapshot} has what it had written there)"),
        Err(why) => format!(" (no snapshot has what it had written there: {why})"),
    };
    format!("its volume is as it was{remark}")
}

fn volume_id(service: &Action) -> Option<String> {
    Some(service.volume()?.place?.id)
}
