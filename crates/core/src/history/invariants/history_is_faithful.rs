//! the history is faithful

use super::{Checked, FromRecords, Invariant};
use crate::container::Container;
use crate::history::table::Container as Told;
use crate::history::{Glance, Ledger};
use crate::ids::ContainerId;

pub(super) const INVARIANT: Invariant = Invariant {
    look,
    told: FromRecords::Nothing("the check needs the nodes' own tables"),
    ..Invariant::named(
        "the history is faithful",
        "the containers, leases, runs and rounds derived from the history match each node's own table",
    )
};

/// Compares the ledger with the nodes. Otherwise a valid history could hide invalid node state.
fn look(ledger: &Ledger, glance: &Glance<'_>) -> Checked {
    for (node, _) in &glance.nodes {
        let Some(life) = ledger.lives.get(node.id()).filter(|life| life.epoch == node.epoch()) else { continue };
        let mut told = life.containers.iter();
        for view in node.containers() {
            let Some((_, by_records)) = told.next().filter(|(number, _)| **number == view.id.number) else {
                return Err(format!("{} is missing from the history", view.id));
            };
            differs(&view.id, view.container, by_records)?;
            let mut runs = view.container.runs().iter().filter(|(_, run)| !run.overdue);
            if let Some((run, _)) = runs.find(|(id, run)| run.is_stream != life.streams.contains_key(id)) {
                return Err(format!("{} and the history differ on whether {run:?} is a stream", view.id));
            }
        }
        if let Some((number, _)) = told.next() {
            return Err(format!("{:?} does not have container {number}, which the history has", node.id()));
        }
        node.check()?;
    }
    Ok(())
}

fn differs(id: &ContainerId, own: &Container, told: &Told) -> Checked {
    if own.state() != told.state {
        return Err(format!("{id} is {}, but the history says {}", own.state(), told.state));
    }
    if own.charge_mb != told.charge_mb {
        return Err(format!("{id} is charged {} MB, but the history says {} MB", own.charge_mb, told.charge_mb));
    }
    let has = own.leases().iter().map(|(fence, l)| (*fence, l.slots, l.running, l.expires_at));
    let is_told = told.leases.iter().map(|(fence, l)| (*fence, l.slots, l.running, l.expires_at));
    if !has.clone().eq(is_told.clone()) {
        let (has, is_told): (Vec<_>, Vec<_>) = (has.collect(), is_told.collect());
        return Err(format!("{id} has {has:?}, but the history says {is_told:?}"));
    }
    let runs = own.runs().iter().map(|(run, r)| (*run, r.lease, r.overdue));
    if !runs.clone().eq(told.runs.iter().map(|(run, r)| (*run, r.lease, r.overdue))) {
        return Err(format!("{id} has runs {:?}, but the history says {:?}", own.runs(), told.runs));
    }
    let round = own.intent.as_ref().map(|i| (i.round, i.closes_at, i.last_word));
    if round != told.round.as_ref().map(|r| (r.number, r.closes_at, r.last_word)) {
        return Err(format!("{id} has {:?}, but the history says {:?}", own.intent, told.round));
    }
    Ok(())
}
