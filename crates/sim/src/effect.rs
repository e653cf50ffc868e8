//! Translates a core's outputs into messages, engine calls and gossip, and these into the inputs that they cause. This
//! stands in for the driver in `mesh`, `model` and `scale`, which decide only when and whether an effect happens.

use std::sync::Arc;

use embermesh_core::input::{RemoteEnd, RunEnd, StartFailure};
use embermesh_core::message::StartAhead;
use embermesh_core::output::{
    Advert, Attempt, IntentNotice, ReserveAnswer, RunAnswer, RunRefusal, SendReserve, SendRun,
};
use embermesh_core::{
    ActionHash, ActionId, ActionSpec, ActivationId, Epoch, Input, Micros, NodeId, Output, RequestId, RunId, StreamId,
};

/// The label of the interpreter that simulated actions need.
pub(crate) const RUNTIME: &str = "runtime=python";
/// What a paused container holds.
pub(crate) const PAUSED_MB: u64 = 16;

/// What a paused container holds where it has to sleep.
pub(crate) const LARGE_MB: u64 = 200;

pub(crate) enum Effect {
    /// A one-way message: its receiver, and the receiver's input.
    Send(NodeId, Input),
    /// Like `Send`, but the receiver's registry completes the input.
    StartAhead(NodeId, Box<StartAhead>),
    Call(Request),
    /// The response to a call: the caller's input, if one is due already, and the run whose end the caller awaits.
    Respond(RequestId, Option<Input>, Option<Execution>),
    Intent {
        to: Vec<NodeId>,
        gossip: bool,
        notice: IntentNotice,
    },
    Advert {
        slot: usize,
        hash: ActionHash,
        advert: Advert,
    },
    /// A page of the sender's list has changed.
    List {
        page: usize,
    },
    /// A page of its prices has changed.
    Prices {
        page: usize,
    },
    Engine {
        container: u64,
        call: EngineCall,
    },
    RunLocal {
        container: u64,
        run: RunId,
        activation: ActivationId,
    },
    Cut(StreamId),
}

/// A Reserve or a Run.
#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) to: NodeId,
    pub(crate) id: RequestId,
    pub(crate) owner_epoch: Epoch,
    pub(crate) attempt: Option<Attempt>,
    pub(crate) timeout_us: Micros,
    pub(crate) input: Input,
}

