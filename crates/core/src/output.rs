//! The effects that a node requests. The driver executes each and reports the result as an [`Input`](crate::Input).

mod removal;

use std::cmp::Reverse;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::cause::{ColdCause, Lack, QueueLimit};
use crate::fitness::{Check, Probe};
use crate::history::Record;
use crate::ids::{
    ActionHash, ActionId, ActivationId, CellKind, ContainerId, Epoch, Fence, IntentId, NodeId, RequestId, Revision,
    RunId, StreamId,
};
use crate::message::{Demand, Granted, Notice, Recall, Release, Reserve, Run, StartAhead};
use crate::policy::VetoReason;
use crate::pressure::{Paging, Pressure};
use crate::quota::{self, Throttle};
use crate::time::{Micros, SECOND};
use crate::usage::Usage;

pub use removal::{EndCause, Removal};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Output {
    // For own activations.
    /// Run it in an own container; ends with `RunFinished`.
    RunLocal {
        activation: ActivationId,
        run: RunId,
        container: u64,
        attempt: u32,
        served: Served,
        /// Set if the container was started for it.
        cold: Option<Arc<ColdCause>>,
    },
    /// Run it on a held lease; ends with `RunAnswered`.
    SendRun(SendRun),
    /// The activation ends without having run. A resubmission that is refused on arrival, and whose earlier attempt
    /// may have run, is only deferred: the driver submits it again.
    Refuse {
        activation: ActivationId,
        refusal: Refusal,
        maybe_ran: bool,
        /// The peers that were asked to start a container for it, and did not.
        failed_starters: Vec<NodeId>,
    },
    /// The activation may or may not have run. Its outcome will stay unknown.
    Indeterminate {
        activation: ActivationId,
    },
    /// The activation did not run at its last target and never will. Discard the journal's note of that dispatch.
    CameBack {
        activation: ActivationId,
    },

    /// Hang up on both ends of the stream, and report its run as answered.
    CutStream {
        stream: StreamId,
        why: Cut,
    },
    /// Grants all connections to `$EMBERMESH_BUSY` that wait. If the container retires, all hear how much time they have left.
    GrantBusy {
        container: u64,
        ends_in_us: Option<Micros>,
    },

    /// The call may go on, unless it is throttled.
    Admission {
        call: u64,
        throttle: Option<Throttle>,
    },

    // To peers.
    SendQuota {
        to: NodeId,
        message: Box<quota::Message>,
    },
    SendReserve(SendReserve),
    SendRelease {
        to: NodeId,
        release: Release,
    },
    SendRecall {
        to: NodeId,
        recall: Recall,
    },
    /// Send the intent to the listed peers, and publish it in the gossip ring if `gossip`.
    SendIntent {
        to: Vec<NodeId>,
        gossip: bool,
        notice: IntentNotice,
    },
    SendVeto {
        to: NodeId,
        container: ContainerId,
        round: u32,
        hold_us: Micros,
        reason: VetoReason,
    },
    SendStartAhead {
        to: NodeId,
        message: Box<StartAhead>,
    },
    SendDemand {
        to: NodeId,
        demand: Demand,
    },
    SendNotice {
        to: NodeId,
        notice: Notice,
    },
    /// `epoch` is the peer's.
    SendProbe {
        probe: Probe,
        epoch: Epoch,
        /// The probe and its answer have to fill whole packets, since a link may lose only those.
        is_large: bool,
    },
    /// New connections have to follow the routes in [`Node::verdicts`](crate::Node::verdicts).
    RoutesChanged,

    // Answers to peers; each belongs to the input that carried the same request.
    AnswerReserve {
        request: RequestId,
        answer: ReserveAnswer,
    },
    AnswerRun {
        request: RequestId,
        answer: RunAnswer,
    },
    AnswerDemand {
        to: NodeId,
        hash: ActionHash,
        more: u32,
    },
    AnswerNotice {
        to: NodeId,
        hash: ActionHash,
        advice: crate::input::Advice,
    },

    // For the engine.
    Check(Check),
    StartContainer {
        container: u64,
        action: ActionId,
        revision: Revision,
        /// The cell of this number becomes the container. It may still be starting.
        from_cell: bool,
        /// The engine stalls the container when it holds this much, unless that is its limit.
        allowance_mb: u64,
    },
    /// Change the allowance, unless the container has outgrown a lower one; ends with `AllowEnded`.
    Allow {
        container: u64,
        allowance_mb: u64,
    },
    StartCell {
        cell: u64,
        kind: CellKind,
    },
    RemoveCell {
        cell: u64,
    },
    /// Adopt a found container under this number.
    AdoptContainer {
        found: u64,
        container: u64,
    },
    /// Remove a found container that can't be adopted.
    DiscardFound {
        found: u64,
    },
    PauseContainer {
        container: u64,
    },
    ResumeContainer {
        container: u64,
        /// It has been asleep.
        is_wake: bool,
    },
    RemoveContainer {
        container: u64,
        removal: Removal,
    },
    /// Have the kernel page other containers out before this one, or end that.
    Protect {
        container: u64,
        is_protected: bool,
    },
    /// Move the service's volume to that peer, for as long as [`Node::offers_volume`](crate::Node::offers_volume) holds.
    OfferVolume {
        action: ActionId,
        heir: NodeId,
    },
    /// Answers `CodeAwaited`: the container has been given up, so its start need not wait for the code.
    AbandonStart {
        container: u64,
    },

    // For gossip, operators and watchers.
    /// The new content of one of this node's advert slots. An advert of zeros frees the slot.
    PublishAdvert {
        slot: usize,
        hash: ActionHash,
        advert: Advert,
    },
    /// One page of this node's list has changed: see [`Node::list_page`](crate::Node::list_page).
    PublishList {
        page: usize,
    },

    /// One page of this node's quotes has changed: see [`Prices::page`](crate::price::Prices::page).
    PublishPrices {
        page: usize,
    },
    /// Answers `IntentRequested`: the round it opened, or why it could not.
    IntentAnswer {
        container: u64,
        answer: Result<IntentId, IntentProblem>,
    },
    /// Answers a `VetoRequested` for an own container, if the veto does not count.
    VetoRefused,
    /// A trial's code has loaded, and none of its containers is still starting.
    TrialPassed {
        trial: ActionId,
    },
    /// The core has ended a trial before its container came up.
    TrialLapsed {
        trial: ActionId,
        lapse: TrialLapse,
    },
    /// The failed start of this container decides the trial.
    TrialFailed {
        trial: ActionId,
        container: u64,
    },
    /// No further container starts for the trial. Its verdict has come before, unless it was cancelled.
    TrialEnded {
        trial: ActionId,
    },
    /// Answers `SequenceRequested`, with the number for `SequenceEnded`.
    SequenceAnswer(Result<u64, Refusal>),
    /// Answers `AbortRequested`.
    Aborted {
        /// So many calls were refused.
        waiting: u64,
        /// The action of each kept body that will be refused if the driver submits it.
        awaited: Vec<ActionId>,
        /// By container. The driver ends them as if their time were up.
        runs: Vec<(u64, RunId)>,
    },
    /// Answers `UsageRequested`.
    Usage(Box<Usage>),
    /// For event subscribers.
    Event(Event),
    /// For the invariant checker. Emitted only after [`Node::with_history`](crate::Node::with_history).
    History(Box<Record>),
    /// [`Node::draining`](crate::Node::draining) has changed.
    DrainChanged,
    /// The drain ended. It succeeded if no work remains.
    Drained(DrainEnd),
}

