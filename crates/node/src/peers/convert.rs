//! Converts between wire messages and the core's types. A missing or malformed field yields an `InvalidArgument` that
//! names it. Unknown enum values are interpreted conservatively.

use embermesh_core::ids::IntentId;
use embermesh_core::input::{Advice, RemoteEnd};
use embermesh_core::message::{Demand, Granted, Notice, Recall, Release, Reserve, Run, StartAhead};
use embermesh_core::output::{Attempt, Denial, IntentKind, IntentNotice, RunRefusal};
use embermesh_core::{ActionHash, ActionId, ActivationId, ContainerId, Epoch, Fence, NodeId, RequestId, Revision};
use embermesh_proto::v1;
use tonic::Status;

/// Longest node id taken from the wire, in bytes.
const MAX_NODE_ID: usize = 64;
/// Longest namespace or action name.
const MAX_NAME: usize = embermesh_types::name::PATH_MAX_BYTES;

pub(crate) fn node_id(text: &str, field: &'static str) -> Result<NodeId, Status> {
    let sound = !text.is_empty() && text.len() <= MAX_NODE_ID && text.is_ascii();
    if sound { Ok(NodeId::new(text)) } else { Err(bad(field, "1 to 64 ASCII characters")) }
}

pub(crate) fn request_id(message: Option<v1::RequestId>) -> Result<RequestId, Status> {
    let message = message.ok_or_else(|| missing("request"))?;
    // Without a number, a request could receive the response to another request.
    if message.epoch == 0 || message.number == 0 {
        return Err(bad("request", "an epoch and a number from 1"));
    }
    Ok(RequestId {
        holder: node_id(&message.holder, "request.holder")?,
        epoch: Epoch(message.epoch),
        number: message.number,
    })
}

pub(crate) fn action(message: Option<v1::ActionRef>) -> Result<(ActionId, Revision), Status> {
    let message = message.ok_or_else(|| missing("action"))?;
    for name in [&message.namespace, &message.name] {
        if name.is_empty() || name.len() > MAX_NAME {
            return Err(bad("action", "a namespace and a name of 1 to 513 bytes"));
        }
    }
    let node = node_id(&message.revision_node, "action.revision_node")?;
    Ok((ActionId::new(&message.namespace, &message.name), Revision { counter: message.revision_counter, node }))
}

pub(crate) fn action_message(action: &ActionId, revision: &Revision) -> v1::ActionRef {
    v1::ActionRef {
        namespace: action.namespace().to_owned(),
        name: action.name().to_owned(),
        revision_counter: revision.counter,
        revision_node: revision.node.as_str().to_owned(),
    }
}

pub(crate) fn container(message: Option<v1::ContainerId>) -> Result<ContainerId, Status> {
    let message = message.ok_or_else(|| missing("container"))?;
    Ok(ContainerId {
        owner: node_id(&message.owner, "container.owner")?,
        epoch: Epoch(message.epoch),
        number: message.number,
    })
}

pub(crate) fn container_message(id: &ContainerId) -> v1::ContainerId {
    v1::ContainerId { owner: id.owner.as_str().to_owned(), epoch: id.epoch.0, number: id.number }
}

pub(crate) fn fence(message: Option<v1::Fence>) -> Result<Fence, Status> {
    let message = message.ok_or_else(|| missing("fence"))?;
    Ok(Fence { epoch: Epoch(message.epoch), counter: message.counter })
}

pub(crate) fn fence_message(fence: Fence) -> v1::Fence {
    v1::Fence { epoch: fence.epoch.0, counter: fence.counter }
}

pub(crate) fn attempt(message: &v1::Activation) -> Result<Attempt, Status> {
    Ok(Attempt { activation: activation_id(&message.activation_id)?, attempt: message.attempt })
}

pub(crate) fn activation_id(bytes: &[u8]) -> Result<ActivationId, Status> {
    let bytes: [u8; 16] = bytes.try_into().map_err(|_| bad("activation_id", "16 bytes"))?;
    Ok(ActivationId(u128::from_be_bytes(bytes)))
}

