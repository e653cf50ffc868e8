//! The life of each container, as the histories tell it.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::container::Lifecycle;
use embermesh_core::history::{Fact, Record};
use embermesh_core::ids::IntentId;
use embermesh_core::output::{IntentEnd, IntentKind};
use embermesh_core::{ActionId, ContainerId, Fence, NodeId};

use crate::evidence::Evidence;

#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) id: ContainerId,
    pub(crate) action: ActionId,
    pub(crate) states: Vec<Stretch<Lifecycle>>,
    pub(crate) charges: Vec<Stretch<u64>>,
    /// From a vetoed round to the next use or commit, with the charge.
    pub(crate) holds: Vec<Stretch<u64>>,
    pub(crate) leases: BTreeMap<Fence, Stretch<Lease>>,
    pub(crate) rounds: Vec<Stretch<Round>>,
    pub(crate) runs: Vec<(f64, Way)>,
    /// How the next run counts, if the container was started or resumed for it.
    fresh: Option<Way>,
}

/// In milliseconds of the run.
#[derive(Debug)]
pub(crate) struct Stretch<T> {
    pub(crate) from: f64,
    pub(crate) to: f64,
    pub(crate) of: T,
}

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) holder: NodeId,
    pub(crate) is_recalled: bool,
    pub(crate) has_expired: bool,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) id: IntentId,
    pub(crate) kind: IntentKind,
    pub(crate) end: Option<IntentEnd>,
    /// A peer has sent a veto that would have counted in time.
    pub(crate) is_opposed: bool,
}

/// How a run came by its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Local,
    Leased,
    Resumed,
    Cold,
}

/// The containers of the scenario's actions, in the order of their starts.
pub(crate) fn of(evidence: &Evidence, records: &[(u64, Record)]) -> Vec<Lane> {
    let actions: BTreeSet<_> =
        evidence.scenario.actions().iter().map(|a| ActionId::new(a.namespace(), &a.name)).collect();
    let (mut lanes, mut last_ms) = (BTreeMap::<ContainerId, Lane>::new(), BTreeMap::new());
    let (mut opposed, mut recalled) = (BTreeSet::new(), BTreeSet::new());
    for (us, Record { node, epoch, what, .. }) in records {
        let (ms, id) =
            (evidence.ms_at(*us), |number: &u64| ContainerId { owner: node.clone(), epoch: *epoch, number: *number });
        last_ms.entry(node).or_insert_with(BTreeMap::new).insert(*epoch, ms);
        match what {
            Fact::Made { container, action, memory_mb, charge_mb, .. } if actions.contains(action) => {
                lanes.insert(
                    id(container),
                    Lane::new(id(container), action.clone(), charge_mb.unwrap_or(*memory_mb), ms),
                );
            }
            Fact::VetoSent { intent } => _ = opposed.insert(intent),
            Fact::Recalled { fence, .. } => _ = recalled.insert((node, fence)),
            _ => container_of(what)
                .and_then(|number| lanes.get_mut(&id(number)))
                .into_iter()
                .for_each(|lane| lane.apply(what, ms)),
        }
    }
    let mut lanes: Vec<_> = lanes.into_values().collect();
    for lane in &mut lanes {
        // A container of an earlier epoch is known only up to that epoch's last record.
        let epochs = &last_ms[&lane.id.owner];
        let is_current = epochs.keys().next_back() == Some(&lane.id.epoch);
        lane.end(epochs[&lane.id.epoch].max(if is_current { evidence.run.calls_ended_ms as f64 } else { 0.0 }));
        lane.rounds.iter_mut().for_each(|round| round.of.is_opposed &= opposed.contains(&round.of.id));
        lane.leases
            .iter_mut()
            .for_each(|(fence, lease)| lease.of.is_recalled = recalled.contains(&(&lane.id.owner, fence)));
    }
    lanes.sort_by(|a, b| a.states[0].from.total_cmp(&b.states[0].from));
    lanes
}

