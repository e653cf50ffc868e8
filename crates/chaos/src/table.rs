//! The part of the active faults that a node applies itself.

use embermesh_node::config::ByteSize;
use embermesh_types::fault_api::{Direction, FaultsRequest, FaultsView, LinkFaultView, Message, MessageFault, Mishap};

use crate::evidence::BrokenServer;
use crate::fault::{Fault, How};
use crate::scenario::Span;

/// How long a sender needs to notice that a message or its reply is lost, unless the fault says.
const NOTICED_AFTER: Span = Span::ms(500);

/// The whole fault table of node `me`, which replaces any earlier one. `nodes` has each id with its mesh address.
pub fn of(me: &str, nodes: &[(String, String)], active: &[Fault]) -> FaultsRequest {
    let peers = || nodes.iter().filter(|(id, _)| id != me);
    let own = || active.iter().filter(|fault| fault.nodes.iter().any(|id| id == me));
    let link = |(peer, address): &(String, String)| {
        let (mut send, mut receive) = <(Direction, Direction)>::default();
        for fault in active.iter().filter(|fault| fault.on.is_none()) {
            if fault.affects_link(me, peer) {
                worsen(&mut send, fault);
            }
            // Only the sender delays or duplicates.
            receive.cut |= fault.cuts_links() && fault.affects_link(peer, me);
        }
        LinkFaultView { peer: address.clone(), send, receive }
    };
    let servers = Vec::from_iter(own().filter_map(Fault::on_server));
    FaultsRequest {
        links: peers().map(link).collect(),
        engine_stalled: Some(own().any(Fault::stalls_engine)),
        runtime_broken: own().any(|fault| fault.how == Some(How::Runtime)).then_some(true),
        clock_drift_ppm: Some(own().find_map(|fault| fault.ppm).unwrap_or(0)),
        clock_shift_s: Some(own().find_map(|fault| fault.shift_s).unwrap_or(0)),
        messages: Some(own().flat_map(|fault| peers().flat_map(|(peer, _)| on_messages(fault, peer))).collect()),
        traps: Some(own().filter_map(Fault::trap).collect()),
        servers: (!servers.is_empty()).then_some(servers),
    }
}

/// Whether a `message` or `server` fault has hit anything at the node that shows this table.
pub fn has_hit(fault: &Fault, table: &FaultsView) -> bool {
    let mut hit = table.messages.iter().filter(|entry| !table.idle_messages.contains(entry));
    hit.any(|entry| on_messages(fault, &entry.peer).contains(entry)) || broken_container(fault, table).is_some()
}

/// The container that a `server` fault has broken at that node.
pub fn broken_container(fault: &Fault, table: &FaultsView) -> Option<BrokenServer> {
    let asked = fault.on_server()?;
    let container =
        table.servers.iter().find(|it| it.action == asked.action && it.how == asked.how)?.container.clone()?;
    Some(BrokenServer { action: asked.action, how: asked.how, container })
}

fn worsen(direction: &mut Direction, fault: &Fault) {
    direction.cut |= fault.cuts_links();
    direction.closed |= matches!(fault.how, Some(How::Port | How::Link));
    direction.delay_ms = direction.delay_ms.max(fault.delay.map_or(0, Span::as_ms));
    direction.jitter_ms = direction.jitter_ms.max(fault.jitter.map_or(0, Span::as_ms));
    direction.loss = direction.loss.max(fault.loss.unwrap_or(0.0));
    direction.duplicate = direction.duplicate.max(fault.duplicate.unwrap_or(0.0));
}

/// What a `message` fault does to the messages for one peer.
fn on_messages(fault: &Fault, peer: &String) -> Vec<MessageFault> {
    let Some(how) = fault.mishap().filter(|_| fault.to.is_empty() || fault.to.contains(peer)) else {
        return Vec::new();
    };
    let delay = fault.delay.or(matches!(how, Mishap::Drop | Mishap::DropReply).then_some(NOTICED_AFTER));
    let kinds = Message::ALL.into_iter().filter(|kind| fault.messages.is_empty() || fault.messages.contains(kind));
    let on = |message| MessageFault {
        peer: peer.clone(),
        message,
        how,
        share: fault.share.unwrap_or(1.0),
        delay_ms: delay.map_or(0, Span::as_ms),
        jitter_ms: fault.jitter.map_or(0, Span::as_ms),
        bytes_per_second: fault.bandwidth.map_or(0, ByteSize::bytes),
    };
    kinds.map(on).collect()
}
