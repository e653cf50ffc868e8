//! The append-only history that nodes record, and the invariants checked against it.
//!
//! A node whose history is on ([`Node::with_history`](crate::Node::with_history)) pushes an
//! [`Output::History`] for whatever the protocol promises something about: who granted, ran,
//! paused, removed or vetoed what, with fences, epochs and request ids. Off, which is the default, it costs a branch.
//!
//! The [`Judge`] reads records in the order in which they happened and keeps a [`Ledger`] of its own, by arithmetic of
//! its own. Each invariant lives once, in `invariants/`, and looks at the ledger before a record and at that record.
//! The same ones judge the property test, the model, and whatever an agent has recorded. Where the nodes themselves
//! are at hand, as in a simulation, a [`Glance`] at them is judged as well.

mod beliefs;
mod invariants;
mod judge;
mod ledger;
mod permits;
mod streams;
mod table;
mod turns;

use crate::config::Config;
use crate::container::{Cause, Lifecycle};
use crate::ids::{
    ActionId, ActivationId, ContainerId, Epoch, Fence, IntentId, NodeId, RequestId, Revision, RunId, StreamId,
};
use crate::input::{Input, RemoteEnd, RunEnd};
use crate::output::{Attempt, Denial, Event, IntentEnd, IntentKind, Output, ReserveAnswer, RunRefusal};
use crate::time::{Micros, Time};

pub use invariants::{FromRecords, INVARIANTS, Invariant, Situation, believes};
pub use judge::{Glance, Judge, Violation};
pub use ledger::Ledger;

/// One thing that happened at one node.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Record {
    /// By the node's own clock.
    pub at: Time,
    pub node: NodeId,
    pub epoch: Epoch,
    /// The step number within the node's epoch, from 1. Records of one step are atomic. 0 for a record outside any
    /// step.
    pub step: u64,
    pub what: Fact,
}

/// The configured limits that the invariants hold a node to.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Premises {
    /// ttl + grace: how long an owner accepts runs after a grant or a renewing run.
    pub accepts_us: Micros,
    /// A window noticed later than this after its end may open again.
    pub late_after_us: Micros,
    pub max_hold_us: Micros,
    pub memory_mb: u64,
    /// The longest an activation waits before it is refused; 0 if not recorded.
    #[cfg_attr(feature = "serde", serde(default))]
    pub max_wait_us: Micros,
    /// The same limit for a journaled activation.
    #[cfg_attr(feature = "serde", serde(default))]
    pub max_promise_wait_us: Micros,
    /// The time limit from opening the first round on an unused container to closing the last; 0 if not recorded.
    #[cfg_attr(feature = "serde", serde(default))]
    pub rounds_within_us: Micros,
    /// The least length of a container's turn; `None` for a version that knows no turns, and for a node with swap.
    #[cfg_attr(feature = "serde", serde(default))]
    pub turn_us: Option<Micros>,
    /// The time in which gossip should show a new node.
    #[cfg_attr(feature = "serde", serde(default))]
    pub news_within_us: Micros,
    /// The time in which containers beyond a limit stop serving, once the nodes agree on who lives.
    #[cfg_attr(feature = "serde", serde(default))]
    pub excess_within_us: Micros,
    /// The longest that a stream goes uncut in a container that retires or gives way.
    #[cfg_attr(feature = "serde", serde(default))]
    pub stream_grace_us: Micros,
}

impl Premises {
    pub(crate) fn of(cfg: &Config) -> Self {
        Self {
            accepts_us: cfg.accepts_us(),
            late_after_us: cfg.gossip_interval_us,
            max_hold_us: cfg.max_hold_us,
            memory_mb: cfg.memory_mb + cfg.swap_mb,
            // A history does not show how much of the swap can be had.
            turn_us: (cfg.swap_mb == 0).then_some(cfg.turn_us),
            max_wait_us: cfg.max_queue_wait_us,
            max_promise_wait_us: cfg.max_promise_wait_us,
            rounds_within_us: cfg.rounds_within_us(),
            news_within_us: cfg.news_within_us(),
            excess_within_us: 2 * cfg.permit_kept_us(),
            stream_grace_us: cfg.stream_grace_us,
        }
    }
}