/// The rounds that committed against a veto which came late or never.
pub(crate) fn lost_warmth(lanes: &[Lane]) -> Vec<IntentId> {
    let rounds = lanes.iter().flat_map(|lane| &lane.rounds).map(|round| &round.of);
    rounds
        .filter(|round| round.is_opposed && round.end == Some(IntentEnd::Committed))
        .map(|round| round.id.clone())
        .collect()
}

fn container_of(fact: &Fact) -> Option<&u64> {
    match fact {
        Fact::Moved { container, .. }
        | Fact::Charged { container, .. }
        | Fact::Gone { container }
        | Fact::Granted { container, .. }
        | Fact::RunBegan { container, .. }
        | Fact::Released { container, .. }
        | Fact::TakenBack { container, .. }
        | Fact::Expired { container, .. } => Some(container),
        Fact::Opened { intent, .. } | Fact::Closed { intent, .. } => Some(&intent.container.number),
        _ => None,
    }
}

impl Lane {
    fn new(id: ContainerId, action: ActionId, charge_mb: u64, ms: f64) -> Self {
        let (states, charges) = (vec![open(ms, Lifecycle::Starting)], vec![open(ms, charge_mb)]);
        let (holds, leases, rounds, runs, fresh) = Default::default();
        Self { id, action, states, charges, holds, leases, rounds, runs, fresh }
    }

    fn apply(&mut self, fact: &Fact, ms: f64) {
        match fact {
            Fact::Moved { to, .. } => {
                follow(&mut self.states, ms, *to);
                close(self.holds.last_mut(), ms);
                self.fresh = match to {
                    Lifecycle::Initializing => Some(Way::Cold),
                    Lifecycle::Resuming => Some(Way::Resumed),
                    _ => self.fresh,
                };
            }
            Fact::Charged { charge_mb, .. } => follow(&mut self.charges, ms, *charge_mb),
            Fact::Gone { .. } => self.end(ms),
            Fact::Granted { request, fence, .. } => {
                self.leases.insert(
                    *fence,
                    open(ms, Lease { holder: request.holder.clone(), is_recalled: false, has_expired: false }),
                );
            }
            Fact::Released { fence, slots: 0, .. }
            | Fact::TakenBack { fence, slots: 0, .. }
            | Fact::Expired { fence, .. } => {
                if let Some(lease) = self.leases.get_mut(fence) {
                    (lease.to, lease.of.has_expired) = (ms, matches!(fact, Fact::Expired { .. }));
                }
            }
            Fact::RunBegan { lease, .. } => {
                self.runs
                    .push((ms, self.fresh.take().unwrap_or(if lease.is_some() { Way::Leased } else { Way::Local })));
                close(self.holds.last_mut(), ms);
            }
            Fact::Opened { intent, kind, last_word, .. } => follow(
                &mut self.rounds,
                ms,
                Round { id: intent.clone(), kind: *kind, end: None, is_opposed: !last_word },
            ),
            Fact::Closed { end, .. } => {
                if let Some(round) = self.rounds.last_mut() {
                    (round.to, round.of.end) = (ms, Some(end.clone()));
                }
                if let (IntentEnd::Vetoed { .. }, Some(charge)) = (end, self.charges.last()) {
                    follow(&mut self.holds, ms, charge.of);
                }
            }
            _ => {}
        }
    }

    fn end(&mut self, ms: f64) {
        close(&mut self.states, ms);
        close(self.charges.iter_mut().chain(&mut self.holds), ms);
        close(self.leases.values_mut(), ms);
        close(&mut self.rounds, ms);
    }
}

fn open<T>(from: f64, of: T) -> Stretch<T> {
    Stretch { from, to: f64::INFINITY, of }
}

fn close<'a, T: 'a>(stretches: impl IntoIterator<Item = &'a mut Stretch<T>>, ms: f64) {
    stretches.into_iter().for_each(|stretch| stretch.to = stretch.to.min(ms));
}

fn follow<T>(stretches: &mut Vec<Stretch<T>>, ms: f64, next: T) {
    close(stretches.last_mut(), ms);
    stretches.push(open(ms, next));
}