/// Why a stream is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Cut {
    #[error("it carried nothing for `protocol.stream_idle`")]
    Idle,
    #[error("it reached `protocol.stream_max_age`")]
    Age,
    #[error("its container or node has to go, and `protocol.stream_grace` is over")]
    Grace,
}

/// Why a node could not find out whether a revision's code loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TrialLapse {
    #[error("the old revision's calls needed the room before the code had loaded")]
    RoomNeeded,
    #[error("the node was drained or stopped before the code had loaded")]
    NodeGoes,
    #[error("another change or start of the service came between; try again")]
    Overtaken,
    #[error("the old container did not stop")]
    NoExit,
    #[error("the old container may still run at another node, or the namespace is at its limit of containers")]
    NoPermit,
    #[error("memory or the namespace's limits left no room for {:?}", Duration::from_micros(*within_us))]
    NoRoom { within_us: Micros },
    #[error("the container did not start within {:?}", Duration::from_micros(*within_us))]
    NoStart { within_us: Micros },
}

/// The work that remains after a drain, and the work that the drain aborted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct DrainEnd {
    /// Own containers; those that are idle and to be handed over don't count.
    pub containers: Vec<u64>,
    /// Own activations that run at peers.
    pub at_peers: u32,
    /// Own activations that the journal keeps, those at peers included.
    pub owed: u32,
    /// Runs killed together with their containers.
    pub killed: u32,
    /// Journaled activations aborted before they started.
    pub given_up: u32,
}

impl DrainEnd {
    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.containers.is_empty() && self.at_peers == 0 && self.owed == 0
    }
}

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

/// A [`Reserve`] with what only its sender needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SendReserve {
    pub to: NodeId,
    pub message: Reserve,
    pub timeout_us: Micros,
}

impl Deref for SendRun {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.message
    }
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

