//! Requests for slots and runs, and how they are answered or refused.

use std::ops::Deref;
use std::sync::Arc;

use crate::cause::{ColdCause, Lack, QueueLimit};
use crate::ids::{ActivationId, NodeId, RunId};
use crate::message::{Granted, Reserve, Run};
use crate::time::Micros;

/// A [`Run`] with what only its sender needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SendRun {
    pub to: NodeId,
    pub message: Run,
    pub timeout_us: Micros,
    pub served: Served,
    /// Set if the owner started the container for it.
    pub cold: Option<Arc<ColdCause>>,
}

impl Deref for SendRun {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.message
    }
}

/// A [`Reserve`] with what only its sender needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SendReserve {
    pub to: NodeId,
    pub message: Reserve,
    pub timeout_us: Micros,
}

impl Deref for SendReserve {
    type Target = Reserve;

    fn deref(&self) -> &Reserve {
        &self.message
    }
}

/// One hand-over of an activation's body to one owner epoch.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Attempt {
    pub activation: ActivationId,
    pub attempt: u32,
}

/// How an activation got its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Served {
    /// An own container that was warm.
    Local,
    /// An existing lease.
    HeldLease,
    /// A lease made for it.
    NewLease,
    /// A container resumed for it.
    Resumed,
    /// A container started for it.
    Cold,
}

/// Why an activation is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The action's queue, or the node's, is full.
    QueueFull { retry_after_us: Micros, limit: QueueLimit },
    /// No slot came free in time.
    NoCapacity { retry_after_us: Micros, lack: Lack },
    /// This node is draining.
    Draining,
    /// The activation is journaled, and a forced drain reached its deadline before the activation started.
    GivenUp,
    /// The action was deleted while it waited.
    Deleted,
    /// The caller disconnected and a peer refused the activation, so it is not retried.
    Cancelled,
    /// A user has cancelled it.
    Aborted,
    /// Its container could not be started.
    StartFailed,
    /// It needs more memory than this node has for containers, and there never was a peer to ask.
    TooLarge { needs_mb: u64 },
    /// Its code failed to initialise.
    InitFailed,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ReserveAnswer {
    Granted {
        granted: Granted,
        /// The run of the activation that came along, accepted in the same step.
        run: Option<RunId>,
        /// Whether this answers the first copy of the request: any other joins its run.
        first: bool,
    },
    Denied(Denial),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RunAnswer {
    /// Start it in that container.
    Accepted {
        run: RunId,
        container: u64,
        renewed_us: Micros,
    },
    /// A retry of one that was accepted before: share its outcome.
    Joined {
        run: RunId,
    },
    Refused(RunRefusal),
}

/// Why a Reserve is denied. Each is certain: nothing was granted and nothing will be for this request.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Denial {
    /// Meant for another epoch of the owner.
    WrongEpoch,
    /// From an older epoch of the holder that is not remembered, or below its `open_from`.
    StaleRequest,
    /// From an older epoch of the holder. No run was started for the request, and none will be.
    NotTaken,
    StaleRevision,
    UnknownAction,
    NoCapacity,
    /// The owner has no container of the action, and was not asked to start one.
    NoContainer,
    /// The owner was asked to start a container, and has not begun, mostly because its memory is in use.
    NoRoom,
    /// The wait timed out while the awaited container was still coming up.
    StillComing,
    /// The wait timed out while code loads or slots are busy, and waiting on is still quicker than a start.
    WorthWaiting,
    /// The wait timed out, and a limit allows no further container: the holder should ask again.
    AtLimit,
    /// The owner's own activations wait for these slots.
    Busy,
    Draining,
    /// The owner's next epoch adopts the service's containers.
    Restarting,
    /// A service failed to start in the container that the holder waited for.
    StartFailed,
    /// The owner keeps no more answers for this holder.
    Full,
}

/// Why a run on a lease is refused. Each is certain: it did not start and will not.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RunRefusal {
    WrongEpoch,
    StaleRequest,
    StaleRevision,
    /// The container is gone.
    UnknownContainer,
    /// No such lease: expired, released or of another holder.
    UnknownLease,
    /// All slots of the lease are busy.
    NoSlot,
    Retiring,
    Full,
    /// The body never reached a container, and will not.
    NotStarted,
}