/// What a history record states. Containers are named by their number where they are the node's own.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Fact {
    /// A new epoch of the node begins. The state of earlier epochs is gone.
    Began(Premises),
    /// The node shuts down and leaves its idle containers to its next epoch.
    HandsOver,

    // Own activations.
    /// Above attempt 0, an earlier one may have run.
    Invoked {
        activation: ActivationId,
        idempotent: bool,
        attempt: u32,
        /// The action's timeout; 0 if not recorded.
        #[cfg_attr(feature = "serde", serde(default))]
        timeout_us: Micros,
    },
    /// The body leaves this node, or may.
    BodySent {
        attempt: Attempt,
        request: RequestId,
        lease: Option<Fence>,
    },
    /// The origin got a response to a send of a body, or learned that the send never left.
    Heard {
        request: RequestId,
        heard: Heard,
    },
    /// The activation has become a stream, which its timeout does not bound.
    Streams {
        activation: ActivationId,
    },
    /// The activation may wait that much longer, because its code is loading.
    AwaitsStart {
        activation: ActivationId,
        for_us: Micros,
    },
    Ended {
        activation: ActivationId,
        end: End,
    },
    /// A first send of a Reserve or a Run, meant for that epoch.
    Asked {
        to: NodeId,
        owner_epoch: Epoch,
    },

    // Own leases and vetoes at peers.
    /// Until then, by its own clock, this node relies on that many slots of a lease. With none, the lease is over.
    Believes {
        container: ContainerId,
        fence: Fence,
        slots: u32,
        until: Time,
    },
    IntentHeard {
        intent: IntentId,
    },
    VetoSent {
        intent: IntentId,
    },

    // Asynchronous activations (202), recorded by the journal.
    /// The activation is on disk, and its caller is about to get the 202.
    Promised {
        activation: ActivationId,
    },
    /// The activation's record is being written to disk, where it replaces the journal entry.
    Recording {
        activation: ActivationId,
    },
    Recorded {
        activation: ActivationId,
    },
    /// A backup goes on with the activation, or may have. Both sides record this; for a while both may be its origin.
    TakenOver {
        activation: ActivationId,
    },
    /// The pending activations that the node finds in its journal at startup. `folder` uniquely names its data folder.
    Owes {
        folder: String,
        activations: Vec<ActivationId>,
    },

    // Own containers.
    /// A container left by an earlier epoch.
    Found {
        container: ContainerId,
    },
    /// The engine is about to be asked to adopt the found container, or to remove it.
    Settled {
        container: ContainerId,
    },
    /// A claim is made: a start or a resume waits for memory or for the engine.
    StartQueued {
        action: ActionId,
        memory_mb: u64,
    },
    /// A claim no longer waits.
    StartLeft {
        action: ActionId,
    },
    Made {
        container: u64,
        action: ActionId,
        revision: Revision,
        slots: u32,
        memory_mb: u64,
        /// Its first charge, if that is not its limit.
        #[cfg_attr(feature = "serde", serde(rename = "paused_mb", default, skip_serializing_if = "Option::is_none"))]
        charge_mb: Option<u64>,
        #[cfg_attr(feature = "serde", serde(default, skip_serializing_if = "std::ops::Not::not"))]
        is_service: bool,
    },
    /// The container counts with this much memory from now on.
    Charged {
        container: u64,
        charge_mb: u64,
    },
    /// The engine is asked to lower a container's allowance.
    Lowers {
        container: u64,
    },
    /// That call has ended, in whatever way.
    Lowered {
        container: u64,
    },
    /// A container has fallen asleep.
    PagedOut {
        container: u64,
    },
    Moved {
        container: u64,
        to: Lifecycle,
    },
    Gone {
        container: u64,
    },
    Granted {
        request: RequestId,
        container: u64,
        fence: Fence,
        slots: u32,
        action: ActionId,
        revision: Revision,
    },
    Denied {
        holder: NodeId,
        action: ActionId,
        denial: Denial,
    },
    RunRefused {
        holder: NodeId,
        container: u64,
        fence: Fence,
        refusal: RunRefusal,
    },
    Recalled {
        holder: NodeId,
        fence: Fence,
    },
    /// A copy of a request got the answer that the first one had.
    GrantRepeated {
        request: RequestId,
        fence: Fence,
    },
    RunBegan {
        run: RunId,
        container: u64,
        attempt: Attempt,
        action: ActionId,
        revision: Revision,
        lease: Option<OnLease>,
    },
    /// A copy of a request waits for the run that the first one began.
    RunJoined {
        run: RunId,
        attempt: Attempt,
    },
    /// The container's program has vetoed, or has begun or ended a job. While it is busy, that keeps it at least until then.
    Works {
        container: u64,
        busy_until: Option<Time>,
    },
    /// A database outside a volume has been found in the container, which so is kept although it is idle.
    HasLocalData {
        container: u64,
    },
    /// A service has stopped for the move of its volume.
    VolumeHeld,
    /// This node's disk says that its volume belongs to the heir.
    VolumeGiven {
        heir: NodeId,
    },
    /// Its disk says that it is the primary.
    VolumeTaken {
        giver: NodeId,
    },
    /// The holder has heard that its copy of a volume is complete.
    VolumeSealed {
        holder: NodeId,
    },
    /// The run is a stream from now on.
    RunStreams {
        container: u64,
        run: RunId,
    },
    /// The driver is told to hang up on the stream.
    RunCut {
        container: u64,
        run: RunId,
    },
    RunEnded {
        container: u64,
        run: RunId,
        end: RunEnd,
    },
    /// A holder keeps `slots` of a lease, none if it is over.
    Released {
        container: u64,
        fence: Fence,
        holder: NodeId,
        holder_epoch: Epoch,
        slots: u32,
    },
    /// The owner gave a slot of a lease on which nothing ran to somebody else; the holder has `slots` left.
    TakenBack {
        container: u64,
        fence: Fence,
        slots: u32,
    },
    Expired {
        container: u64,
        fence: Fence,
    },

    // The container's own view, recorded by the driver.
    Entered {
        container: u64,
        run: RunId,
    },
    /// The container has responded.
    Left {
        container: u64,
        run: RunId,
    },

    // Intents on own containers.
    Opened {
        intent: IntentId,
        kind: IntentKind,
        window_us: Micros,
        last_word: bool,
        #[cfg_attr(feature = "serde", serde(default))]
        cause: Cause,
    },
    Veto {
        from: NodeId,
        container: ContainerId,
        round: u32,
        hold_us: Micros,
        counted: bool,
    },
    /// Its window has closed unopposed; the engine is busy.
    #[cfg_attr(feature = "serde", serde(rename = "awaits_permit"))] // As histories have it.
    AwaitsEngine {
        intent: IntentId,
    },
    /// `own_waits`: own activations of the action wait at this moment.
    Closed {
        intent: IntentId,
        end: IntentEnd,
        own_waits: bool,
    },

    // Limits.
    /// As a namespace's home, this node has answered a report.
    Lent {
        namespace: String,
        to: NodeId,
    },
    /// The container starts or resumes with a permit for so much `of` a limit, such as `containers of shop`.
    Counted {
        container: u64,
        of: String,
        amount: u64,
        most: u64,
    },

    // Peers.
    /// This node takes a member for dead.
    Suspects {
        peer: NodeId,
        epoch: Epoch,
    },
    /// Gossip shows a peer in that epoch.
    Shown {
        peer: NodeId,
        epoch: Epoch,
    },
    /// This node considers a peer live in that epoch.
    PeerUp {
        peer: NodeId,
        epoch: Epoch,
    },
    /// This node believes an advert.
    AdvertTaken {
        peer: NodeId,
        epoch: Epoch,
    },

    /// An injected fault has hit this node, or its message to a peer.
    Injected {
        peer: Option<NodeId>,
        effect: String,
    },
}

