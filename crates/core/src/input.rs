//! The inputs of a node's state machine.

use std::sync::Arc;

use crate::fitness::{Health, Probe};
use crate::ids::{
    ActionHash, ActionId, ActionSpec, ActivationId, ContainerId, Epoch, Fence, NodeId, RequestId, Revision, RunId,
    StreamId,
};
use crate::message::{Demand, Granted, Notice, Recall, Release, Reserve, Run, StartAhead};
use crate::node::PageOut;
use crate::output::{Advert, Denial, IntentKind, IntentNotice, Room, RunRefusal};
use crate::placement::Profile;
use crate::policy::VetoReason;
use crate::pressure::ProcessorUse;
use crate::price::Quote;
use crate::quota::{self, Limits, Namespace};
use crate::time::Micros;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Input {
    /// Advances the time and fires due timers.
    Tick,

    // From users of this node.
    InvokeRequested {
        activation: ActivationId,
        spec: Arc<ActionSpec>,
        body_bytes: u64,
        /// Above 0, an earlier attempt may have run: this node knows of it from its journal.
        attempt: u32,
        /// The body is journaled: it is kept until `BodyDropped`, not only while queued.
        journaled: bool,
        /// The container that has the caller's session. The request waits for it as long as it exists.
        container: Option<ContainerId>,
    },
    /// The journal holds the body of an activation that this node accepted earlier. If the activation is not in
    /// progress, the driver will submit it, unless `BodyDropped` comes first.
    BodyKept {
        activation: ActivationId,
        action: ActionId,
        bytes: u64,
    },
    /// The journal no longer holds the body.
    BodyDropped {
        activation: ActivationId,
    },
    /// A sequence or a system action asks to begin. Answered by `SequenceAnswer`. If it may, its body is kept as by
    /// `BodyKept`.
    SequenceRequested {
        activation: ActivationId,
        action: ActionId,
        body_bytes: u64,
        /// It was accepted earlier, so a drain lets it run.
        promised: bool,
    },
    /// Frees the place of an admitted sequence. Its body stays until `BodyDropped`.
    SequenceEnded {
        number: u64,
    },
    /// The caller disconnected. A queued activation is dropped, a running one continues.
    InvokeCancelled {
        activation: ActivationId,
    },
    /// A user ends calls of a namespace. Answered by `Output::Aborted`.
    AbortRequested {
        namespace: Arc<str>,
        calls: Calls,
    },
    /// An operator opens an intent. With `force`, a removal retires the container without a round, and a pause opens a
    /// round that ignores vetoes.
    IntentRequested {
        container: u64,
        kind: IntentKind,
        force: bool,
    },
    /// An operator vetoes an intent that this node heard of.
    VetoRequested {
        container: ContainerId,
        round: u32,
        hold_us: Option<Micros>,
    },
    /// An operator gives a held lease back.
    ReleaseRequested {
        owner: NodeId,
        fence: Fence,
    },
    /// Stop accepting work, finish running and journaled activations, and remove all containers. At the deadline,
    /// report or kill the remainder.
    DrainRequested {
        deadline_us: Micros,
        force: bool,
    },
    /// An operator ends a drain. Ignored while the process stops.
    UndrainRequested,
    /// A fast drain. Journaled activations that have not started are left to the node's next epoch. At the deadline,
    /// the remainder is killed.
    StopRequested {
        deadline_us: Micros,
        /// No container waits for a successor.
        force: bool,
    },
    /// Stop accepting work and let runs and leases end, but keep the containers for the next epoch to adopt. At the
    /// deadline, report the containers still in use.
    HandOverRequested {
        deadline_us: Micros,
        /// Services stay too, and peers wait for them.
        with_services: bool,
    },

    /// A call of a namespace with limits asks to go on. Answered by `Admission`, and followed by `CallEnded` in any case.
    CallArrived {
        namespace: Namespace,
        call: u64,
        bytes: u64,
    },
    CallEnded {
        namespace: Namespace,
        call: u64,
        /// Its action's memory times its duration.
        mb_ms: u64,
    },
    /// Answered by `Usage`.
    UsageRequested,

    // From the action registry.
    LimitsChanged {
        namespace: Namespace,
        limits: Arc<Limits>,
    },
    ActionChanged {
        spec: Arc<ActionSpec>,
    },
    ActionDeleted {
        action: ActionId,
        revision: Revision,
    },
    /// A tick or a retry of this node will call the action. The core ignores a call that is still far off.
    CallExpected {
        spec: Arc<ActionSpec>,
        in_us: Micros,
        reason: VetoReason,
    },
    /// A sequence of this node begins a step, and will then call `next`.
    StepExpected {
        after: ActionId,
        next: Arc<ActionSpec>,
    },
    /// Starts and keeps containers of a revision that is not published yet, until `Output::TrialEnded`.
    TrialBegan {
        spec: Arc<ActionSpec>,
        /// 0 stands for one, if no other node starts any. Otherwise the containers also wait for those nodes.
        containers: u32,
    },
    /// Like `TrialBegan`, for a service with one instance. Its code is here, and its old container stops first.
    SwitchBegan {
        old: Arc<ActionSpec>,
        new: Arc<ActionSpec>,
    },
    /// Stops a service and lets its requests wait, while its volume moves or is filled. [`holds`](crate::node::Inventory::holds)
    /// tells whether it has begun, which it does not during a switch.
    HoldBegan {
        spec: Arc<ActionSpec>,
    },
    HoldEnded {
        action: ActionId,
    },
    /// Removes those containers, unless their revision has been published. `trial` is from [`ActionId::on_trial`].
    TrialCancelled {
        trial: ActionId,
    },
    SecretChanged {
        namespace: String,
        secret: String,
    },
    /// A variable that the action inherits from its package has another value, or none.
    VariablesChanged {
        action: ActionId,
    },

    // From gossip.
    /// The first input of an agent: the members that its last epoch knew.
    MembersRecalled {
        members: Vec<NodeId>,
    },
    /// The quotes that the agent's last epoch knew.
    PricesRecalled {
        own: Vec<Quote>,
        others: Vec<Quote>,
    },
    PricesReceived {
        peer: NodeId,
        quotes: Vec<Quote>,
    },
    /// A peer takes part in limits and placement from then on.
    PeerProfile {
        peer: NodeId,
        epoch: Epoch,
        profile: Arc<Profile>,
    },
    /// A peer's process is about to end.
    PeerGoes {
        peer: NodeId,
        epoch: Epoch,
        /// It starts again at once, and keeps its services.
        restarts: bool,
    },
    /// A peer has left in that epoch, or an operator has said that a dead one is gone.
    PeerLeft {
        peer: NodeId,
        epoch: Option<Epoch>,
        /// Otherwise it has only stopped, and stays a member.
        for_good: bool,
    },
    PeerUp {
        peer: NodeId,
        epoch: Epoch,
    },
    PeerDown {
        peer: NodeId,
        epoch: Epoch,
    },
    /// What a peer gossips of itself.
    PeerFacts {
        peer: NodeId,
        epoch: Epoch,
        draining: bool,
        room: Room,
    },
    PeerHealth {
        peer: NodeId,
        epoch: Epoch,
        health: Box<Health>,
    },
    /// A peer's [`Node::failed_starts`](crate::Node::failed_starts).
    FailedStartsReceived {
        peer: NodeId,
        epoch: Epoch,
        hashes: Arc<[ActionHash]>,
    },
    /// The new content of one of a peer's advert slots.
    AdvertReceived {
        peer: NodeId,
        epoch: Epoch,
        slot: usize,
        hash: ActionHash,
        advert: Advert,
    },
    /// The new content of one page of a peer's list: the actions that have containers there and no advert slot.
    ListReceived {
        peer: NodeId,
        epoch: Epoch,
        page: usize,
        hashes: Arc<[ActionHash]>,
    },
    /// Arrives directly from the owner or through gossip. Duplicates are ignored.
    IntentReceived {
        notice: IntentNotice,
    },

    // From probes and checks.
    /// Another [probe period](crate::Config::probe_period_us) has begun. Those that a stall has skipped are left out.
    PeriodBegan,
    /// The peer has answered in that epoch, and hears this node's gossip. Other outcomes are not reported.
    ProbeAnswered {
        probe: Probe,
        epoch: Epoch,
    },
    /// A message to the peer has failed.
    PeerSuspected {
        peer: NodeId,
    },
    /// A node that gossip does not show has sent or answered a probe. It hears so many peers.
    PeerUnheard {
        peer: NodeId,
        hears: usize,
    },
    /// How much of one processor the agent and its containers get while the agent wants more.
    ProcessorMeasured {
        percent: u32,
    },
    ProcessorsUsed(ProcessorUse),
    /// Whether the interpreter with that label starts, without any action's code.
    RuntimeChecked {
        label: &'static str,
        works: bool,
    },
    ReadinessChecked {
        container: u64,
        outcome: Readiness,
    },

    // From peers, as owner.
    ReserveReceived {
        reserve: Reserve,
        /// What this node's registry knows of the action.
        spec: Option<Arc<ActionSpec>>,
    },
    StartAheadReceived {
        message: Box<StartAhead>,
        spec: Option<Arc<ActionSpec>>,
    },
    RunReceived(Run),
    ReleaseReceived(Release),
    VetoReceived {
        from: NodeId,
        container: ContainerId,
        round: u32,
        hold_us: Micros,
        reason: VetoReason,
    },
    /// A peer is about to start a container of an action whose home this node may be.
    NoticeReceived(Notice),
    DemandReceived(Demand),
    QuotaReceived(Box<quota::Message>),

    // From peers, as holder.
    ReserveGranted {
        request: RequestId,
        granted: Granted,
    },
    ReserveDenied {
        request: RequestId,
        denial: Denial,
    },
    /// No answer: `never_sent` only if the request provably never left this node.
    ReserveFailed {
        request: RequestId,
        never_sent: bool,
    },
    /// The Reserve was not sent and its activation is withdrawn. This is not a failure of the peer.
    ReserveWithdrawn {
        request: RequestId,
    },
    /// The connection has broken under a request to a service. `RunAnswered` follows.
    LinkBroke {
        request: RequestId,
    },
    RunAnswered {
        request: RequestId,
        end: RemoteEnd,
    },
    RecallReceived(Recall),
    NoticeAnswered {
        hash: ActionHash,
        advice: Advice,
    },
    DemandAnswered {
        hash: ActionHash,
        more: u32,
    },

    // From the store of code.
    BundleMeasured {
        namespace: String,
        hash: String,
        missing_bytes: u64,
    },
    /// A start waits for its bundles to be fetched or unpacked. The driver repeats this while they make progress.
    CodeAwaited {
        container: u64,
    },
    CodeArrived {
        container: u64,
    },

    // From the engine.
    /// A cell that fails is reported as `ContainerDied`.
    CellReady {
        cell: u64,
        /// `None` if the engine can't measure it.
        held_mb: Option<u64>,
    },
    CellRemoved {
        cell: u64,
    },
    ContainerCreated {
        container: u64,
    },
    ContainerReady {
        container: u64,
    },
    ContainerFailed {
        container: u64,
        failure: StartFailure,
    },
    /// The trial's first container has run its release command with success. The trial now gets so many others.
    Released {
        container: u64,
        containers: u32,
    },
    PauseEnded {
        container: u64,
        /// What the container holds in memory and in swap, and can't exceed until it is resumed. `None` if the pause failed.
        charge_mb: Option<u64>,
    },
    /// Whether a service's container has a database file outside a volume. The driver reports only changes.
    FilesSearched {
        container: u64,
        has_local_data: bool,
    },
    /// What a container holds in memory and in swap. A container that the engine has stalled holds at least its allowance.
    MemoryHeld {
        container: u64,
        held_mb: u64,
    },
    AllowEnded {
        container: u64,
        /// The allowance that is in force. `None` if the engine failed.
        allowance_mb: Option<u64>,
    },
    HostSwapMeasured {
        /// How much this node's containers could have in swap, with what they have there, less the memory
        /// that their compressed pages take.
        size_mb: u64,
        /// What has been written to the swap's disks since the last report.
        written_mb: u64,
        /// How often the containers have waited for a page since then.
        faults: u64,
    },
    ZswapMeasured {
        /// The memory that the containers' compressed pages take. `None` if the engine can't move pages from there to the disk.
        pool_mb: Option<u64>,
    },
    /// The engine has done what [`Pager::next`](crate::node::Pager::next) asked for, as far as it could.
    PagedOut {
        container: u64,
        what: PageOut,
        has_more: bool,
        /// How long it waited for the disk. A slow or busy processor adds nothing to that.
        blocked_us: Micros,
    },
    /// The part of what a container holds that is in swap.
    SwapMeasured {
        container: u64,
        swap_mb: u64,
    },
    ResumeEnded {
        container: u64,
        ok: bool,
    },
    RemoveEnded {
        container: u64,
    },
    /// The engine found a reusable container from an earlier epoch of this node. `found` is the driver's number for it.
    /// `spec` is the revision it serves, which is the newest.
    ContainerFound {
        found: u64,
        /// It keeps this number, by which its visitors know it, unless a higher one has been given.
        number: u64,
        spec: Arc<ActionSpec>,
        /// The charge of a paused container, if it is less than its limit.
        paused_mb: Option<u64>,
        swap_mb: u64,
    },
    /// The container now belongs to this epoch, and no run of an earlier epoch remains in it.
    ContainerAdopted {
        container: u64,
        paused: bool,
        /// It is paused only because its agent went.
        was_running: bool,
    },
    /// Comes before the `ContainerDied` of a program that has not exited with 0.
    ProgramCrashed {
        container: u64,
    },
    /// The container exited unexpectedly.
    ContainerDied {
        container: u64,
    },
    /// The run has failed, or its caller has left, so its time is not learnt from. `RunFinished` follows.
    RunFailed {
        container: u64,
        run: RunId,
        failure: RunFailure,
    },
    RunFinished {
        container: u64,
        run: RunId,
        end: RunEnd,
    },
    /// A response of the container has set a cookie or a session id.
    SessionBegan {
        container: u64,
    },
    /// A service has connected to `$EMBERMESH_BUSY`, and waits for `GrantBusy`.
    BusyBegan {
        container: u64,
    },
    /// It has closed such a connection, granted or not.
    BusyEnded {
        container: u64,
    },
    /// The run is a stream from now on, or its stream has carried bytes. It ends like any run.
    Streamed(StreamId),
    /// The same for a *transfer*: a body that will end by itself, unlike a WebSocket or an event stream.
    Transferred(StreamId),
    /// The same for a command, which may be of any age.
    CommandRuns(StreamId),
    /// A run has opened a connection to a TCP service, and is about to end.
    ConnectionOpened {
        container: u64,
    },
    ConnectionClosed {
        container: u64,
    },
    /// Comes at once after a silence or a pause, and then twice a second while bytes move.
    TrafficSeen {
        container: u64,
        traffic: Traffic,
    },
    WakeRequested {
        container: u64,
        wake: Wake,
    },
    /// The service ran here when the node last ended. The most recently used one comes first.
    ServiceRecalled {
        spec: Arc<ActionSpec>,
    },
    /// Without it, the node needs no tenure.
    TenureChanged(crate::tenure::Status),
    /// The service was in the registry when this node started. It counts for the spread, wherever it runs.
    ServiceStored {
        spec: Arc<ActionSpec>,
    },
    /// A deployment has chosen that node for the service. It counts there before it is published.
    ServicePlaced {
        action: ActionId,
        node: NodeId,
    },
    /// Ends an [`OfferVolume`](crate::Output::OfferVolume), whether the volume has moved or not.
    VolumeOfferEnded {
        action: ActionId,
    },
}

