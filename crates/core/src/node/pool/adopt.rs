//! Containers that survived from an earlier epoch of this node. Each is either adopted under a new id or removed. An
//! adopted container takes no work until the engine confirms that no earlier run remains in it.
//!
//! The permits of an earlier epoch may have gone to another node. So a container that a limit counts is adopted only if it is
//! frozen, and stays so until it has a new permit.

use std::sync::Arc;

use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::{ActionId, ActionSpec};
use crate::input::Wake;
use crate::mutations::{Mutation, on};
use crate::node::views::Copies;
use crate::node::{Action, Node, Timer};
use crate::output::{EndCause, Event, Output};
use crate::parts::claims::Claim;
use crate::parts::swap::StartPages;
use crate::quota::{Limit, Need};

impl Node {
    pub(in crate::node) fn handle_found(
        &mut self,
        found: u64,
        number: u64,
        spec: Arc<ActionSpec>,
        paused_mb: Option<u64>,
        swap_mb: u64,
    ) {
        let charge_mb = paused_mb.map_or(spec.memory_mb, |paused_mb| paused_mb.min(spec.memory_mb));
        let fits = charge_mb <= self.memory().vacant_mb(None) && spec.memory_mb <= self.cfg().memory_mb;
        let newest = self.actions.get(&spec.action).is_none_or(|a| !a.deleted && a.spec.revision <= spec.revision);
        let needs_peers = self.quotas.is_limited(&spec) || self.hosts().lacks_majority(&spec);
        let belongs = self.hosts().fits(&spec) && (paused_mb.is_some() || !needs_peers);
        if !fits || !newest || !belongs || self.drain.is_active() {
            return self.emit(Output::DiscardFound { found });
        }
        let name = spec.action.clone();
        self.learn_spec(spec.clone());
        let number = self.pool.next_number_from(number);
        let mut container =
            Container::found(name.clone(), spec.revision.clone(), spec.concurrency, spec.memory_mb, self.now);
        container.charge_mb = charge_mb;
        container.is_frozen = paused_mb.is_some();
        container.swap_mb = swap_mb.min(charge_mb);
        // The engine knows whether there is any.
        container.pages.0.of_start = StartPages::InZswap;
        self.add_container(number, container);
        self.record(|_| Fact::Moved { container: number, to: Lifecycle::Adopting });
        self.emit(Output::AdoptContainer { found, container: number });
        self.touch(&name);
    }

    pub(in crate::node) fn handle_adopted(&mut self, number: u64, paused: bool, was_running: bool) {
        let Some(container) = self.pool.get(number).filter(|c| c.state() == Lifecycle::Adopting) else { return };
        if !paused && container.charge_mb < container.memory_mb {
            // It was found paused, and may grow beyond its charge now.
            return self.fail_container(number);
        }
        let needs_peers =
            self.actions.get(&container.action).is_some_and(|it| adoption_needs_peers(&it.spec, self.copies()));
        let Some(container) = self.pool.get_mut(number) else { return };
        // It was paused only because it had no agent, and bytes may have come since.
        if paused && (was_running || container.never_pauses) && container.is_service() {
            container.work.0.wake = Some(Wake::Bytes);
        }
        if paused && needs_peers {
            container.start.awaits_permit = true;
            self.seek_adoption_permit(number);
        } else {
            self.end_adoption(number, paused);
        }
    }

    /// Waits for a majority if the action needs one, and asks until the permit comes or the home says that others have them all.
    pub(in crate::node) fn seek_adoption_permit(&mut self, number: u64) {
        let Some(container) = self.pool.get(number).filter(|c| c.lacks_permit()) else { return };
        let name = container.action.clone();
        let Some(action) = self.actions.get(&name) else { return };
        if self.drain.is_adoptable(container) {
            return;
        }
        if !adoption_needs_peers(&action.spec, self.copies()) {
            return self.end_adoption(number, true);
        }
        if let Some(most) = action.spec.constraints.instances.filter(|_| on(Mutation::AdoptedOnOldPermit)) {
            return self.permit_adoption(&name, vec![(Limit::Instances, most)]);
        }
        let is_late = self.now.since(container.since) >= self.cfg().wait_out_us() + self.cfg().permit_ttl_us;
        let is_taken = self.quotas.obstacle(&name).is_some();
        if self.drain.is_active() || self.is_outdated(number) || is_late || is_taken {
            if is_late || is_taken {
                self.note_end_cause(number, EndCause::Revoked);
            }
            self.charge_for_exit(number, Lifecycle::Removing);
            return self.fail_container(number);
        }
        if self.quotas.wanted_since(&name).is_none() {
            self.quotas.want(&name, need_of_adoption(action, self.copies()));
        }
        self.timers.arm(self.now + self.cfg().decide_interval_us, Timer::Adoption(number));
    }

    pub(in crate::node) fn permit_adoption(&mut self, name: &ActionId, limits: Vec<(Limit, u64)>) {
        let Some(action) = self.actions.get(name) else { return };
        let Some((number, _)) = self.pool.of(&action.containers).find(|(_, c)| c.lacks_permit()) else { return };
        let limits = limits.into_iter().filter(|(limit, _)| *limit != Limit::Memory).collect();
        let claim = Claim { limits, ..self.claims.draft(&action.spec, self.now) };
        claim.record_permit(number, false, &mut self.env.effects);
        self.end_adoption(number, true);
    }

    fn end_adoption(&mut self, number: u64, paused: bool) {
        self.pool.change(number, |container| container.start.awaits_permit = false);
        self.moved(number, if paused { Lifecycle::Paused } else { Lifecycle::Warm });
        let Some(name) = self.pool.get(number).map(|c| c.action.clone()) else { return };
        self.note(Event::ContainerAdopted { container: number, action: name.clone() });
        if self.actions.get(&name).is_some_and(|action| self.hosts().lacks_majority(&action.spec)) {
            return self.place_again(&name);
        }
        if self.drains(&name) || self.is_outdated(number) {
            return self.retire_or_keep(number);
        }
        self.arm_idle(number);
        self.resume_for_waiting(&name);
        self.touch(&name);
    }
}

fn adoption_needs_peers(spec: &ActionSpec, copies: Copies<'_>) -> bool {
    copies.quotas.counts_containers(spec) || copies.hosts.lacks_majority(spec)
}

/// The permit that a container of the action waits for.
pub(in crate::node) fn need_of_adoption(action: &Action, copies: Copies<'_>) -> Option<Need> {
    let instances = action.spec.constraints.instances;
    let need = Need { memory_mb: 0, starts: true, starves: true, instances, was_held: true };
    let is_awaited = copies.pool.of(&action.containers).any(|(_, container)| container.lacks_permit());
    (is_awaited && copies.quotas.counts_containers(&action.spec) && !copies.hosts.lacks_majority(&action.spec))
        .then_some(need)
}