/// The lease that a run shows.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OnLease {
    pub request: RequestId,
    pub fence: Fence,
    /// Slots that the holder wants to keep.
    pub keep: u32,
    /// The lease counts from this run now.
    pub renewed: bool,
}

/// What an origin learns about a body that it sent.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Heard {
    /// The addressed owner responded: the body ran, or never will.
    Settled,
    /// An inconclusive refusal: from another epoch, or from an owner that has closed the request.
    Refused,
    /// This send provably never left.
    NeverLeft,
}

/// How an activation ends at its origin.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum End {
    Answered,
    /// It has not run and will not.
    Refused,
    /// The activation was resubmitted and is deferred. An earlier attempt may have run.
    PutOff,
    Indeterminate,
    /// Its caller left while it waited.
    Dropped,
    /// Withdrawn before dispatch. The activation may be resubmitted.
    Withdrawn,
}

impl Fact {
    /// The record that follows from an input alone, before the node handles it.
    pub(crate) fn of_input(input: &Input) -> Option<Fact> {
        let heard = |request: &RequestId, heard| Some(Fact::Heard { request: request.clone(), heard });
        match input {
            Input::InvokeRequested { activation, spec, attempt, .. } => Some(Fact::Invoked {
                activation: *activation,
                idempotent: spec.idempotent,
                attempt: *attempt,
                timeout_us: spec.timeout_us,
            }),
            Input::PeerUp { peer, epoch } => Some(Fact::Shown { peer: peer.clone(), epoch: *epoch }),
            Input::RunFinished { container, run, end } => {
                Some(Fact::RunEnded { container: *container, run: *run, end: *end })
            }
            Input::ReserveDenied { request, denial: Denial::WrongEpoch | Denial::StaleRequest } => {
                heard(request, Heard::Refused)
            }
            Input::ReserveDenied { request, .. } => heard(request, Heard::Settled),
            Input::ReserveFailed { request, never_sent: true } | Input::ReserveWithdrawn { request } => {
                heard(request, Heard::NeverLeft)
            }
            Input::RunAnswered { request, end } => match end {
                RemoteEnd::Refused(RunRefusal::WrongEpoch | RunRefusal::StaleRequest) => heard(request, Heard::Refused),
                RemoteEnd::Answered { .. } | RemoteEnd::Refused(_) => heard(request, Heard::Settled),
                RemoteEnd::NeverSent | RemoteEnd::Withdrawn => heard(request, Heard::NeverLeft),
                RemoteEnd::Unknown => None,
            },
            _ => None,
        }
    }

