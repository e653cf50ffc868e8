//! Containers that survived from an earlier epoch of this node. Each is either adopted under a new id or removed. An
//! adopted container takes no work until the engine confirms that no earlier run remains in it.

use std::sync::Arc;

use crate::container::{Container, Lifecycle};
use crate::history::Fact;
use crate::ids::ActionSpec;
use crate::node::Node;
use crate::output::{Event, Output};

impl Node {
    pub(in crate::node) fn handle_found(
        &mut self,
        found: u64,
        spec: Arc<ActionSpec>,
        paused_mb: Option<u64>,
        swap_mb: u64,
    ) {
        let charge_mb = paused_mb.map_or(spec.memory_mb, |paused_mb| paused_mb.min(spec.memory_mb));
        let fits = charge_mb <= self.memory().vacant_mb(None) && spec.memory_mb <= self.cfg().memory_mb;
        let newest = self.actions.get(&spec.action).is_none_or(|a| !a.deleted && a.spec.revision <= spec.revision);
        // The permits of an earlier epoch may have gone to another node.
        let belongs = self.hosts().belongs_here(&spec) && !self.quotas.is_limited(&spec);
        if !fits || !newest || !belongs || self.drain.is_some() {
            return self.emit(Output::DiscardFound { found });
        }
        let name = spec.action.clone();
        self.learn_spec(spec.clone());
        let number = self.pool.next_number();
        let mut container =
            Container::found(name.clone(), spec.revision.clone(), spec.concurrency, spec.memory_mb, self.now);
        container.charge_mb = charge_mb;
        container.is_frozen = paused_mb.is_some();
        container.swap_mb = swap_mb.min(charge_mb);
        self.add_container(number, container);
        self.record(|_| Fact::Moved { container: number, to: Lifecycle::Adopting });
        self.emit(Output::AdoptContainer { found, container: number });
        self.touch(&name);
    }

    pub(in crate::node) fn handle_adopted(&mut self, number: u64, paused: bool) {
        let Some(container) = self.pool.get(number).filter(|c| c.state() == Lifecycle::Adopting) else { return };
        if !paused && container.charge_mb < container.memory_mb {
            // It was found paused, and may grow beyond its charge now.
            return self.fail_container(number);
        }
        self.moved(number, if paused { Lifecycle::Paused } else { Lifecycle::Warm });
        let Some(name) = self.pool.get(number).map(|c| c.action.clone()) else { return };
        self.note(Event::ContainerAdopted { container: number, action: name.clone() });
        if self.drains(&name) || self.is_outdated(number) {
            return self.retire_or_keep(number);
        }
        self.arm_idle(number);
        self.resume_for_waiting(&name);
        self.touch(&name);
    }
}
