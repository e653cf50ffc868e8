//! The effects that a node requests. The driver executes each and reports the result as an [`Input`](crate::Input).

mod adverts;
mod answers;
mod event;
mod intents;
mod removal;

use std::sync::Arc;
use std::time::Duration;

use crate::cause::ColdCause;
use crate::fitness::{Check, Probe};
use crate::history::Record;
use crate::ids::{
    ActionHash, ActionId, ActivationId, CellKind, ContainerId, Epoch, IntentId, NodeId, RequestId, Revision, RunId,
    StreamId,
};
use crate::message::{Demand, Notice, Recall, Release, StartAhead};
use crate::policy::VetoReason;
use crate::quota::{self, Throttle};
use crate::time::Micros;
use crate::usage::Usage;

pub use adverts::{Advert, Fit, LocalData, Room};
pub use answers::{Attempt, Denial, Refusal, ReserveAnswer, RunAnswer, RunRefusal, SendReserve, SendRun, Served};
pub use event::Event;
pub use intents::{IntentEnd, IntentKind, IntentNotice, IntentProblem};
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
    /// The service has been paused, or idle for a grace, after a use. So this is a good time to copy its volume.
    ServiceRests {
        container: u64,
    },
    /// Move the service's volume to that peer, for as long as [`offers_volume`](crate::node::Spread::offers_volume) holds.
    /// Ends with [`Input::VolumeOfferEnded`](crate::Input::VolumeOfferEnded).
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
    /// One page of this node's list has changed: see [`OwnAdverts::page`](crate::node::OwnAdverts::page).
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
    /// This node has to do with a single service, so its [tenure](crate::tenure) has to be renewed from now on.
    TenureWanted,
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