/// What a container's connections have carried since the last report, as a server's or as a client's. An end counts as bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Traffic {
    /// The time since the last bytes.
    pub moved_ago_us: Micros,
    /// Some came from a client.
    pub was_asked: bool,
    /// A client has had the last word.
    pub is_unanswered: bool,
}

/// Why a container that may be paused should run, although it has no request. The weakest reason comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Wake {
    /// Its files are about to be read, so its timers are due.
    Backup,
    /// Bytes wait on one of its connections.
    Bytes,
    /// One of its clients is about to serve a request, which counts as its own.
    Request,
}

/// How a run in an own container ended.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RunEnd {
    /// The container responded, with success or an error.
    Answered,
    /// The container responded, but can't take another run.
    Spoiled,
    /// The run exceeded the action's timeout. The slot is lost and the container retires.
    TimedOut,
    /// The body provably never reached the container.
    NeverStarted,
    /// The origin withdrew the activation before dispatch. This is not a failure of the container.
    Withdrawn,
    /// The connection broke; the container is not to be trusted any more.
    Lost,
}

/// Why a run's time says nothing about its container's pace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RunFailure {
    /// The program answered with an error: a service with a status of 500 or more.
    Error,
    /// A service answered 429.
    Throttled,
    /// A service closed the connection, or let the timeout pass.
    NoAnswer,
    /// The caller left before the answer.
    Abandoned,
}

