//! Which node may start a service on its volume. Decision 0037 gives the reasons.
//!
//! Each folder of a volume has a *title* on its disk. Only the *primary* starts the service, and only it gives the volume away.
//! No timeout ends a title. Once a majority has ended the primary's [tenure](crate::tenure), a [sealed](seal) copy inherits it.
//!
//! ```text
//! Primary ─► give ─► Given ─► the heir has answered ─► Copy ─► take, inherit, recover ─► Primary
//!    └─► another folder has been recovered, or is newer ─► Superseded
//! ```
//!
//! Each change returns the next title. The driver makes that durable before it tells anyone.

pub mod pace;
pub mod seal;
pub mod snapshots;

use std::fmt;

use crate::ids::NodeId;
use crate::mutations::{Mutation, on};

/// A recovery begins the next *era* of so many generations, so it outranks the moves that its operator could not see.
const ERA: u64 = 1_000_000;

/// The time in which one node is the primary. The greater term is the later one, whatever the clocks say.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term {
    pub generation: u64,
    pub node: NodeId,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Title {
    /// The term that the files are of. A given volume has that of its heir.
    pub term: Term,
    pub role: Role,
    /// A primary's last copy. Otherwise this folder itself, once it is whole.
    pub copy: Option<Replica>,
    /// The time of the last copy that this primary has asked a peer to commit. It outlasts a lost reply.
    pub offered_ms: u64,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    Primary,
    /// A copy, whose heir may not know yet that it is the primary.
    Given,
    Copy,
    /// It may have writes that the primary lacks. Only an operator deletes it.
    Superseded,
}

/// A node's whole copy of the files as they were at one moment.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Replica {
    pub node: NodeId,
    /// Unix time of the primary. It rises with each copy.
    pub as_of_ms: u64,
}

/// What a node owes for one of its folders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Name this node in the service.
    Publish,
    /// Keep a peer's copy recent.
    Copy,
    /// Tell the heir to take the volume.
    Deliver,
    /// Stop the service, and give the folder another id.
    SetAside,
    /// Ask the primary whether this copy is still needed.
    AskIfSpare,
}

/// Why a node does not take a copy or a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    HasOwnFiles,
    KnowsLaterTerm,
    LacksCopy,
    Draining,
    Unfit,
}

/// A step of a move, for people.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum MoveStep {
    Intended,
    Vetoed(String),
    Failed(String),
    Moved,
}

impl Term {
    pub fn era(&self) -> u64 {
        self.generation / ERA
    }
}

impl Title {
    fn new(term: Term, role: Role, copy: Option<Replica>) -> Self {
        Self { term, role, offered_ms: copy.as_ref().map_or(0, |copy| copy.as_of_ms), copy }
    }

    pub fn of_new_volume(own: &NodeId) -> Self {
        Self::new(Term { generation: 0, node: own.clone() }, Role::Primary, None)
    }

    /// That of an empty folder, which is to become a copy.
    pub fn awaiting_copy(term: Term) -> Self {
        Self::new(term, Role::Copy, None)
    }

    /// A folder that was carried to another node, or whose node was renamed, has to be recovered first.
    pub fn is_primary_at(&self, own: &NodeId) -> bool {
        self.role == Role::Primary && self.term.node == *own
    }

    /// `published` is the term that the service names.
    pub fn may_start(&self, own: &NodeId, published: &Term) -> bool {
        let is_planted = on(Mutation::GiverStillStarts) && self.role == Role::Given;
        (self.is_primary_at(own) || is_planted) && self.term >= *published
    }

    pub fn duty(&self, own: &NodeId, published: Option<&Term>) -> Option<Duty> {
        match (self.role, published) {
            (Role::Superseded, Some(_)) => Some(Duty::SetAside),
            (_, Some(term)) if self.predates_recovery(term) => Some(Duty::SetAside),
            (Role::Given, _) => Some(Duty::Deliver),
            (Role::Copy, Some(_)) => Some(Duty::AskIfSpare),
            (Role::Primary, Some(later)) if self.term < *later => Some(Duty::SetAside),
            _ if !self.is_primary_at(own) => None,
            (_, Some(earlier)) if self.term > *earlier => Some(Duty::Publish),
            _ => published.map(|_| Duty::Copy),
        }
    }

    /// Whether the primary of that term may write a copy over this folder.
    pub fn check_receives(&self, term: &Term) -> Result<(), Objection> {
        match self.role {
            _ if *term < self.term => Err(Objection::KnowsLaterTerm),
            Role::Primary | Role::Superseded => Err(Objection::HasOwnFiles),
            _ if self.predates_recovery(term) => Err(Objection::HasOwnFiles),
            Role::Given | Role::Copy => Ok(()),
        }
    }

    pub fn received(&self, term: Term, copy: Replica) -> Result<Self, Objection> {
        self.check_receives(&term)?;
        Ok(Self::new(term, Role::Copy, Some(copy)))
    }

    /// Comes before a copy's commit, and gives it its time.
    pub fn offering(&self, as_of_ms: u64) -> Self {
        Self { offered_ms: as_of_ms.max(self.offered_ms.saturating_add(1)), ..self.clone() }
    }

    /// A peer has confirmed that copy of this primary.
    pub fn copied(&self, copy: Replica) -> Self {
        Self { copy: Some(copy), ..self.clone() }
    }