/// The first copy of a request starts its run, and a duplicate joins that run.
pub(crate) enum Execution {
    Start { container: u64, run: RunId, renewed_us: Micros },
    Join(RunId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum EngineCall {
    Start,
    /// The new allowance in MB.
    Allow(u64),
    Pause,
    Resume,
    Remove,
    StartCell,
    RemoveCell,
}

impl Effect {
    pub(crate) fn of(sender: &NodeId, output: Output) -> Option<Self> {
        Some(match output {
            Output::RunLocal { container, run, activation, .. } => Self::RunLocal { container, run, activation },
            Output::SendRun(SendRun { to, message, timeout_us, .. }) => {
                let (id, owner_epoch, attempt) = (message.request.clone(), message.owner_epoch, Some(message.attempt));
                Self::Call(Request { to, id, owner_epoch, attempt, timeout_us, input: Input::RunReceived(message) })
            }
            Output::SendReserve(SendReserve { to, message, timeout_us }) => {
                let (id, owner_epoch, attempt) = (message.request.clone(), message.owner_epoch, message.run);
                let input = Input::ReserveReceived { reserve: message, spec: None };
                Self::Call(Request { to, id, owner_epoch, attempt, timeout_us, input })
            }
            Output::AnswerReserve { request, answer: ReserveAnswer::Denied(denial) } => {
                Self::Respond(request.clone(), Some(Input::ReserveDenied { request, denial }), None)
            }
            Output::AnswerReserve { request, answer: ReserveAnswer::Granted { granted, run, first } } => {
                let start = |run| Execution::Start { container: granted.container.number, run, renewed_us: 0 };
                let execution = if first { run.map(start) } else { run.map(Execution::Join) };
                Self::Respond(request.clone(), Some(Input::ReserveGranted { request, granted }), execution)
            }
            Output::AnswerRun { request, answer: RunAnswer::Accepted { run, container, renewed_us } } => {
                Self::Respond(request, None, Some(Execution::Start { container, run, renewed_us }))
            }
            Output::AnswerRun { request, answer: RunAnswer::Joined { run } } => {
                Self::Respond(request, None, Some(Execution::Join(run)))
            }
            Output::AnswerRun { request, answer: RunAnswer::Refused(refusal) } => {
                let end = RemoteEnd::Refused(refusal);
                Self::Respond(request.clone(), Some(Input::RunAnswered { request, end }), None)
            }
            Output::SendRelease { to, release } => Self::Send(to, Input::ReleaseReceived(release)),
            Output::SendRecall { to, recall } => Self::Send(to, Input::RecallReceived(recall)),
            Output::SendVeto { to, container, round, hold_us, reason } => {
                Self::Send(to, Input::VetoReceived { from: sender.clone(), container, round, hold_us, reason })
            }
            Output::SendStartAhead { to, message } => Self::StartAhead(to, message),
            Output::PublishPrices { page } => Self::Prices { page },
            Output::SendNotice { to, notice } => Self::Send(to, Input::NoticeReceived(notice)),
            Output::AnswerNotice { to, hash, advice } => Self::Send(to, Input::NoticeAnswered { hash, advice }),
            Output::SendDemand { to, demand } => Self::Send(to, Input::DemandReceived(demand)),
            Output::AnswerDemand { to, hash, more } => Self::Send(to, Input::DemandAnswered { hash, more }),
            Output::SendQuota { to, message } => Self::Send(to, Input::QuotaReceived(message)),
            Output::SendIntent { to, gossip, notice } => Self::Intent { to, gossip, notice },
            Output::PublishAdvert { slot, hash, advert } => Self::Advert { slot, hash, advert },
            Output::PublishList { page } => Self::List { page },
            Output::StartContainer { container, .. } => Self::Engine { container, call: EngineCall::Start },
            Output::Allow { container, allowance_mb } => {
                Self::Engine { container, call: EngineCall::Allow(allowance_mb) }
            }
            Output::PauseContainer { container } => Self::Engine { container, call: EngineCall::Pause },
            Output::ResumeContainer { container, .. } => Self::Engine { container, call: EngineCall::Resume },
            Output::RemoveContainer { container, .. } => Self::Engine { container, call: EngineCall::Remove },
            Output::StartCell { cell, .. } => Self::Engine { container: cell, call: EngineCall::StartCell },
            Output::RemoveCell { cell } => Self::Engine { container: cell, call: EngineCall::RemoveCell },
            Output::CutStream { stream, .. } => Self::Cut(stream),
            // Only the simulator has probe periods.
            Output::SendProbe { .. } | Output::Check(_) | Output::RoutesChanged => return None,
            // A simulated job does not wait for its grant.
            Output::GrantBusy { .. } => return None,
            // Only the simulator has a kernel that pages, and volumes that a node moves by itself.
            Output::Protect { .. } | Output::OfferVolume { .. } | Output::ServiceRests { .. } => return None,
            // Tenures have a model of their own.
            Output::TenureWanted => return None,
            // Containers end with their node.
            Output::AdoptContainer { .. } | Output::DiscardFound { .. } => return None,
            // Reports to clients, the journal and observers.
            Output::Refuse { .. } | Output::Indeterminate { .. } | Output::CameBack { .. } => return None,
            Output::SequenceAnswer(_)
            | Output::VetoRefused
            | Output::TrialLapsed { .. }
            | Output::TrialPassed { .. }
            | Output::TrialFailed { .. }
            | Output::TrialEnded { .. }
            | Output::AbandonStart { .. } => return None,
            Output::Admission { .. } | Output::Usage(_) | Output::Aborted { .. } | Output::DrainChanged => return None,
            Output::IntentAnswer { .. } | Output::Event(_) | Output::History(_) | Output::Drained(_) => return None,
        })
    }
}

impl Request {
    /// The owner's input, completed from the owner's registry.
    pub(crate) fn received(mut self, registry: impl FnOnce(&ActionId) -> Option<Arc<ActionSpec>>) -> Input {
        if let Input::ReserveReceived { reserve, spec } = &mut self.input {
            *spec = registry(&reserve.action);
        }
        self.input
    }
}

impl EngineCall {
    /// The input that reports the call's end. `ContainerReady` has to follow a start, and a removal never fails.
    pub(crate) fn result(self, container: u64, ok: bool) -> Input {
        match self {
            Self::Start if ok => Input::ContainerCreated { container },
            Self::Start => Input::ContainerFailed { container, failure: StartFailure::Engine },
            Self::Allow(mb) => Input::AllowEnded { container, allowance_mb: ok.then_some(mb) },
            Self::Pause => Input::PauseEnded { container, charge_mb: ok.then_some(PAUSED_MB) },
            Self::Resume => Input::ResumeEnded { container, ok },
            Self::Remove => Input::RemoveEnded { container },
            Self::StartCell if ok => Input::CellReady { cell: container, held_mb: Some(PAUSED_MB) },
            Self::StartCell => Input::ContainerDied { container },
            Self::RemoveCell => Input::CellRemoved { cell: container },
        }
    }
}

/// The caller's input when its call fails. `message` is the call's request or one of its responses.
pub(crate) fn call_failure(request: RequestId, message: &Input, never_sent: bool) -> Input {
    match message {
        Input::ReserveReceived { .. } | Input::ReserveGranted { .. } | Input::ReserveDenied { .. } => {
            Input::ReserveFailed { request, never_sent }
        }
        _ => Input::RunAnswered { request, end: if never_sent { RemoteEnd::NeverSent } else { RemoteEnd::Unknown } },
    }
}

/// The end of a run as its owner reports it to the caller.
pub(crate) fn remote_end(end: RunEnd, renewed_us: Micros) -> RemoteEnd {
    match end {
        RunEnd::NeverStarted => RemoteEnd::Refused(RunRefusal::NotStarted),
        _ => RemoteEnd::Answered { renewed_us, transit_us: 0 },
    }
}