/// Returns `None` for an intent kind that only a newer version knows and can veto.
pub(crate) fn intent(message: v1::IntentRequest) -> Result<Option<IntentNotice>, Status> {
    let proposed = message.kind();
    let container = container(message.container)?;
    let kind = match proposed {
        v1::IntentKind::Pause => IntentKind::Pause,
        v1::IntentKind::Remove => IntentKind::Remove,
        v1::IntentKind::Unspecified => return Ok(None),
    };
    Ok(Some(IntentNotice {
        container,
        hash: ActionHash(message.action_hash),
        round: message.round,
        kind,
        urgent: message.urgent,
        window_us: message.window_us,
        last_copy: message.last_copy,
    }))
}

pub(crate) fn intent_message(notice: &IntentNotice) -> v1::IntentRequest {
    let kind = match notice.kind {
        IntentKind::Pause => v1::IntentKind::Pause,
        IntentKind::Remove => v1::IntentKind::Remove,
    };
    v1::IntentRequest {
        container: Some(container_message(&notice.container)),
        action_hash: notice.hash.0,
        round: notice.round,
        kind: kind.into(),
        urgent: notice.urgent,
        window_us: notice.window_us,
        last_copy: notice.last_copy,
    }
}

/// The request, and the body that came with it.
pub(crate) fn reserve(message: v1::ReserveRequest) -> Result<(Reserve, Option<v1::Activation>), Status> {
    let request = request_id(message.request)?;
    let (action, revision) = action(message.action)?;
    let reserve = Reserve {
        request,
        owner_epoch: Epoch(message.owner_epoch),
        open_from: message.open_from,
        action,
        revision,
        slots: message.slots.max(1),
        wait_us: message.wait_us,
        start: message.start,
        demand: message.demand.max(1),
        waited_us: message.waited_us,
        container: message.container,
        run: message.run.as_ref().map(attempt).transpose()?,
    };
    Ok((reserve, message.run))
}

pub(crate) fn reserve_message(send: &Reserve, run: Option<v1::Activation>) -> v1::ReserveRequest {
    v1::ReserveRequest {
        mandate: String::new(),
        request: Some(request_message(&send.request)),
        owner_epoch: send.owner_epoch.0,
        open_from: send.open_from,
        action: Some(action_message(&send.action, &send.revision)),
        slots: send.slots,
        wait_us: send.wait_us,
        start: send.start,
        demand: send.demand,
        waited_us: send.waited_us,
        container: send.container,
        run,
    }
}

pub(crate) fn granted(message: v1::Granted) -> Result<Granted, Status> {
    Ok(Granted {
        container: container(message.container)?,
        fence: fence(message.fence)?,
        slots: message.slots,
        ttl_us: message.ttl_us,
        reused: message.reused,
    })
}

pub(crate) fn granted_message(granted: &Granted, started: bool) -> v1::Granted {
    v1::Granted {
        container: Some(container_message(&granted.container)),
        fence: Some(fence_message(granted.fence)),
        slots: granted.slots,
        ttl_us: granted.ttl_us,
        reused: granted.reused,
        started,
    }
}

/// The request, and the body that came with it.
pub(crate) fn run(message: v1::RunRequest) -> Result<(Run, v1::Activation), Status> {
    let request = request_id(message.request)?;
    let (action, revision) = action(message.action)?;
    let body = message.run.ok_or_else(|| missing("run"))?;
    let run = Run {
        request,
        owner_epoch: Epoch(message.owner_epoch),
        open_from: message.open_from,
        attempt: attempt(&body)?,
        container: container(message.container)?,
        fence: fence(message.fence)?,
        action,
        revision,
        keep: message.keep,
    };
    Ok((run, body))
}

pub(crate) fn run_message(send: &Run, run: v1::Activation) -> v1::RunRequest {
    v1::RunRequest {
        mandate: String::new(),
        request: Some(request_message(&send.request)),
        owner_epoch: send.owner_epoch.0,
        open_from: send.open_from,
        container: Some(container_message(&send.container)),
        fence: Some(fence_message(send.fence)),
        action: Some(action_message(&send.action, &send.revision)),
        keep: send.keep,
        run: Some(run),
    }
}