/// An owner's warm containers of one action, as gossip shows them: a hint, never a promise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Advert {
    pub warm: u32,
    pub paused: u32,
    pub starting: u32,
    /// Free slots: 0, 1, 2 (two or three), 3 (four or more).
    pub free_bucket: u8,
    /// The slowest recent run of its warm containers, rounded up to a power of two. 0 if unknown, or for a single slot.
    pub run_ms: u32,
    /// More containers than this in the mesh add no throughput. 0 if the owner has seen no such limit.
    pub cap: u32,
    /// The warm and paused containers of a service that fail their requests or checks.
    pub failing: u32,
    /// The warm ones that fail their checks.
    pub unready: u32,
    /// The most that any of them would lose at its end.
    pub local_data: LocalData,
}

/// Whether a service's container has written a database file outside a volume. A later variant is worth more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LocalData {
    #[default]
    None,
    /// It has had no request, so another start would write the same.
    Unused,
    Used,
}

impl Advert {
    pub const EMPTY: Self = Self {
        warm: 0,
        paused: 0,
        starting: 0,
        free_bucket: 0,
        run_ms: 0,
        cap: 0,
        failing: 0,
        unready: 0,
        local_data: LocalData::None,
    };
    /// The bucket that has no upper end.
    pub const MANY: u8 = 3;

    pub fn bucket(free: u32) -> u8 {
        match free {
            0 => 0,
            1 => 1,
            2 | 3 => 2,
            _ => Self::MANY,
        }
    }

    /// Whether its node has no container of the action.
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    pub fn containers(&self) -> u32 {
        self.warm.saturating_add(self.paused).saturating_add(self.starting)
    }

    /// Whether its node has a copy, warm or paused.
    pub fn has_copy(&self) -> bool {
        self.warm > 0 || self.paused > 0
    }

    /// The fewest free slots that the bucket stands for.
    pub fn free_at_least(&self) -> u32 {
        match self.free_bucket {
            0 => 0,
            1 => 1,
            2 => 2,
            _ => 4,
        }
    }
}

/// A node's memory and processors as gossip shows it: a hint for where to start a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Room {
    /// What the node can give without removing a container.
    pub ready_mb: u64,
    /// What no running call holds.
    pub unused_mb: u64,
    pub total_mb: u64,
    /// How long the container that it would remove first has been idle.
    pub idle_s: u64,
    /// For each of [`Room::LOSSES_US`], the part of `unused_mb` whose removal would cost more in slow starts.
    pub costly_mb: [u64; Room::LOSSES_US.len()],
    pub pressure: Pressure,
    pub paging: Paging,
    /// Its containers may swap, and `total_mb` divided by [`Room::SWAPS_DIVISOR`] can be added without an eviction.
    pub swaps: bool,
}

impl Room {
    pub const SWAPS_DIVISOR: u64 = 2;
    pub const LOSSES_US: [Micros; 6] = [0, 4 * SECOND, 16 * SECOND, 64 * SECOND, 256 * SECOND, 1_024 * SECOND];

    /// The room of a node that tells only its free memory, and removes nothing for a peer.
    pub fn free(free_mb: u64) -> Self {
        Self { ready_mb: free_mb, unused_mb: free_mb, total_mb: free_mb, ..Self::default() }
    }

    /// Whether the node pages less than one that pages so, and would still be less overfilled with so much more.
    pub(crate) fn relieves(&self, other: Paging, added_mb: u64) -> bool {
        let excess = u64::from(self.paging.excess) + (Paging::EXCESS_STEPS * added_mb).div_ceil(self.total_mb.max(1));
        self.swaps
            && added_mb <= self.unused_mb.min(self.total_mb / Self::SWAPS_DIVISOR)
            && self.paging.level < other.level
            && excess < u64::from(other.excess)
    }

    pub fn fit(&self, needed_mb: u64) -> Fit {
        match needed_mb {
            _ if needed_mb <= self.ready_mb => Fit::Ready,
            _ if needed_mb <= self.unused_mb => {
                let loss = self.costly_mb.iter().filter(|mb| needed_mb > self.unused_mb.saturating_sub(**mb)).count();
                Fit::Evicts { loss: Reverse(loss), idle_s: self.idle_s }
            }
            _ if needed_mb <= self.total_mb => Fit::Busy,
            _ => Fit::TooSmall,
        }
    }
}

/// How well a new container fits into a node, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    TooSmall,
    Busy,
    /// `loss` counts the [`Room::LOSSES_US`] that the evictions pass.
    Evicts {
        loss: Reverse<usize>,
        idle_s: u64,
    },
    Ready,
}

impl Fit {
    /// The most that making room costs in slow starts, if that is known.
    pub fn loss_us(self) -> Option<Micros> {
        match self {
            Self::Ready => Some(0),
            Self::Evicts { loss: Reverse(passed), .. } => Room::LOSSES_US.get(passed).copied(),
            Self::Busy | Self::TooSmall => None,
        }
    }
}

