//! One demand for each action. Every node at which calls wait for busy slots tells the action's home, which adds the reports
//! up and answers each with the containers that its node should add. A lost message costs one `decide_interval`.

use super::ahead::copy_us;
use crate::capacity::SHORTEST_US;
use crate::ids::{ActionHash, ActionId};
use crate::message::Demand;
use crate::node::placement::ahead::better_host;
use crate::node::views::{Candidates, Queues};
use crate::node::{Action, Node};
use crate::output::Output;
use crate::price::Sample;
use crate::time::Micros;

/// The most containers that one answer adds.
const MOST_ADDED: u32 = 64;

impl Node {
    pub(in crate::node) fn report_demand(&mut self, name: &ActionId) {
        let Some(demand) =
            self.actions.get(name).and_then(|action| own_demand(action, self.queues(), self.candidates()))
        else {
            return;
        };
        self.arm_decide(name);
        let home = self.hosts().home_of(demand.hash);
        if home == self.id {
            let more = self.sum_demand(&demand);
            self.add_containers(demand.hash, more);
        } else {
            self.emit(Output::SendDemand { to: home, demand });
        }
    }

    pub(in crate::node) fn on_demand(&mut self, demand: Demand) {
        let more = self.sum_demand(&demand);
        self.emit(Output::AnswerDemand { to: demand.from, hash: demand.hash, more });
    }

    pub(in crate::node) fn add_containers(&mut self, hash: ActionHash, more: u32) {
        for _ in 0..more.min(MOST_ADDED) {
            let Some(action) = self.actions.with_hash(hash) else { return };
            let name = action.spec.action.clone();
            if let host @ Some(_) = better_host(action, Micros::MAX, self.starts()) {
                self.start_at(host, &name);
            } else if self.candidates().starts_here(action) {
                self.want_containers(&name, self.starts().own_containers(action) + 1);
            }
        }
    }

    fn sum_demand(&mut self, demand: &Demand) -> u32 {
        let own = self.actions.with_hash(demand.hash).map(|action| action.advert(self.costs()));
        let own = Some(&self.id).zip(own);
        let adverts =
            self.peers.owners(demand.hash).filter(|(peer, _)| self.peers.is_serving(peer)).chain(own).collect();
        self.env.demand_sums.add(demand, adverts, self.now, &self.env.cfg)
    }

    /// Looks at the backlog of a slow action whose first run has yet to end.
    pub(in crate::node) fn await_first_run(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name).filter(|action| self.costs().is_slow(action)) else { return };
        let supply = self.queues().supply(action);
        let containers = action.staying(&self.pool).count() as u32;
        let is_short = supply.service_us == 0 && containers < self.queues().first_containers(action);
        // Peers in the line can't tell how long the first run is taking.
        if self.env.estimates.service(name).is_none() && supply.service_us > self.costs().run_us(action) {
            self.env.prices.add_sample(action.price_key, Sample::Run(supply.service_us), &mut self.env.effects);
        }
        if is_short {
            self.want_containers(name, containers + 1);
        }
    }
}

/// `None` unless calls wait for containers that have shown their run time.
fn own_demand(action: &Action, queues: Queues<'_>, candidates: Candidates<'_>) -> Option<Demand> {
    let Queues { costs, copies, starts, .. } = queues;
    let ages_us = queues.ages_us(action);
    let serving = action.current(queues.pool).filter(|(_, container)| container.takes_work()).count() as u32;
    let is_served = serving > 0 || copies.owners(action).any(|(_, advert)| advert.warm > 0);
    // Shorter waits are those for a lease or a resume.
    let is_late = ages_us.iter().any(|us| *us >= SHORTEST_US);
    if !is_late || !is_served || costs.run_us(action) == 0 || copies.has_all_instances(action) {
        return None;
    }
    let (start_us, copy_us) = match better_host(action, Micros::MAX, starts) {
        Some(host) => (host.start_us, copy_us(host.start_us, host.rank.fit)),
        None if candidates.starts_here(action) => (starts.start_cost(action), starts.own_copy_us(action)),
        None => (Micros::MAX, Micros::MAX),
    };
    let containers = starts.own_containers(action);
    Some(Demand {
        from: candidates.hosts.id.clone(),
        hash: action.hash,
        waiting: ages_us.len() as u32,
        ages_us: ages_us.iter().copied().step_by(ages_us.len().div_ceil(Demand::MOST_AGES)).collect(),
        containers,
        coming: containers.saturating_sub(serving),
        slots: costs.slots(action),
        run_us: costs.run_us(action),
        start_us: start_us.max(queues.catch_up_us(action)),
        copy_us,
        cap: copies.lowest_cap(action),
    })
}