    /// Gives the volume to the node of its last copy, if no program has had the files since that was begun.
    pub fn given(&self, own: &NodeId, is_copy_final: bool) -> Option<Self> {
        let is_whole = is_copy_final || on(Mutation::GivesStaleCopy);
        let Replica { node: heir, as_of_ms } = self.copy.clone().filter(|_| self.is_primary_at(own) && is_whole)?;
        let term = Term { generation: self.term.generation.checked_add(1)?, node: heir };
        Some(Self::new(term, Role::Given, Some(Replica { node: own.clone(), as_of_ms })))
    }

    /// The heir's side of [`Title::given`]. A repeated or late gift changes nothing.
    pub fn taken(&self, term: Term, at_giver: Replica) -> Result<Self, Objection> {
        if self.term >= term {
            return Ok(self.clone());
        }
        self.check_receives(&term)?;
        let has_copy = match &self.copy {
            Some(copy) => copy.as_of_ms == at_giver.as_of_ms && self.term.node == at_giver.node,
            None => on(Mutation::TakesEmptyFolder),
        };
        has_copy.then_some(Self::new(term, Role::Primary, Some(at_giver))).ok_or(Objection::LacksCopy)
    }

    /// The heir of that term has taken the volume, or the service names a later term.
    pub fn delivered(&self, term: &Term) -> Self {
        let role = if self.role == Role::Given && self.term <= *term { Role::Copy } else { self.role };
        Self { role, ..self.clone() }
    }

    /// Whether this is a whole copy from the primary of that term.
    pub fn check_stands_by(&self, term: &Term) -> Result<&Replica, Objection> {
        self.check_receives(term)?;
        self.copy.as_ref().filter(|_| self.role == Role::Copy && self.term == *term).ok_or(Objection::LacksCopy)
    }

    /// A majority has voted for this holder's takeover from the primary of that term.
    pub fn inherited(&self, own: &NodeId, term: &Term) -> Result<Self, Objection> {
        self.check_stands_by(term)?;
        Ok(Self::new(Term { generation: term.generation.saturating_add(1), node: own.clone() }, Role::Primary, None))
    }

    /// The title of a former primary whose files are all in its heir's copy. `None` unless that term has inherited from it.
    pub fn outlived(&self, later: &Term) -> Option<Self> {
        let has_failed_over = self.term.generation < later.generation && self.term.era() == later.era();
        has_failed_over.then(|| Self::awaiting_copy(later.clone()))
    }

    /// An operator gives up the writes that this folder lacks. `generation` is the highest that is known.
    pub fn recovered(&self, own: &NodeId, generation: u64) -> Result<Self, Objection> {
        match self.role {
            _ if self.is_primary_at(own) && self.term.generation > generation => Ok(self.clone()),
            Role::Superseded => Err(Objection::KnowsLaterTerm),
            _ if self.awaits_copy() => Err(Objection::LacksCopy),
            Role::Primary | Role::Given | Role::Copy => Ok(self.of_next_era(own, generation)),
        }
    }

    /// Whether no copy has reached this folder yet.
    pub fn awaits_copy(&self) -> bool {
        self.role == Role::Copy && self.copy.is_none()
    }

    /// Like [`Title::recovered`], for a volume that is lost with all its copies. The operator has brought the files.
    pub fn refilled(&self, own: &NodeId, generation: u64) -> Result<Self, Objection> {
        if self.awaits_copy() { Ok(self.of_next_era(own, generation)) } else { Err(Objection::HasOwnFiles) }
    }

    pub fn superseded(&self) -> Self {
        Self::new(self.term.clone(), Role::Superseded, None)
    }

    /// Whether this copy may be deleted, because the primary has a newer one at another node.
    pub fn is_spare(&self, own: &NodeId, primary: &Self) -> bool {
        let age = |title: &Self| (title.term.clone(), title.copy.as_ref().map(|copy| copy.as_of_ms));
        let has_other = primary.role == Role::Primary && primary.copy.as_ref().is_some_and(|copy| copy.node != *own);
        self.role == Role::Copy && has_other && age(self) < age(primary) && !self.predates_recovery(&primary.term)
    }

    /// Whether a peer's title shows that this primary has gone back in time, as a disk does that is restored from a snapshot.
    pub fn is_outdated_by(&self, peer: &Self) -> bool {
        let as_of_ms = peer.copy.as_ref().map_or(0, |copy| copy.as_of_ms);
        self.role == Role::Primary && (&self.term, self.offered_ms) < (&peer.term, as_of_ms)
    }

    fn of_next_era(&self, own: &NodeId, generation: u64) -> Self {
        let generation = (self.term.generation.max(generation) / ERA + 1).saturating_mul(ERA);
        Self::new(Term { generation, node: own.clone() }, Role::Primary, None)
    }

    /// The recovered copy may have been older than this one.
    fn predates_recovery(&self, term: &Term) -> bool {
        self.copy.is_some() && self.term.era() < term.era()
    }
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HasOwnFiles => "it still has files of its own in that volume",
            Self::KnowsLaterTerm => "it knows that the volume has moved on",
            Self::LacksCopy => "it does not have that copy",
            Self::Draining => "it is draining",
            Self::Unfit => "it can't run the service",
        })
    }
}

impl std::error::Error for Objection {}