/// How a service's container did in a [readiness check](crate::fitness::Check::Readiness).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Readiness {
    Ready,
    /// It gave a wrong status, or closed the connection.
    Refused,
    /// No answer came in time.
    Silent,
    /// The node could not ask, or the container was stalled meanwhile.
    Unknown,
}

/// How a run on a lease ended, as its origin sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RemoteEnd {
    /// With the run's result. `renewed_us` is the ttl counted from the send, 0 if the lease was not renewed.
    Answered {
        renewed_us: Micros,
        /// The time from the send to the answer, without the run itself.
        transit_us: Micros,
    },
    Refused(RunRefusal),
    /// The body provably never left.
    NeverSent,
    /// The origin withdrew the activation before dispatch. The lease is unaffected.
    Withdrawn,
    /// The body was sent, and neither a response nor a refusal arrived.
    Unknown,
}

/// Why a container did not become warm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StartFailure {
    /// The engine could not provide it.
    Engine,
    /// The engine or the source of the code did not respond. The action is not at fault.
    Away,
    /// The engine is overloaded. This container is not at fault.
    Busy,
    /// This host lacks what the action needs; others may have it.
    Unfit,
    /// The action's code failed to initialise.
    Init,
}

/// The home's response to a node that is about to start a container.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Advice {
    Start,
    /// Another node is starting a container that should serve both.
    ReserveAt {
        peer: NodeId,
        epoch: Epoch,
    },
}

/// The calls that a user ends.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Calls {
    /// It may wait or run.
    One(ActivationId),
    /// Those of the action with this name that wait.
    Backlog(String),
}
