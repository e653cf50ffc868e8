//! What a further copy of an action may not take: the memory of other apps that are in use. It would evict them, or page them out.

use super::{Memory, Need, Usage};
use crate::container::{Container, Lifecycle, VISIT_US};
use crate::parts::claims::Claim;

/// A visit touches about a fifth of a server's memory, as measured with Django, Gitea, Tomcat and JupyterLab.
const TOUCHED_DIVISOR: u64 = 5;

impl Memory<'_> {
    /// What a further running container would lack beside the memory that is in use. `None` if it may have its memory.
    pub(in crate::node) fn copy_lacks_mb(&self, claim: &Claim, need: &Need) -> Option<u64> {
        let fits_anyway = self.pool.charged_mb() + need.charge_mb <= self.cfg.memory_mb;
        if fits_anyway || !self.is_for_further_copy(claim, need) {
            return None;
        }
        let others = || self.pool.iter().filter(|(number, _)| Some(*number) != need.paused);
        let unused = others().filter(|(_, container)| self.usage(container) != Usage::Busy);
        let kept_mb: u64 = unused.map(|(number, container)| self.kept_from_copies_mb(number, container)).sum();
        let evicted_mb =
            if kept_mb > 0 { (kept_mb + need.charge_mb).saturating_sub(self.survey().unused_mb) } else { 0 };
        let paged_mb = if self.swap.room_mb() > 0 {
            let working_mb: u64 = others().map(|(_, container)| self.working_mb(container)).sum();
            (working_mb + need.charge_mb).saturating_sub(self.cfg.memory_mb)
        } else {
            0
        };
        Some(evicted_mb.max(paged_mb)).filter(|mb| *mb > 0)
    }

    /// A container that has a visitor's session is no mere copy.
    pub(in crate::node) fn is_for_further_copy(&self, claim: &Claim, need: &Need) -> bool {
        let Some(action) = self.actions.get(&claim.action) else { return false };
        let runs = |c: &Container| !matches!(c.state(), Lifecycle::Pausing | Lifecycle::Paused) && !c.is_unready();
        claim.grows.is_none()
            && action.staying(self.pool).any(|(_, container)| runs(container))
            && !need.paused.is_some_and(|number| self.is_awaited(action, number, &self.pool[number]))
    }

    /// What the container holds when it is paused, if it is in use and the only one of a service or of a slow function.
    pub(in crate::node) fn kept_from_copies_mb(&self, number: u64, container: &Container) -> u64 {
        if container.has_local_data && container.never_pauses {
            return container.charge_mb;
        }
        if container.state() == Lifecycle::Paused {
            let is_kept = container.is_in_use(self.now) && (container.is_service() || container.worth.loss_us.0 > 0);
            return if is_kept { container.charge_mb } else { 0 };
        }
        let is_slow = self.actions.get(&container.action).is_some_and(|action| self.costs.is_slow(action));
        let is_in_use = !container.unused() || self.now.since(container.idle_since) < VISIT_US;
        if !(container.is_service() || is_slow) || !is_in_use || !self.is_last_copy(number) {
            0
        } else if container.never_pauses {
            container.charge_mb
        } else {
            container.paused_mb.min(container.charge_mb)
        }
    }

    /// What a container needs in memory, rather than in swap.
    fn working_mb(&self, container: &Container) -> u64 {
        let held_mb = container.allowance.wanted_mb(container.memory_mb).min(container.charge_mb);
        match self.usage(container) {
            Usage::Busy if container.is_starting() => container.memory_mb,
            Usage::Busy => held_mb,
            Usage::Paused if container.is_frozen && !container.is_in_use(self.now) => 0,
            Usage::Idle if self.now.since(container.active_at()) >= VISIT_US => 0,
            Usage::Idle | Usage::Paused | Usage::Leaving(_) => held_mb / TOUCHED_DIVISOR,
        }
    }
}
