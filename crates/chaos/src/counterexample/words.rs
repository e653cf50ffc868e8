//! A history's records as sentences about their node.

use embermesh_core::history::{Fact, Record};
use embermesh_core::ids::IntentId;
use embermesh_core::output::IntentEnd;
use embermesh_core::{ActivationId, NodeId};

use crate::fault::word;

/// The peer whose message has caused the record.
pub(super) fn sender(fact: &Fact) -> Option<&NodeId> {
    match fact {
        Fact::Granted { request, .. } | Fact::GrantRepeated { request, .. } => Some(&request.holder),
        Fact::RunBegan { lease: Some(shown), .. } => Some(&shown.request.holder),
        Fact::Released { holder, .. } | Fact::RunRefused { holder, .. } | Fact::Denied { holder, .. } => Some(holder),
        Fact::Believes { container, slots: 1.., .. } => Some(&container.owner),
        Fact::IntentHeard { intent } => Some(&intent.container.owner),
        Fact::Veto { from, .. } => Some(from),
        _ => None,
    }
}

/// The peer that gets the answer which the record's sentence tells of.
pub(super) fn receiver(fact: &Fact) -> Option<&NodeId> {
    match fact {
        Fact::Granted { .. } | Fact::GrantRepeated { .. } | Fact::Denied { .. } | Fact::RunRefused { .. } => {
            sender(fact)
        }
        _ => None,
    }
}

/// A sentence with an arrow names the peer at the arrow's other end.
pub(super) fn of(record: &Record) -> String {
    let call = |id: &ActivationId| format!("activation …{:06x}", id.0 >> 16 & 0xff_ffff);
    let round = |intent: &IntentId| format!("round {} of container {}", intent.round, intent.container.number);
    let count = |slots: &u32| format!("{slots} slot{}", if *slots == 1 { "" } else { "s" });
    match &record.what {
        Fact::Began(_) => "starts".to_owned(),
        Fact::Invoked { activation, .. } => format!("takes {}", call(activation)),
        Fact::Promised { activation } => format!("accepts {} with a 202", call(activation)),
        Fact::Recorded { activation } => format!("stores the record of {}", call(activation)),
        Fact::TakenOver { activation } => format!("learns that a backup has {}", call(activation)),
        Fact::BodySent { attempt, .. } => format!("sends {} to an owner", call(&attempt.activation)),
        Fact::Ended { activation, end } => format!("ends {} as {}", call(activation), word(end)),
        Fact::Granted { request, container, fence, slots, .. } => {
            format!("grants {} lease L{} on {} of container {container}", request.holder, fence.counter, count(slots))
        }
        Fact::GrantRepeated { request, fence, .. } => {
            format!("grants {} lease L{} again", request.holder, fence.counter)
        }
        Fact::Denied { holder, denial, .. } => format!("denies {holder} a lease: {}", word(denial)),
        Fact::Believes { fence, slots: 0, .. } => format!("stops relying on lease L{}", fence.counter),
        Fact::Believes { container, fence, until, .. } => format!(
            "relies on lease L{} from {} for {} ms more, by its own clock",
            fence.counter,
            container.owner,
            until.since(record.at) / 1000
        ),
        Fact::RunBegan { container, attempt, lease, .. } => {
            let call = call(&attempt.activation);
            let Some(lease) = lease else { return format!("runs {call} in container {container}") };
            let on = if lease.renewed { "which renews" } else { "on" };
            format!(
                "gets {call} from {} and runs it in container {container}, {on} lease L{}",
                lease.request.holder, lease.fence.counter
            )
        }
        Fact::RunJoined { attempt, .. } => {
            format!("joins a second request to the run of {}", call(&attempt.activation))
        }
        Fact::RunRefused { holder, fence, refusal, .. } => {
            format!("refuses {holder} a run on lease L{}: {}", fence.counter, word(refusal))
        }
        Fact::Entered { container, run } => format!("hands run {} to container {container}", run.0),
        Fact::Streams { activation } => format!("takes {} for a stream", call(activation)),
        Fact::RunStreams { container, run } => format!("takes run {} in container {container} for a stream", run.0),
        Fact::HasLocalData { container } => format!("finds a database outside a volume in container {container}"),
        Fact::Works { container, busy_until: Some(_) } => format!("keeps container {container} for its busy program"),
        Fact::Works { container, .. } => format!("notes that the program of container {container} has worked"),
        Fact::VolumeHeld => "has stopped a service, to move its volume".to_owned(),
        Fact::VolumeGiven { heir } => format!("gives a volume to {heir}"),
        Fact::VolumeTaken { giver } => format!("takes a volume from {giver}"),
        Fact::VolumeSealed { holder } => format!("has told {holder} that its copy of a volume is complete"),
        Fact::RunCut { container, run } => format!("cuts run {} in container {container}", run.0),
        Fact::RunEnded { container, run, end } => {
            format!("ends run {} in container {container} as {}", run.0, word(end))
        }
        Fact::Released { holder, fence, slots: 0, .. } => format!("gets lease L{} back from {holder}", fence.counter),
        Fact::Released { holder, fence, slots, .. } => {
            format!("gets lease L{} back from {holder}, but for {}", fence.counter, count(slots))
        }
        Fact::TakenBack { fence, .. } => format!("takes a slot of lease L{} back", fence.counter),
        Fact::Expired { fence, .. } => format!("lets lease L{} expire", fence.counter),
        Fact::Made { container, action, .. } => format!("starts container {container} of {action}"),
        Fact::Moved { container, to } => format!("has container {container} {to}"),
        Fact::Gone { container } => format!("has removed container {container}"),
        Fact::Opened { intent, kind, window_us, .. } => {
            format!("opens {}, to {} it in {} ms", round(intent), word(kind), window_us / 1000)
        }
        Fact::IntentHeard { intent } => format!("hears from {} of {}", intent.container.owner, round(intent)),
        Fact::VetoSent { intent } => format!("vetoes {}", round(intent)),
        Fact::Veto { from, round, counted, .. } => {
            format!("{} {from}'s veto of round {round}", if *counted { "counts" } else { "does not count" })
        }
        Fact::Closed { intent, end: IntentEnd::Vetoed { .. }, .. } => format!("closes {} as vetoed", round(intent)),
        Fact::Closed { intent, end, .. } => format!("closes {} as {}", round(intent), word(end)),
        Fact::Injected { peer: None, effect } => effect.clone(),
        Fact::Injected { effect, .. } => format!("is hit: {effect}"),
        other => format!("records {other:?}"),
    }
}
