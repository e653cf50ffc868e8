//! Converts the core's events to their API form.

use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_core::output::{Event, IntentEnd, IntentKind};
use embermesh_core::volume::MoveStep;
use embermesh_core::{ActionId, ContainerId, Epoch, Fence, NodeId};
use embermesh_host::clock::wall_ms;
use embermesh_types::mesh_api;

/// The incarnation whose events these are.
pub(super) struct Source {
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
}

impl Source {
    fn container_id(&self, number: u64) -> ContainerId {
        ContainerId { owner: self.node.clone(), epoch: self.epoch, number }
    }
}

pub(super) fn of(source: &Source, event: Event) -> mesh_api::EventView {
    let mut view = mesh_api::EventView {
        at_ms: wall_ms(),
        node_id: source.node.to_string(),
        kind: String::new(),
        container_id: None,
        action: None,
        peer: None,
        detail: None,
    };
    let own = |number: u64| Some(source.container_id(number).to_string());
    let mut container = |kind: &str, number: u64, action: &ActionId| {
        view.kind = kind.to_owned();
        view.container_id = own(number);
        view.action = Some(action.to_string());
    };
    match &event {
        Event::ContainerStarting { container: n, action } => container("container_starting", *n, action),
        Event::ContainerWarm { container: n, action, cold_us } => {
            container("container_warm", *n, action);
            view.detail = Some(format!("cold start took {} ms", cold_us / 1000));
        }
        Event::ContainerAdopted { container: n, action } => container("container_adopted", *n, action),
        Event::ContainerFailed { container: n, action } => container("container_failed", *n, action),
        Event::ContainerDied { container: n, action } => container("container_died", *n, action),
        Event::ContainerPaused { container: n, action } => container("container_paused", *n, action),
        Event::ContainerAsleep { container: n, action } => container("container_asleep", *n, action),
        Event::ContainerStalled { container: n, action } => container("container_stalled", *n, action),
        Event::ContainerGrew { container: n, action, allowance_mb, stalled_us } => {
            container("container_grew", *n, action);
            view.detail = Some(format!("it may hold {allowance_mb} MB, and waited {} ms for that", stalled_us / 1000));
        }
        Event::ContainerWaking { container: n, action } => container("container_waking", *n, action),
        Event::ContainerResumed { container: n, action } => container("container_resumed", *n, action),
        Event::ContainerUnready { container: n, action } => container("container_unready", *n, action),
        Event::ProgramVetoed { container: n, action, reason } => {
            container("program_vetoed", *n, action);
            view.detail = Some(reason.name().to_owned());
        }
        Event::ProgramOverruled { container: n, action, reason } => {
            container("program_overruled", *n, action);
            view.detail = Some(reason.name().to_owned());
        }
        Event::ContainerReplaced { container: n, action } => container("container_replaced", *n, action),
        Event::ContainerRetiring { container: n, action } => container("container_retiring", *n, action),
        Event::ContainerRemoved { container: n, action } => container("container_removed", *n, action),
        Event::Evicted { container: n, action, for_action } => {
            container("container_evicted", *n, action);
            view.detail = for_action.as_ref().map(|action| format!("for {action}"));
        }
        Event::Offered { container: n, action, heir } => {
            container("container_offered", *n, action);
            view.peer = Some(heir.to_string());
        }
        _ => other_event(source, &event, &mut view),
    }
    view
}