pub(crate) fn release(message: v1::ReleaseRequest) -> Result<Release, Status> {
    Ok(Release {
        holder: node_id(&message.holder, "holder")?,
        holder_epoch: Epoch(message.holder_epoch),
        container: container(message.container)?,
        fence: fence(message.fence)?,
        keep: message.keep,
    })
}

pub(crate) fn release_message(release: &Release) -> v1::ReleaseRequest {
    v1::ReleaseRequest {
        holder: release.holder.to_string(),
        holder_epoch: release.holder_epoch.0,
        container: Some(container_message(&release.container)),
        fence: Some(fence_message(release.fence)),
        keep: release.keep,
    }
}

pub(crate) fn recall(message: &v1::RecallRequest) -> Result<Recall, Status> {
    Ok(Recall {
        owner: node_id(&message.owner, "owner")?,
        owner_epoch: Epoch(message.owner_epoch),
        fence: fence(message.fence)?,
    })
}

pub(crate) fn recall_message(recall: &Recall) -> v1::RecallRequest {
    v1::RecallRequest {
        owner: recall.owner.to_string(),
        owner_epoch: recall.owner_epoch.0,
        fence: Some(fence_message(recall.fence)),
    }
}

pub(crate) fn notice(message: &v1::NoticeRequest) -> Result<Notice, Status> {
    Ok(Notice {
        from: node_id(&message.from, "from")?,
        from_epoch: Epoch(message.from_epoch),
        hash: ActionHash(message.action_hash),
        start_us: message.start_us,
    })
}

pub(crate) fn notice_message(notice: &Notice) -> v1::NoticeRequest {
    v1::NoticeRequest {
        from: notice.from.to_string(),
        from_epoch: notice.from_epoch.0,
        action_hash: notice.hash.0,
        start_us: notice.start_us,
    }
}

pub(crate) fn demand(message: v1::DemandRequest) -> Result<Demand, Status> {
    let v1::DemandRequest {
        from,
        action_hash,
        waiting,
        mut ages_us,
        containers,
        coming,
        slots,
        run_us,
        start_us,
        copy_us,
        cap,
    } = message;
    let from = node_id(&from, "from")?;
    let hash = ActionHash(action_hash);
    ages_us.truncate(Demand::MOST_AGES);
    Ok(Demand { from, hash, waiting, ages_us, containers, coming, slots, run_us, start_us, copy_us, cap })
}

pub(crate) fn demand_message(demand: Demand) -> v1::DemandRequest {
    let Demand {
        from,
        hash: ActionHash(action_hash),
        waiting,
        ages_us,
        containers,
        coming,
        slots,
        run_us,
        start_us,
        copy_us,
        cap,
    } = demand;
    let from = from.to_string();
    v1::DemandRequest { from, action_hash, waiting, ages_us, containers, coming, slots, run_us, start_us, copy_us, cap }
}

/// The sender, and its request.
pub(crate) fn start_ahead(message: v1::StartAheadRequest) -> Result<(NodeId, StartAhead), Status> {
    let (action, revision) = action(message.action)?;
    let succeeds = message.succeeds.map(|id| container(Some(id))).transpose()?;
    let succeeds = succeeds.map(|container| IntentId { container, round: message.round });
    let start = StartAhead { action, revision, containers: message.containers, succeeds, is_offer: message.is_offer };
    Ok((node_id(&message.from, "from")?, start))
}

pub(crate) fn start_ahead_message(from: &NodeId, send: &StartAhead) -> v1::StartAheadRequest {
    v1::StartAheadRequest {
        from: from.to_string(),
        action: Some(action_message(&send.action, &send.revision)),
        containers: send.containers,
        succeeds: send.succeeds.as_ref().map(|intent| container_message(&intent.container)),
        round: send.succeeds.as_ref().map_or(0, |intent| intent.round),
        is_offer: send.is_offer,
    }
}

fn request_message(request: &RequestId) -> v1::RequestId {
    v1::RequestId { holder: request.holder.as_str().to_owned(), epoch: request.epoch.0, number: request.number }
}

