//! All nodes want a container of an action with `instances` 1. Before every event, every fault is tried, up to a number of them.

use embermesh_core::quota::{Amount, Decision, Holding, Need, Quotas};
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{ActionId, Config, Epoch, Time};

use super::{Cluster, Event, NAMESPACE};

const TTL_US: u64 = 4 * SECOND;
/// Faults happen until then. A run goes on until the last could have been waited out.
const FAULTS_UNTIL_US: u64 = 2_500 * MS;
const END_US: u64 = FAULTS_UNTIL_US + 2 * TTL_US;
const NEED: Need = Need { memory_mb: 256, starts: true, starves: true, instances: Some(1), was_held: false };

#[derive(Debug, Clone, Copy)]
pub struct Model {
    pub nodes: usize,
    pub faults: u8,
    /// A node gives its container up after this time, and wants another.
    pub holds_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Lose,
    Delay(u64),
    Repeat(u64),
    /// No message reaches or leaves the node from now on, while gossip still shows it.
    Mute(usize),
    Kill(usize),
    /// Its container stays, paused, and wants its permit back before all others.
    Restart(usize),
}

/// A node gives up its container, if it has one, and wants another.
#[derive(Debug, Clone)]
struct Want;

#[derive(Clone)]
struct State {
    cluster: Cluster<Want>,
    holder: Option<usize>,
    /// The nodes whose container has outlived its agent, and has no permit yet.
    adopting: Vec<usize>,
    last_permit_us: u64,
    muted: Vec<usize>,
    epochs: Vec<Epoch>,
    faults: Vec<(u64, Fault)>,
}

impl Model {
    /// Returns the number of schedules, or the invariant that one of them breaks.
    pub fn check(self) -> Result<u64, String> {
        let config =
            Config { permit_ttl_us: TTL_US, advert_interval_us: 0, decide_interval_us: SECOND, ..Config::default() };
        let mut cluster = Cluster::new(self.nodes, config);
        (0..self.nodes).for_each(|at| cluster.events.push(0, (at, Event::Own(Want))));
        let (holder, adopting, last_permit_us, muted, faults) = Default::default();
        let epochs = vec![Epoch(1); self.nodes];
        self.explore(State { cluster, holder, adopting, last_permit_us, muted, epochs, faults })
    }

    fn explore(self, mut state: State) -> Result<u64, String> {
        let mut schedules = 1;
        while let Some((at, event)) = state.cluster.next(END_US) {
            if state.faults.len() < self.faults.into() && state.cluster.now < FAULTS_UNTIL_US {
                for fault in state.possible_faults(&event) {
                    let mut other = state.clone();
                    other.inject(fault, at, event.clone());
                    schedules += self.explore(other)?;
                }
            }
            self.step(&mut state, at, event)?;
        }
        let is_served = state.holder.is_some() || state.last_permit_us + 2 * self.holds_us > END_US;
        if !is_served && state.muted.is_empty() && state.cluster.nodes.iter().any(Option::is_some) {
            return Err(format!("no node gets the permit after {:?}", state.faults));
        }
        Ok(schedules)
    }

    fn step(self, state: &mut State, at: usize, event: Event<Want>) -> Result<(), String> {
        let (action, is_muted) = (ActionId::new(NAMESPACE, "db"), state.muted.contains(&at));
        let need = Need { was_held: state.adopting.contains(&at), ..NEED };
        let release = |node: &mut Quotas, holder: &mut Option<usize>| {
            holder.take_if(|holder| *holder == at);
            node.hold(&action, Holding::default());
            node.want(&action, Some(need));
        };
        // A muted node keeps its container until its permit lapses.
        if is_muted && matches!(event, Event::Message(_) | Event::Own(Want)) {
            return Ok(());
        }
        if let Some((node, Want)) = state.cluster.deliver(at, event) {
            release(node, &mut state.holder);
        }
        while let Some(decision) = state.cluster.decide(at, || (!is_muted).then_some(MS))
            && let Some(node) = &mut state.cluster.nodes[at]
        {
            let Decision::Permit { .. } = decision else {
                release(node, &mut state.holder);
                continue;
            };
            if let Some(other) = state.holder.replace(at) {
                return Err(format!(
                    "P1_containers_within_limits: n{at} and n{other} both have one after {:?}",
                    state.faults
                ));
            }
            node.hold(&action, Holding { instances: Some(1), containers: Amount::in_use(1), ..Holding::default() });
            state.adopting.retain(|node| *node != at);
            state.last_permit_us = state.cluster.now;
            state.cluster.events.push(state.cluster.now + self.holds_us, (at, Event::Own(Want)));
        }
        Ok(())
    }
}

impl State {
    fn possible_faults(&self, next: &Event<Want>) -> Vec<Fault> {
        let Event::Message(_) = next else { return Vec::new() };
        let mut faults = vec![Fault::Lose, Fault::Delay(3 * MS), Fault::Delay(1_100 * MS), Fault::Repeat(1_100 * MS)];
        for (at, node) in self.cluster.nodes.iter().enumerate() {
            faults.push(Fault::Restart(at));
            faults.extend(node.iter().flat_map(|_| [Fault::Mute(at), Fault::Kill(at)]));
        }
        faults
    }

    fn inject(&mut self, fault: Fault, to: usize, message: Event<Want>) {
        let now = self.cluster.now;
        self.faults.push((now, fault));
        if let Fault::Delay(by_us) | Fault::Repeat(by_us) = fault {
            self.cluster.events.push(now + by_us, (to, message.clone()));
        }
        if !matches!(fault, Fault::Lose | Fault::Delay(_)) {
            self.cluster.events.push(now, (to, message));
        }
        match fault {
            Fault::Mute(at) => self.muted.push(at),
            Fault::Kill(at) | Fault::Restart(at) => self.replace(at, fault == Fault::Restart(at)),
            Fault::Lose | Fault::Delay(_) | Fault::Repeat(_) => {}
        }
    }

    /// The nodes hear of it one after the other.
    fn replace(&mut self, at: usize, restarts: bool) {
        let Cluster { now, config, ids, nodes, events } = &mut self.cluster;
        self.adopting.extend(self.holder.take_if(|holder| *holder == at));
        self.epochs[at].0 += 1;
        nodes[at] = restarts.then(|| {
            let mut node = Quotas::new(ids[at].clone(), self.epochs[at], config.clone());
            node.set_now(Time(*now));
            node.recall(ids.clone());
            node
        });
        events.push(*now, (at, Event::Own(Want)));
        let news = |of: usize| Event::News(of, nodes[of].as_ref().map(|_| self.epochs[of]));
        for peer in (0..nodes.len()).filter(|peer| *peer != at) {
            events.push(*now + (peer as u64 + 1) * 200 * MS, (peer, news(at)));
            events.push(*now + (at as u64 + 1) * 200 * MS, (at, news(peer)));
        }
    }
}