fn other_event(source: &Source, event: &Event, view: &mut mesh_api::EventView) {
    let own = |number: &u64| Some(source.container_id(*number).to_string());
    let intent = |id: &IntentId, view: &mut mesh_api::EventView, kind: &str| {
        view.kind = kind.to_owned();
        view.container_id = Some(ContainerId::to_string(&id.container));
    };
    let lease = |view: &mut mesh_api::EventView, kind: &str, holder: &NodeId, number: &u64, fence: &Fence| {
        view.kind = kind.to_owned();
        view.peer = Some(holder.to_string());
        view.container_id = own(number);
        view.detail = Some(LeaseId { owner: source.node.clone(), fence: *fence }.to_string());
    };
    let peer = |view: &mut mesh_api::EventView, kind: &str, peer: &NodeId, detail: String| {
        view.kind = kind.to_owned();
        view.peer = Some(peer.to_string());
        view.detail = Some(detail).filter(|d| !d.is_empty());
    };
    match event {
        Event::PeerUp { peer: id, .. } => peer(view, "peer_up", id, String::new()),
        Event::PeerDown { peer: id, .. } => peer(view, "peer_down", id, String::new()),
        Event::LeaseGranted { holder, container, fence, slots } => {
            lease(view, "lease_granted", holder, container, fence);
            view.detail = view.detail.take().map(|d| format!("{d} for {slots} slots"));
        }
        Event::LeaseExpired { holder, container, fence } => lease(view, "lease_expired", holder, container, fence),
        Event::LeaseReleased { holder, container, fence } => lease(view, "lease_released", holder, container, fence),
        Event::LeaseTakenBack { holder, container, fence } => lease(view, "lease_taken_back", holder, container, fence),
        Event::LeaseDenied { holder, action, denial } => {
            peer(view, "lease_denied", holder, snake_case(denial));
            view.action = Some(action.to_string());
        }
        Event::LeaseHeld { owner, container, fence, slots } => {
            let id = LeaseId { owner: owner.clone(), fence: *fence };
            peer(view, "lease_held", owner, format!("{id} for {slots} slots"));
            view.container_id = Some(container.to_string());
        }
        Event::LeaseLost { owner, fence } => {
            peer(view, "lease_lost", owner, LeaseId { owner: owner.clone(), fence: *fence }.to_string());
        }
        Event::RunRefused { holder, refusal } => peer(view, "run_refused", holder, snake_case(refusal)),
        Event::IntentOpened { intent: id, kind, urgent, operator } => {
            intent(id, view, "intent_opened");
            let why = if *operator {
                " by hand"
            } else if *urgent {
                " for memory"
            } else {
                ""
            };
            view.detail = Some(format!("{id} to {}{why}", kind_name(*kind)));
        }
        Event::VetoCounted { intent: id, peer, hold_us, reason } => {
            intent(id, view, "veto_received");
            view.peer = Some(peer.to_string());
            view.detail = Some(format!("{id} for {} ms: {}", hold_us / 1000, reason.name()));
        }
        Event::VolumeMove { action, heir, step } => {
            let (kind, why) = match step {
                MoveStep::Intended => ("volume_intent", None),
                MoveStep::Vetoed(why) => ("volume_vetoed", Some(why)),
                MoveStep::Failed(why) => ("volume_stays", Some(why)),
                MoveStep::Moved => ("volume_moved", None),
            };
            peer(view, kind, heir, why.cloned().unwrap_or_else(|| format!("to {heir}")));
            view.action = Some(action.to_string());
        }
        Event::VetoFollowed { container, peer: id, reason } => {
            peer(view, "veto_followed", id, reason.name().to_owned());
            view.container_id = own(container);
        }
        Event::VetoIgnored { peer: id, container, round } => {
            peer(view, "veto_ignored", id, format!("round {round} is not open"));
            view.container_id = Some(container.to_string());
        }
        Event::VetoSent { owner, intent: id, hold_us, reason } => {
            intent(id, view, "veto_sent");
            view.peer = Some(owner.to_string());
            view.detail = Some(format!("{id} for {} ms: {}", hold_us / 1000, reason.name()));
        }
        Event::IntentClosed { intent: id, kind, end } => {
            let (name, _) = end_words(end);
            intent(id, view, &format!("intent_{name}"));
            view.detail = Some(format!("{id} to {}: {}", kind_name(*kind), end_words(end).1));
        }
        Event::Evicting { container, needed_mb } => {
            view.kind = "evicting".to_owned();
            view.container_id = own(container);
            view.detail = Some(format!("{needed_mb} MB are needed"));
        }
        Event::ColdStart { action, at, cause } => {
            peer(view, "cold_start", at, cause.to_string());
            view.peer.take_if(|_| *at == source.node);
            view.action = Some(action.to_string());
        }
        Event::OfferTaken { container, action } => {
            peer(view, "offer_taken", &container.owner, "its successor starts here".to_owned());
            view.container_id = Some(container.to_string());
            view.action = Some(action.to_string());
        }
        Event::HomeAsked { home, action } => {
            peer(view, "home_asked", home, String::new());
            view.action = Some(action.to_string());
        }
        Event::HomeSaidReserve { action, at } => {
            peer(view, "home_said_reserve", at, String::new());
            view.action = Some(action.to_string());
        }
        Event::Draining => view.kind = "draining".to_owned(),
        Event::Drained => view.kind = "drained".to_owned(),
        Event::Undrained => view.kind = "undrained".to_owned(),
        // `of` handles container events.
        _ => view.kind = "other".to_owned(),
    }
}

/// The variant's name in snake case.
fn snake_case(variant: &impl std::fmt::Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.extend(letter.to_lowercase());
    }
    name
}

pub(crate) fn kind_name(kind: IntentKind) -> &'static str {
    match kind {
        IntentKind::Pause => "pause",
        IntentKind::Remove => "remove",
    }
}

/// The outcome of a round, as a keyword and an explanation.
pub(crate) fn end_words(end: &IntentEnd) -> (&'static str, String) {
    match end {
        IntentEnd::Committed => ("committed", "nobody objected".to_owned()),
        IntentEnd::Vetoed { by } => {
            let each: Vec<String> = by.iter().map(|(n, h)| format!("{n} vetoed for {} ms", h / 1000)).collect();
            ("vetoed", each.join(", "))
        }
        IntentEnd::Used => ("cancelled", "a lease or a run came first".to_owned()),
        IntentEnd::Late => ("cancelled", "this node was stalled past the window; a new round follows".to_owned()),
        IntentEnd::Replaced => ("cancelled", "its successor is warm; it stays until its memory is needed".to_owned()),
        IntentEnd::Overtaken => ("cancelled", "the container left the state that the intent was for".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use embermesh_core::output::Denial;

    #[test]
    fn reasons_are_named_as_json_would_have_them() {
        assert_eq!(super::snake_case(&Denial::NoCapacity), "no_capacity");
        assert_eq!(super::snake_case(&Denial::Busy), "busy");
    }
}
