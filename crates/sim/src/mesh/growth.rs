//! Runs that need more memory than their container is allowed, and the engine that stalls them.

use embermesh_core::Input;

use super::engine::EngineEvent;
use super::world::World;
use crate::effect::PAUSED_MB;

/// One container's memory, as its engine sees it.
#[derive(Default)]
pub(crate) struct Memory {
    allowance_mb: u64,
    limit_mb: u64,
    /// What the program would hold if nothing stalled it.
    wanted_mb: u64,
}

impl Memory {
    fn held_mb(&self) -> u64 {
        self.wanted_mb.min(self.allowance_mb)
    }

    fn is_stalled(&self) -> bool {
        self.wanted_mb > self.allowance_mb
    }
}

impl World {
    pub(crate) fn first_memory(&self, host: usize, number: u64) -> Option<Memory> {
        let node = self.hosts[host].node.as_ref().filter(|_| self.hosts[host].config.charges_use)?;
        let container = node.containers().find(|view| view.id.number == number)?.container;
        Some(Memory { allowance_mb: container.allowance.mb, limit_mb: container.memory_mb, wanted_mb: PAUSED_MB })
    }

    /// A run begins, and takes memory or frees some.
    pub(crate) fn change_memory(&mut self, host: usize, container: u64) {
        if self.memory(host, container).is_some_and(|memory| !memory.is_stalled()) {
            let halvings = self.random.below(5);
            self.memory(host, container).into_iter().for_each(|memory| memory.wanted_mb = memory.limit_mb >> halvings);
            self.report_memory(host, container);
        }
    }

    pub(crate) fn allow(&mut self, host: usize, container: u64, asked_mb: u64) {
        let allowance_mb = self.memory(host, container).map(|memory| {
            if memory.held_mb() < asked_mb {
                memory.allowance_mb = asked_mb;
            }
            memory.allowance_mb
        });
        if allowance_mb > Some(asked_mb) {
            self.note("lower allowance outgrown");
        }
        self.deliver(host, Input::AllowEnded { container, allowance_mb });
        self.report_memory(host, container);
    }

    pub(crate) fn is_stalled(&mut self, host: usize, container: u64) -> bool {
        self.memory(host, container).is_some_and(|memory| memory.is_stalled())
    }

    fn memory(&mut self, host: usize, container: u64) -> Option<&mut Memory> {
        self.hosts[host].driver.containers.get_mut(&container)?.memory.as_mut()
    }

    pub(crate) fn report_memory(&mut self, host: usize, container: u64) {
        if let Some(held_mb) = self.memory(host, container).map(|memory| memory.held_mb()) {
            let delay = self.random.below(2_000);
            self.engine_after(host, delay, EngineEvent::Lifecycle(Input::MemoryHeld { container, held_mb }));
        }
    }
}
