//! When the holder of a volume's copy may take the volume over. Decision 0043 gives the reasons.
//!
//! The primary *nominates* the holder as its heir. A nomination is *sealed* while the copy has every write that the service has
//! acknowledged. Before any further answer leaves the node, the primary breaks the seal with a later nomination.
//!
//! ```text
//! changed ─► a copy, or a look that finds no difference ─► unchanged ─► nominate ─► sealed
//!    ▲                                                                                │
//!    └──── an answer waits until the holder, or else a majority, has heard ◄──────────┘
//! ```

use super::{Objection, Term, Title};
use crate::ids::{Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::tenure::{Ballot, Stamp};

/// What a primary tells the holder. The one with the later stamp counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nomination {
    pub stamp: Stamp,
    /// A holder keeps nominations in memory. Its next epoch could not tell that this one is out of date.
    pub holder_epoch: Epoch,
    pub kind: Kind,
    /// The primary's Unix time up to which the copy has all writes.
    pub complete_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The holder may not take the volume.
    Revoked,
    /// The copy may lack acknowledged writes.
    Open,
    /// The copy that was made at that time is complete.
    Sealed { as_of_ms: u64 },
}

/// The primary's side, for one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Seal {
    /// Rises with each answer, and with each other sign of a change.
    changes: u64,
    /// That count when the files were last found to be as the copy has them.
    copied: Option<u64>,
    /// The last nomination that the holder may act on.
    nominee: Option<(NodeId, Nomination)>,
}

/// The holder's side, for one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Standby {
    nomination: Option<Nomination>,
    is_taking: bool,
}

/// The count of changes at the beginning of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mark(u64);

impl Seal {
    /// Returns whether the answer, or the change, has to wait until the seal is broken.
    pub fn note_change(&mut self) -> bool {
        self.changes += 1;
        self.is_sealed() && !on(Mutation::AnswersUnderSeal)
    }

    pub fn mark(&self) -> Mark {
        Mark(self.changes)
    }

    /// The copy has the files as they were after that mark.
    pub fn note_copy(&mut self, mark: Mark) {
        self.copied = Some(if on(Mutation::SealsChangedFiles) { self.changes } else { mark.0 });
    }

    /// Whether the copy has all acknowledged writes.
    pub fn is_complete(&self) -> bool {
        self.copied == Some(self.changes)
    }

    pub fn is_sealed(&self) -> bool {
        self.nominee.as_ref().is_some_and(|(_, nomination)| matches!(nomination.kind, Kind::Sealed { .. }))
    }

    pub fn nominee(&self) -> Option<&(NodeId, Nomination)> {
        self.nominee.as_ref()
    }

    /// Comes before the nomination is sent, whose reply may be lost. `None` while another holder is nominated, or while a seal
    /// is being broken.
    pub fn nominate(&mut self, holder: &NodeId, open: Nomination, as_of_ms: u64) -> Option<Nomination> {
        let is_other = self.nominee.as_ref().is_some_and(|(nominee, _)| nominee != holder);
        if is_other || self.is_sealed() && !self.is_complete() {
            return None;
        }
        let nomination =
            Nomination { kind: if self.is_complete() { Kind::Sealed { as_of_ms } } else { Kind::Open }, ..open };
        self.nominee = Some((holder.clone(), nomination));
        Some(nomination)
    }

    /// The holder has answered this nomination, which breaks or revokes an earlier one.
    pub fn note_heard(&mut self, later: Nomination) {
        if let Some((_, nomination)) = self.nominee.as_mut().filter(|(_, it)| it.stamp < later.stamp) {
            *nomination = later;
        }
        self.nominee.take_if(|(_, nomination)| nomination.kind == Kind::Revoked);
    }

    /// A majority knows that the nominations up to this stamp are void.
    pub fn note_void(&mut self, stamp: Stamp) {
        self.nominee.take_if(|(_, nomination)| nomination.stamp <= stamp);
    }
}

impl Standby {
    /// Returns false if a takeover has begun. [`Kind::check_heard`] comes first.
    pub fn on_nomination(&mut self, nomination: Nomination, own: Epoch) -> bool {
        let is_later = self.nomination.is_none_or(|last| last.stamp < nomination.stamp);
        let is_for_this = nomination.holder_epoch == own || on(Mutation::OldSealOutlastsRestart);
        if is_later && !self.is_taking {
            self.nomination =
                Some(if is_for_this { nomination } else { Nomination { kind: Kind::Revoked, ..nomination } });
        }
        !self.is_taking
    }

    /// The nomination on which this holder may ask for votes.
    pub fn nomination(&self) -> Option<Nomination> {
        self.nomination.filter(|nomination| nomination.kind != Kind::Revoked && !self.is_taking)
    }

    /// A majority has voted for a takeover on that nomination. Returns whether the holder takes the volume. Either way, the
    /// nomination is used up. `accepted_loss_ms` is the service's option.
    pub fn take(&mut self, asked: Nomination, votes: Ballot, accepted_loss_ms: Option<u64>) -> bool {
        if self.nomination() != Some(asked) {
            return false;
        }
        let is_void = asked.stamp <= votes.voided && !on(Mutation::VoidSealCounts);
        self.is_taking = !is_void && asked.allows_takeover(votes.ran_until_ms, accepted_loss_ms);
        self.revoke();
        self.is_taking
    }

    pub fn revoke(&mut self) {
        self.nomination.iter_mut().for_each(|nomination| nomination.kind = Kind::Revoked);
    }

    /// The takeover has failed, and the title on the disk is still that of a copy.
    pub fn abandon_takeover(&mut self) {
        self.is_taking = false;
    }
}

impl Kind {
    /// Whether a node may hear this from the primary of that term. `title` is that of its folder. A volume that it has inherited
    /// and passed on may have left it none, and then only the term that the service names tells of the failover.
    pub fn check_heard(self, term: &Term, title: Option<&Title>, published: Option<&Term>) -> Result<(), Objection> {
        if title.map(|title| &title.term).max(published) > Some(term) {
            return Err(Objection::KnowsLaterTerm);
        }
        let copy_ms = title.and_then(|title| Some(title.check_stands_by(term).ok()?.as_of_ms));
        match self {
            Self::Sealed { as_of_ms } if Some(as_of_ms) != copy_ms => Err(Objection::LacksCopy),
            _ => Ok(()),
        }
    }
}

impl Nomination {
    /// `ran_until_ms` is the primary's Unix time by which its services were frozen.
    pub fn allows_takeover(&self, ran_until_ms: u64, accepted_loss_ms: Option<u64>) -> bool {
        match self.kind {
            Kind::Revoked => false,
            Kind::Open => accepted_loss_ms.is_some_and(|ms| ran_until_ms.saturating_sub(self.complete_ms) <= ms),
            Kind::Sealed { .. } => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_heir_without_a_folder_refuses_a_primary_whose_service_names_a_later_term() {
        let [old, new] = [(0, "n1"), (2, "n3")].map(|(generation, node)| Term { generation, node: NodeId::new(node) });
        assert_eq!(Kind::Revoked.check_heard(&old, None, Some(&new)), Err(Objection::KnowsLaterTerm));
        assert_eq!(Kind::Revoked.check_heard(&old, None, Some(&old)), Ok(()));
        assert_eq!(Kind::Sealed { as_of_ms: 1 }.check_heard(&old, None, Some(&old)), Err(Objection::LacksCopy));
    }
}