pub(crate) fn denial(message: v1::Denial) -> Denial {
    match message {
        v1::Denial::WrongEpoch => Denial::WrongEpoch,
        v1::Denial::StaleRequest => Denial::StaleRequest,
        v1::Denial::StaleRevision => Denial::StaleRevision,
        v1::Denial::UnknownAction => Denial::UnknownAction,
        v1::Denial::Busy => Denial::Busy,
        v1::Denial::Draining => Denial::Draining,
        v1::Denial::Restarting => Denial::Restarting,
        v1::Denial::Full => Denial::Full,
        v1::Denial::StillComing => Denial::StillComing,
        v1::Denial::NotTaken => Denial::NotTaken,
        v1::Denial::NoRoom => Denial::NoRoom,
        v1::Denial::NoContainer => Denial::NoContainer,
        v1::Denial::AtLimit => Denial::AtLimit,
        v1::Denial::StartFailed => Denial::StartFailed,
        v1::Denial::WorthWaiting => Denial::WorthWaiting,
        // A newer version may send an unknown reason. The denial is definite regardless of its reason.
        v1::Denial::NoCapacity | v1::Denial::Unspecified => Denial::NoCapacity,
    }
}

pub(crate) fn denial_message(denial: Denial) -> v1::Denial {
    match denial {
        Denial::WrongEpoch => v1::Denial::WrongEpoch,
        Denial::StaleRequest => v1::Denial::StaleRequest,
        Denial::StaleRevision => v1::Denial::StaleRevision,
        Denial::UnknownAction => v1::Denial::UnknownAction,
        Denial::NoCapacity => v1::Denial::NoCapacity,
        Denial::Busy => v1::Denial::Busy,
        Denial::Draining => v1::Denial::Draining,
        Denial::Restarting => v1::Denial::Restarting,
        Denial::Full => v1::Denial::Full,
        Denial::StillComing => v1::Denial::StillComing,
        Denial::NotTaken => v1::Denial::NotTaken,
        Denial::NoRoom => v1::Denial::NoRoom,
        Denial::NoContainer => v1::Denial::NoContainer,
        Denial::AtLimit => v1::Denial::AtLimit,
        Denial::StartFailed => v1::Denial::StartFailed,
        Denial::WorthWaiting => v1::Denial::WorthWaiting,
    }
}

/// An unknown reason is treated as a lost lease. A refusal is definite regardless of its reason, because an uncertain
/// outcome is reported as an RPC error.
pub(crate) fn refusal(message: v1::RunRefusal) -> RemoteEnd {
    RemoteEnd::Refused(match message {
        v1::RunRefusal::WrongEpoch => RunRefusal::WrongEpoch,
        v1::RunRefusal::StaleRequest => RunRefusal::StaleRequest,
        v1::RunRefusal::StaleRevision => RunRefusal::StaleRevision,
        v1::RunRefusal::UnknownContainer => RunRefusal::UnknownContainer,
        v1::RunRefusal::UnknownLease | v1::RunRefusal::Unspecified => RunRefusal::UnknownLease,
        v1::RunRefusal::NoSlot => RunRefusal::NoSlot,
        v1::RunRefusal::Retiring => RunRefusal::Retiring,
        v1::RunRefusal::Full => RunRefusal::Full,
        v1::RunRefusal::NotStarted => RunRefusal::NotStarted,
    })
}

pub(crate) fn refusal_message(refusal: RunRefusal) -> v1::RunReply {
    v1::RunReply { end: Some(v1::run_reply::End::Refusal(refusal_reason(refusal).into())) }
}

pub(crate) fn refusal_reason(refusal: RunRefusal) -> v1::RunRefusal {
    match refusal {
        RunRefusal::WrongEpoch => v1::RunRefusal::WrongEpoch,
        RunRefusal::StaleRequest => v1::RunRefusal::StaleRequest,
        RunRefusal::StaleRevision => v1::RunRefusal::StaleRevision,
        RunRefusal::UnknownContainer => v1::RunRefusal::UnknownContainer,
        RunRefusal::UnknownLease => v1::RunRefusal::UnknownLease,
        RunRefusal::NoSlot => v1::RunRefusal::NoSlot,
        RunRefusal::Retiring => v1::RunRefusal::Retiring,
        RunRefusal::Full => v1::RunRefusal::Full,
        RunRefusal::NotStarted => v1::RunRefusal::NotStarted,
    }
}

