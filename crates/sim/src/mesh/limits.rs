//! Cases whose namespaces and actions have limits.

use std::sync::Arc;

use embermesh_core::container::Lifecycle;
use embermesh_core::placement::Constraints;
use embermesh_core::quota::{Limit, Limits};
use embermesh_core::time::MS;
use embermesh_core::{Input, Node};

use super::plan::{Fate, Op};
use super::setup::ACTIONS;
use super::world::{Event, World};

/// The action that has one container, and none without a majority.
const GUARD: usize = 1;

pub(crate) fn constraints(action: usize) -> Constraints {
    Constraints { instances: (action <= GUARD).then_some(1), needs_majority: action == GUARD, ..Constraints::default() }
}

impl World {
    /// What an agent reads from its data folder.
    pub(crate) fn recall_limits(&mut self, host: usize) {
        self.deliver(host, Input::MembersRecalled { members: self.hosts.iter().map(|host| host.id.clone()).collect() });
        for (namespace, limit) in [("red", (Limit::Containers, 2)), ("green", (Limit::Memory, 512))] {
            self.deliver(
                host,
                Input::LimitsChanged { namespace: namespace.into(), limits: Arc::new(Limits::of([limit])) },
            );
        }
    }

    /// Cuts a node off, and lets gossip notice.
    pub(crate) fn split(&mut self, host: usize, for_us: u64) {
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.cuts.push((host, other, self.now + for_us));
            for (to, of) in [(host, other), (other, host)] {
                self.hosts[to].peers.remove(&of);
                let input = Input::PeerDown { peer: self.hosts[of].id.clone(), epoch: self.hosts[of].epoch };
                let delay = self.random.within(100 * MS, 200 * MS);
                self.after(delay, Event::Input { to, input });
            }
        }
    }

    /// Short calls of one action at all nodes, and a few of the others.
    pub(crate) fn traffic(&mut self, mostly: usize, ms: u64) {
        for _ in 0..ms / 50 {
            let action = if self.random.chance(85) { mostly } else { self.random.index(ACTIONS) };
            let node = self.random.index(self.hosts.len());
            self.apply(&Op::Invoke { node, action, large: false, service_ms: 10, fate: Fate::Answer });
            self.advance(50 * MS);
        }
    }

    /// Whether two containers of the guard accept runs, which not even a partition excuses.
    pub(crate) fn has_two_guards(&self) -> bool {
        let all = self.hosts.iter().flat_map(|host| &host.node).flat_map(Node::containers).map(|view| view.container);
        all.filter(|c| c.action == self.registries[0][GUARD].action && c.state() == Lifecycle::Warm).count() > 1
    }
}
