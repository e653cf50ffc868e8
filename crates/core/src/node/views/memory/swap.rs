//! What a swap is not for: further copies of an action. They would page out what the first ones are using.

use super::{Memory, Need, Usage};
use crate::container::{Container, Lifecycle};
use crate::parts::claims::Claim;

/// A visit touches about a fifth of a server's memory, as measured with Django, Gitea, Tomcat and JupyterLab.
const TOUCHED_DIVISOR: u64 = 5;

impl Memory<'_> {
    /// What a further running container would lack beside the memory that is in use. `None` if it may run.
    pub(in crate::node) fn copy_lacks_mb(&self, claim: &Claim, need: &Need) -> Option<u64> {
        let fits_anyway = self.pool.charged_mb() + need.charge_mb <= self.cfg.memory_mb;
        if self.swap.room_mb() == 0 || fits_anyway || !self.is_for_further_copy(claim, need) {
            return None;
        }
        let others = self.pool.iter().filter(|(number, _)| Some(*number) != need.paused);
        let working_mb: u64 = others.map(|(_, container)| self.working_mb(container)).sum();
        (working_mb + need.charge_mb).checked_sub(self.cfg.memory_mb).filter(|mb| *mb > 0)
    }

    /// A container that has a visitor's session is no mere copy.
    fn is_for_further_copy(&self, claim: &Claim, need: &Need) -> bool {
        let Some(action) = self.actions.get(&claim.action) else { return false };
        let runs = |c: &Container| !matches!(c.state(), Lifecycle::Pausing | Lifecycle::Paused) && !c.is_unready();
        claim.grows.is_none()
            && action.staying(self.pool).any(|(_, container)| runs(container))
            && !need.paused.is_some_and(|number| self.is_awaited(action, number, &self.pool[number]))
    }

    /// What a container needs in memory, rather than in swap.
    fn working_mb(&self, container: &Container) -> u64 {
        let held_mb = container.allowance.wanted_mb(container.memory_mb).min(container.charge_mb);
        match self.usage(container) {
            Usage::Busy if container.is_starting() => container.memory_mb,
            Usage::Busy => held_mb,
            Usage::Paused if container.is_frozen && !container.is_in_use(self.now) => 0,
            Usage::Idle | Usage::Paused | Usage::Leaving(_) => held_mb / TOUCHED_DIVISOR,
        }
    }
}