pub(crate) fn advice(message: &v1::NoticeReply) -> Advice {
    if message.reserve_at.is_empty() {
        Advice::Start
    } else {
        Advice::ReserveAt { peer: NodeId::new(&message.reserve_at), epoch: Epoch(message.reserve_at_epoch) }
    }
}

pub(crate) fn advice_message(advice: Advice) -> v1::NoticeReply {
    match advice {
        Advice::Start => v1::NoticeReply { reserve_at: String::new(), reserve_at_epoch: 0 },
        Advice::ReserveAt { peer, epoch } => {
            v1::NoticeReply { reserve_at: peer.to_string(), reserve_at_epoch: epoch.0 }
        }
    }
}

pub(crate) fn missing(field: &'static str) -> Status {
    Status::invalid_argument(format!("`{field}` is missing"))
}

pub(crate) fn bad(field: &'static str, wanted: &'static str) -> Status {
    Status::invalid_argument(format!("`{field}` is malformed: it should be {wanted}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A value that a newer version may send.
    const NEWER: i32 = 99;

    #[test]
    fn what_a_newer_peer_says_is_read_carefully() {
        assert_eq!(denial(v1::Denial::try_from(NEWER).unwrap_or_default()), Denial::NoCapacity);
        let refused = refusal(v1::RunRefusal::try_from(NEWER).unwrap_or_default());
        assert_eq!(refused, RemoteEnd::Refused(RunRefusal::UnknownLease));
        let proposed = v1::IntentRequest {
            container: Some(v1::ContainerId { owner: "n1".to_owned(), epoch: 1, number: 1 }),
            kind: NEWER,
            ..v1::IntentRequest::default()
        };
        let read = intent(proposed).map_err(|status| status.to_string());
        assert_eq!(read, Ok(None), "it is no mistake, and nothing that this version could object to");
    }

    #[test]
    fn a_request_whose_number_or_epoch_is_missing_is_refused() {
        let whole = v1::RequestId { holder: "n1".to_owned(), epoch: 7, number: 1 };
        assert!(request_id(Some(whole.clone())).is_ok());
        for less in [
            None,
            Some(v1::RequestId { number: 0, ..whole.clone() }),
            Some(v1::RequestId { epoch: 0, ..whole.clone() }),
            Some(v1::RequestId { holder: String::new(), ..whole }),
        ] {
            assert!(request_id(less.clone()).is_err(), "{less:?}");
        }
    }

    /// Uses messages with every optional field missing.
    #[test]
    fn what_is_missing_grants_renews_and_promises_nothing() {
        let nothing = advice(&v1::NoticeReply::default());
        assert_eq!(nothing, Advice::Start);
        let bare = v1::IntentRequest { container: None, kind: v1::IntentKind::Remove.into(), ..Default::default() };
        assert!(intent(bare).is_err() && fence(None).is_err() && container(None).is_err() && action(None).is_err());
        assert!(attempt(&v1::Activation::default()).is_err());
    }

    #[test]
    fn every_reason_comes_out_as_it_went_in() {
        use Denial as D;
        use RunRefusal as R;
        let denials = [D::WrongEpoch, D::StaleRequest, D::StaleRevision, D::UnknownAction, D::NoCapacity, D::Busy];
        for reason in denials.into_iter().chain([D::Draining, D::Full, D::StillComing, D::NotTaken, D::NoRoom]) {
            assert_eq!(denial(denial_message(reason)), reason);
        }
        let refusals = [R::WrongEpoch, R::StaleRequest, R::StaleRevision, R::UnknownContainer, R::UnknownLease];
        for reason in refusals.into_iter().chain([R::NoSlot, R::Retiring, R::Full, R::NotStarted]) {
            let Some(v1::run_reply::End::Refusal(sent)) = refusal_message(reason).end else { panic!("{reason:?}") };
            assert_eq!(refusal(v1::RunRefusal::try_from(sent).unwrap_or_default()), RemoteEnd::Refused(reason));
        }
    }
}
