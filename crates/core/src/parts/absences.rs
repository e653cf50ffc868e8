//! The peers whose agents have just gone, and may be back in a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ids::{ActionHash, Epoch, NodeId};
use crate::placement::Profile;
use crate::time::Time;

/// How an agent has gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exit {
    /// It has crashed, or its host is lost. In the first case its containers wait for the next agent.
    Silent,
    /// It ends its containers.
    Stop,
    /// It keeps its containers, which are of these actions.
    Restart(BTreeSet<ActionHash>),
    /// It no longer answers, or another has its place. News of a restart that keeps these actions may be on its way.
    Untold(BTreeSet<ActionHash>),
}

impl Exit {
    /// The actions whose containers the next agent may have.
    pub(crate) fn kept(&self) -> Option<&BTreeSet<ActionHash>> {
        match self {
            Self::Restart(actions) | Self::Untold(actions) => Some(actions),
            Self::Silent | Self::Stop => None,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Absence {
    pub(crate) exit: Exit,
    /// Of the agent that has gone.
    pub(crate) epoch: Epoch,
    /// The next epoch's profile comes only some time after that is up.
    pub(crate) profile: Option<Arc<Profile>>,
    pub(crate) until: Time,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Absences(BTreeMap<NodeId, Absence>);

impl Absences {
    pub(crate) fn get(&self, peer: &NodeId, now: Time) -> Option<&Absence> {
        self.0.get(peer).filter(|absence| now < absence.until)
    }

    pub(crate) fn all(&self, now: Time) -> impl Iterator<Item = &Absence> {
        self.0.values().filter(move |absence| now < absence.until)
    }

    pub(crate) fn begin(&mut self, peer: &NodeId, absence: Absence, now: Time) {
        self.0.retain(|_, other| now < other.until);
        self.0.insert(peer.clone(), absence);
    }

    /// An absence that is over stays so.
    pub(crate) fn set_end(&mut self, peer: &NodeId, now: Time, until: Time) {
        if let Some(absence) = self.0.get_mut(peer).filter(|absence| now < absence.until) {
            absence.until = until;
        }
    }
}
