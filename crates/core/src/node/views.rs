//! Views answer the questions that the rules share. Each borrows the parts that it needs, changes nothing, and never
//! sees the `Node`.
//!
//! | view | answers |
//! | --- | --- |
//! | [`Costs`] | how long a start, a resume, a wake or a run takes |
//! | [`Hosts`] | which nodes may run an action, and which suit it best |
//! | [`Copies`] | which containers an action has in the mesh, and whether there may be more |
//! | [`Memory`] | what can be freed here, when, and at whose cost |
//! | [`Starts`] | whether a container may start here, and what that needs and costs |
//! | [`Queues`] | how many calls wait, and how many slots they can count on |
//! | [`Candidates`] | which peer to ask for a slot or a start |
//! | [`Placement`] | where the driver puts a trial, a switch or a volume |
//! | [`Spread`] | how many services each node has, and which should move |
//! | [`Inventory`] | which containers, leases and intents this node has, for the driver |
//! | [`Activations`] | which own calls have not ended, for the driver |

mod activations;
mod candidates;
mod copies;
mod costs;
mod hosts;
mod inventory;
mod memory;
mod placement;
mod queues;
mod spread;
mod starts;

use super::{Env, Node};

pub use activations::{Activations, UnfinishedView};
pub(super) use candidates::Candidates;
pub use copies::Copies;
pub(super) use costs::{Costs, overdue_after};
pub use hosts::Hosts;
pub(super) use hosts::{HostRank, LONGEST_FETCH_US, MissingBytes};
pub use inventory::{IntentView, Inventory, LeaseView};
pub use memory::Memory;
pub(super) use memory::{Ahead, Holdings, Need, Pauses, Survey, Usage, Victim};
pub use placement::Placement;
pub(super) use placement::without_volume;
pub(super) use queues::{Queues, Supply};
pub(super) use spread::Move;
pub use spread::Spread;
pub(super) use starts::Starts;

impl Node {
    pub(super) fn costs(&self) -> Costs<'_> {
        let Self { now, actions, pool, env: Env { cfg, prices, estimates, .. }, .. } = self;
        Costs { now: *now, cfg, actions, pool, prices, estimates }
    }

    pub fn hosts(&self) -> Hosts<'_> {
        let Self { id, peers, quotas, env: Env { profile, missing_bytes, .. }, .. } = self;
        let is_draining = self.drain.is_active();
        let pressure = self.env.processors.pressure;
        let paging = self.swap.paging(self.pool.charged_mb(), self.cfg());
        let verdicts = self.fitness.verdicts();
        Hosts { id, profile, is_draining, pressure, paging, peers, quotas, verdicts, missing_bytes }
    }

    pub fn memory(&self) -> Memory<'_> {
        let Self { id, actions, pool, cells, claims, swap, quotas, peers, env: Env { cfg, processors, .. }, .. } = self;
        let costs = self.costs();
        let keep = &*self.env.keep;
        Memory { id, now: self.now, cfg, costs, processors, actions, pool, cells, claims, swap, quotas, peers, keep }
    }

    pub fn copies(&self) -> Copies<'_> {
        let Self { actions, pool, peers, quotas, env: Env { cfg, processors, absences, .. }, .. } = self;
        let costs = self.costs();
        let hosts = self.hosts();
        Copies { now: self.now, cfg, actions, pool, peers, quotas, costs, hosts, processors, absences }
    }

    pub(super) fn starts(&self) -> Starts<'_> {
        let Self { pool, actions, claims, quotas, drain, backlog, env: Env { cfg, .. }, .. } = self;
        let costs = self.costs();
        let hosts = self.hosts();
        let memory = self.memory();
        let copies = self.copies();
        Starts { now: self.now, cfg, pool, actions, claims, quotas, costs, hosts, memory, copies, drain, backlog }
    }

    pub(super) fn queues(&self) -> Queues<'_> {
        let Self { pool, backlog, held, requests, lines, .. } = self;
        let costs = self.costs();
        let copies = self.copies();
        let starts = self.starts();
        Queues { now: self.now, pool, costs, backlog, held, requests, lines, copies, starts }
    }

    pub(super) fn candidates(&self) -> Candidates<'_> {
        let Self { peers, backlog, requests, .. } = self;
        let costs = self.costs();
        let hosts = self.hosts();
        let copies = self.copies();
        let starts = self.starts();
        Candidates { now: self.now, costs, hosts, peers, backlog, requests, copies, starts }
    }

    pub fn placement(&self) -> Placement<'_> {
        let Self { peers, .. } = self;
        Placement { peers, costs: self.costs(), hosts: self.hosts(), memory: self.memory(), spread: self.spread() }
    }

    pub fn spread(&self) -> Spread<'_> {
        Spread { apps: &self.env.apps, hosts: self.hosts(), memory: self.memory() }
    }

    pub fn inventory(&self) -> Inventory<'_> {
        let Self { pool, actions, held, heard, drain, successions, .. } = self;
        Inventory {
            epoch: self.epoch,
            now: self.now,
            pool,
            actions,
            held,
            heard,
            drain,
            successions,
            revivals: &self.env.revivals,
            memory: self.memory(),
        }
    }

    pub fn activations(&self) -> Activations<'_> {
        let Self { id, actions, backlog, requests, lines, .. } = self;
        Activations { id, actions, backlog, requests, lines }
    }
}