    /// The record that follows from an output alone. The step itself emits records that need more data.
    pub(crate) fn of_output(output: &Output) -> Option<Fact> {
        match output {
            Output::SendRun(send) => {
                Some(Fact::BodySent { attempt: send.attempt, request: send.request.clone(), lease: Some(send.fence) })
            }
            Output::SendReserve(send) => {
                let attempt = send.run?;
                Some(Fact::BodySent { attempt, request: send.request.clone(), lease: None })
            }
            Output::Refuse { activation, maybe_ran, .. } => {
                let end = if *maybe_ran { End::PutOff } else { End::Refused };
                Some(Fact::Ended { activation: *activation, end })
            }
            Output::Indeterminate { activation } => {
                Some(Fact::Ended { activation: *activation, end: End::Indeterminate })
            }
            Output::AnswerReserve { request, answer: ReserveAnswer::Granted { granted, first: false, .. } } => {
                Some(Fact::GrantRepeated { request: request.clone(), fence: granted.fence })
            }
            Output::SendRecall { to, recall } => Some(Fact::Recalled { holder: to.clone(), fence: recall.fence }),
            &Output::CutStream { stream: StreamId::Local { container, run }, .. } => {
                Some(Fact::RunCut { container, run })
            }
            Output::Event(event) => Fact::of_event(event),
            _ => None,
        }
    }

    fn of_event(event: &Event) -> Option<Fact> {
        match event {
            Event::PeerUp { peer, epoch } => Some(Fact::PeerUp { peer: peer.clone(), epoch: *epoch }),
            Event::LeaseExpired { container, fence, .. } => {
                Some(Fact::Expired { container: *container, fence: *fence })
            }
            Event::LeaseDenied { holder, action, denial } => {
                Some(Fact::Denied { holder: holder.clone(), action: action.clone(), denial: *denial })
            }
            Event::VetoSent { intent, .. } => Some(Fact::VetoSent { intent: intent.clone() }),
            Event::ContainerRemoved { container, .. } => Some(Fact::Gone { container: *container }),
            _ => None,
        }
    }
}
