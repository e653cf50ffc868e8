//! What has happened, for logs, metrics and people.

use std::sync::Arc;

use crate::cause::ColdCause;
use crate::ids::{ActionId, ContainerId, Epoch, Fence, IntentId, NodeId};
use crate::output::{Denial, IntentEnd, IntentKind, RunRefusal};
use crate::policy::VetoReason;
use crate::time::Micros;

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