/// What happened, for metrics and for people who watch. The invariants are checked on [`crate::history::Fact`]s.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Event {
    PeerUp {
        peer: NodeId,
        epoch: Epoch,
    },
    PeerDown {
        peer: NodeId,
        epoch: Epoch,
    },
    ContainerStarting {
        container: u64,
        action: ActionId,
    },
    ContainerWarm {
        container: u64,
        action: ActionId,
        cold_us: Micros,
    },
    ContainerAdopted {
        container: u64,
        action: ActionId,
    },
    ContainerFailed {
        container: u64,
        action: ActionId,
    },
    ContainerDied {
        container: u64,
        action: ActionId,
    },
    ContainerPaused {
        container: u64,
        action: ActionId,
    },
    /// It has used its allowance up, and waits for memory.
    ContainerStalled {
        container: u64,
        action: ActionId,
    },
    ContainerGrew {
        container: u64,
        action: ActionId,
        allowance_mb: u64,
        stalled_us: Micros,
    },
    ContainerAsleep {
        container: u64,
        action: ActionId,
    },
    /// A sleeper is about to be resumed.
    ContainerWaking {
        container: u64,
        action: ActionId,
    },
    ContainerResumed {
        container: u64,
        action: ActionId,
    },
    /// A service's container has failed its readiness checks.
    ContainerUnready {
        container: u64,
        action: ActionId,
    },
    /// It retires for that reason.
    ContainerReplaced {
        container: u64,
        action: ActionId,
    },
    ContainerRetiring {
        container: u64,
        action: ActionId,
    },
    ContainerRemoved {
        container: u64,
        action: ActionId,
    },
    LeaseGranted {
        holder: NodeId,
        container: u64,
        fence: Fence,
        slots: u32,
    },
    LeaseDenied {
        holder: NodeId,
        action: ActionId,
        denial: Denial,
    },
    LeaseExpired {
        holder: NodeId,
        container: u64,
        fence: Fence,
    },
    LeaseReleased {
        holder: NodeId,
        container: u64,
        fence: Fence,
    },
    /// The owner reclaimed a lease's last, idle slot for another activation or peer.
    LeaseTakenBack {
        holder: NodeId,
        container: u64,
        fence: Fence,
    },
    LeaseHeld {
        owner: NodeId,
        container: ContainerId,
        fence: Fence,
        slots: u32,
    },
    LeaseLost {
        owner: NodeId,
        fence: Fence,
    },
    RunRefused {
        holder: NodeId,
        refusal: RunRefusal,
    },
    IntentOpened {
        intent: IntentId,
        kind: IntentKind,
        urgent: bool,
        operator: bool,
    },
    /// Its program keeps a container that is idle, or that retires.
    ProgramVetoed {
        container: u64,
        action: ActionId,
        reason: VetoReason,
    },
    /// The container is paused or removed although its program works.
    ProgramOverruled {
        container: u64,
        action: ActionId,
        reason: VetoReason,
    },
    VolumeMove {
        action: ActionId,
        heir: NodeId,
        step: crate::volume::MoveStep,
    },
    VetoCounted {
        intent: IntentId,
        peer: NodeId,
        hold_us: Micros,
        reason: VetoReason,
    },
    /// A run has followed a counted veto, before the next round.
    VetoFollowed {
        container: u64,
        peer: NodeId,
        reason: VetoReason,
    },
    /// The veto named another round, epoch or container.
    VetoIgnored {
        peer: NodeId,
        container: ContainerId,
        round: u32,
    },
    VetoSent {
        owner: NodeId,
        intent: IntentId,
        hold_us: Micros,
        reason: VetoReason,
    },
    IntentClosed {
        intent: IntentId,
        kind: IntentKind,
        end: IntentEnd,
    },
    Evicting {
        container: u64,
        needed_mb: u64,
    },
    /// A container's removal for memory was committed.
    Evicted {
        container: u64,
        action: ActionId,
        /// The action that needs the memory, or that was the last to need some.
        for_action: Option<ActionId>,
    },
    /// A peer was asked for the successor of a container that is evicted, or soon may be.
    Offered {
        container: u64,
        action: ActionId,
        heir: NodeId,
    },
    /// This node starts the successor of a peer's container.
    OfferTaken {
        container: ContainerId,
        action: ActionId,
    },
    /// A container was started for this node's calls, here or at a peer.
    ColdStart {
        action: ActionId,
        at: NodeId,
        cause: Arc<ColdCause>,
    },
    HomeAsked {
        home: NodeId,
        action: ActionId,
    },
    HomeSaidReserve {
        action: ActionId,
        at: NodeId,
    },
    Draining,
    Drained,
    Undrained,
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
