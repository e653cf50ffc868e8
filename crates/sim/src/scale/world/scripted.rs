//! Plays a script: a load balancer, schedules and restarts.

use embermesh_core::output::Refusal;
use embermesh_core::policy::VetoReason;
use embermesh_core::time::SECOND;
use embermesh_core::{ActionHash, ActivationId, Epoch, Input, Micros};

use super::{Body, Event, Host, World, name};
use crate::scale::Sharing;
use crate::scale::script::Step;

/// The agent's default `drain_deadline`.
const STOP_US: Micros = 30 * SECOND;
const DOWN_US: Micros = 2 * SECOND;

impl World<'_> {
    pub(super) fn play(&mut self, step: Step) {
        match step {
            Step::Call { action, runs_us, is_tick, part } => {
                self.activations += 1;
                self.report.arrived += 1;
                let part = self.have_run.contains(&action).then_some(part);
                let body = Body { action, runs_us, arrived: self.now, counted: true, is_tick, part };
                self.bodies.insert(ActivationId(self.activations), body);
                self.submit(ActivationId(self.activations));
            }
            Step::Forecast { action, in_us } => {
                if let Some(host) = self.route(action, true) {
                    self.step(
                        host,
                        Input::CallExpected {
                            spec: self.workload.actions[action].spec.clone(),
                            in_us,
                            reason: VetoReason::Tick,
                        },
                    );
                }
            }
            Step::Kill { node } => {
                self.step(node, Input::StopRequested { deadline_us: 0, force: true });
                self.publish_facts(node);
            }
            Step::Restart { node } if node < self.hosts.len() => {
                self.step(node, Input::StopRequested { deadline_us: STOP_US, force: false });
                self.publish_facts(node);
            }
            Step::Restart { .. } => {}
            Step::Join { node } => {
                self.late = None;
                self.boot(node);
            }
        }
    }

    pub(super) fn submit(&mut self, activation: ActivationId) {
        let Some(&Body { action, is_tick, .. }) = self.bodies.get(&activation) else { return };
        let Some(host) = self.route(action, is_tick) else { return self.after(SECOND, Event::Submit(activation)) };
        let spec = self.workload.actions[action].spec.clone();
        self.step(
            host,
            Input::InvokeRequested { activation, spec, body_bytes: 200, attempt: 0, journaled: false, container: None },
        );
    }

    /// The balancer passes a draining node's calls on. Any other refusal counts as the longest wait that a node allows.
    pub(super) fn refused(&mut self, activation: ActivationId, refusal: Refusal) {
        if refusal == Refusal::Draining {
            return self.after(0, Event::Submit(activation));
        }
        let Some(body) = self.bodies.remove(&activation) else { return };
        let waited_us = (self.now - body.arrived).max(self.hosts[0].config.max_queue_wait_us);
        self.report.later_waits.extend(body.part.map(|part| (part, waited_us)));
        self.report.refused += 1;
    }

    pub(super) fn stopped(&mut self, host: usize) {
        let epoch = Some(self.hosts[host].node.epoch());
        for peer in self.peers_of(host) {
            self.send(peer, Input::PeerLeft { peer: name(host), epoch, for_good: false });
        }
        self.after(DOWN_US, Event::Boot { host });
    }

    pub(super) fn boot(&mut self, host: usize) {
        let next = Host::new(host, Epoch(self.now), self.hosts[host].config.clone(), self.setting);
        let last = std::mem::replace(&mut self.hosts[host], next);
        self.memory_mb -= last.node.memory().used_mb();
        let [own, others] = [true, false].map(|own| last.node.prices().quotes(own));
        self.step(host, Input::PricesRecalled { own, others });
        for peer in self.peers_of(host) {
            self.introduce(host, peer);
            self.introduce(peer, host);
            for input in self.gossip.known(host, peer) {
                self.step(host, input);
            }
        }
    }

    fn peers_of(&self, host: usize) -> Vec<usize> {
        (0..self.hosts.len()).filter(|peer| *peer != host && self.setting.sharing == Sharing::Mesh).collect()
    }

    /// A schedule stays at one node, as a hashed function does. Both go to the next while that node is away.
    fn route(&mut self, action: usize, is_tick: bool) -> Option<usize> {
        let serves = |host: &usize| self.late != Some(*host) && !self.hosts[*host].node.draining();
        let ready = Vec::from_iter((0..self.hosts.len()).filter(serves));
        if is_tick || self.setting.sharing == Sharing::Hash {
            let hash = ActionHash(self.setting.seed << 16 | action as u64);
            return ready.into_iter().max_by_key(|host| hash.weight(&name(*host)));
        }
        self.turn += 1;
        Some(ready[self.turn.checked_rem(ready.len())?])
    }
}
