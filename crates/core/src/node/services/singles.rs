//! Keeps a single service single. Its container runs only while this node has its [tenure](crate::tenure), and the service's permit.
//!
//! ```text
//!           the tenure or the permit lapses                 the home has counted it again, and no other
//! running ───────────────────────────────────► in doubt ───────────────────────────────────────────────► running
//!                                              (frozen)  └─► another node has it: killed without a thaw
//! ```

use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, ActionSpec};
use crate::node::{Action, Node};
use crate::output::{EndCause, Output};
use crate::quota::Doubt;
use crate::tenure::Status;
use crate::time::Time;

/// Until when a single service's container may run, as far as its permit is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    Withheld,
    Until(Time),
    /// Its volume keeps it single, or the mesh is too small for tenures.
    Unbounded,
}

impl Node {
    /// `None` if the container is of no single service, and so may always run.
    pub fn clearance(&self, number: u64) -> Option<Clearance> {
        let container = self.pool.get(number)?;
        let mut action = self.actions.get(&container.action)?;
        if self.actions.inherits_permit(action) {
            action = self.actions.get(&container.action.published())?;
        }
        action.spec.constraints.is_single().then(|| self.clearance_of(container, &action.spec))
    }

    fn clearance_of(&self, container: &Container, spec: &ActionSpec) -> Clearance {
        let namespace = spec.action.namespace();
        let is_unconfirmed = container.state() == Lifecycle::Adopting || container.start.awaits_permit;
        match (self.quotas.tenure(), self.quotas.doubt(namespace)) {
            (Status::Needless, _) => Clearance::Unbounded,
            (Status::Lapsed, _) | (_, Doubt::All) => Clearance::Withheld,
            _ if spec.constraints.volume_label.is_some() => Clearance::Unbounded,
            (_, Doubt::None) if !is_unconfirmed && let Some(until) = self.quotas.valid_until(namespace) => {
                Clearance::Until(until - self.cfg().freeze_within_us())
            }
            _ => Clearance::Withheld,
        }
    }

    /// A node that may have to start the service later needs its voters' farewells, and so has to renew now.
    pub(in crate::node) fn want_tenure_for(&mut self, spec: &ActionSpec) {
        if spec.constraints.is_single() {
            self.want_tenure();
        }
    }

    /// Tells the driver, once, that it has to renew this node's tenure from now on.
    pub(in crate::node) fn want_tenure(&mut self) {
        if !std::mem::replace(&mut self.env.wants_tenure, true) {
            self.emit(Output::TenureWanted);
        }
    }

    /// Another node has the permit of a service whose container is in doubt here.
    pub(in crate::node) fn yield_single(&mut self, name: &ActionId) {
        let is_it = |action: &&Action| action.spec.action.published() == *name;
        for name in Vec::from_iter(self.actions.values().filter(is_it).map(|action| action.spec.action.clone())) {
            self.drop_claims_of(&name);
            for number in Vec::from_iter(self.actions[&name].containers.iter().copied()) {
                if self.pool.get(number).is_some_and(|container| container.state() != Lifecycle::Removing) {
                    self.note_end_cause(number, EndCause::Revoked);
                    self.fail_container(number);
                }
            }
        }
    }
}
