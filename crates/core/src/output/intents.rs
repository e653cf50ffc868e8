//! What an owner announces of a pause or a removal, and how its round ends.

use crate::ids::{ActionHash, ContainerId, NodeId};
use crate::time::Micros;

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IntentKind {
    Pause,
    Remove,
}

/// Why an operator's intent could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum IntentProblem {
    #[error("this node owns no such container")]
    UnknownContainer,
    #[error("the container is {0}: only a warm one can be paused, only a warm or paused one removed")]
    WrongState(crate::container::Lifecycle),
    #[error("another intent on it is open, round {0}: try again in a moment, or see `embermesh intents`")]
    AlreadyOpen(u32),
    #[error("a veto holds it for another {0} ms")]
    Held(u64),
}

/// An owner's announcement of an intent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IntentNotice {
    pub container: ContainerId,
    pub hash: ActionHash,
    pub round: u32,
    pub kind: IntentKind,
    pub urgent: bool,
    /// From its opening to its close.
    pub window_us: Micros,
    /// Whether the owner counts it as the last warm copy.
    pub last_copy: bool,
}

/// How a round ended.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum IntentEnd {
    Committed,
    Vetoed {
        by: Vec<(NodeId, Micros)>,
    },
    /// A lease or a run came first.
    Used,
    /// The owner was stalled past the window; a new round follows.
    Late,
    /// The container left the state that the intent was for, or an urgent round took this one's place.
    Overtaken,
    /// The successor of an offered container is warm. The container stays until its memory is wanted.
    Replaced,
}
