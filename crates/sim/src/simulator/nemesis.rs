//! Injects faults into the simulated world, and ends them. As in a real run, nodes apply some faults themselves.

use std::time::Duration;

use embermesh_chaos::evidence::{BrokenServer, InjectedFault};
use embermesh_chaos::fault::{Fault, How, Kind};
use embermesh_chaos::scenario::Span;
use embermesh_chaos::table;
use embermesh_node::actions::registry::ActionChange;

use super::engine::EngineMode;
use super::host::{Loses, name_of};
use super::world::World;

pub(super) struct Nemesis {
    /// The moment from which faults count their times.
    began: Duration,
    namespaces: Vec<String>,
    active: Vec<Active>,
    /// Nodes that are down until a fault's end starts them.
    down: Vec<bool>,
    pub(super) ended: Vec<InjectedFault>,
}

struct Active {
    fault: Fault,
    from: Duration,
    hit: Vec<usize>,
    has_hit_traffic: bool,
    broken: Option<BrokenServer>,
}

impl Active {
    fn is_waiting(&self) -> bool {
        if self.fault.kind.needs_traffic() { !self.has_hit_traffic } else { self.hit.is_empty() }
    }
}

impl Nemesis {
    /// Updates look for their actions in `namespaces`.
    pub(super) fn new(world: &World, namespaces: Vec<String>) -> Self {
        Self {
            began: world.elapsed(),
            namespaces,
            active: Vec::new(),
            down: vec![false; world.nodes()],
            ended: Vec::new(),
        }
    }

    pub(super) fn is_away(&self, world: &World, node: usize) -> bool {
        self.down[node] || world.is_paused(node) || world.node(node).is_none()
    }

    /// Whether an active fault may keep a living node from its peers.
    pub(super) fn splits_mesh(&self) -> bool {
        let splits = |kind| matches!(kind, Kind::Partition | Kind::Stop | Kind::Sick | Kind::Loss | Kind::Message);
        self.active.iter().any(|active| splits(active.fault.kind))
    }

    pub(super) fn begin(&mut self, world: &mut World, fault: Fault) {
        let mut active = Active { from: world.elapsed(), hit: Vec::new(), has_hit_traffic: false, broken: None, fault };
        if active.fault.on.is_none() {
            active.hit = self.hit_all(world, &active.fault);
            cut(world, &active.fault, true);
        }
        self.active.push(active);
        self.apply(world);
    }

    /// Whether an active fault has had no effect yet.
    pub(super) fn is_waiting(&self, fault: &Fault) -> bool {
        self.active.iter().any(|active| active.fault == *fault && active.is_waiting())
    }

    /// Looks whether the faults that still wait have hit any traffic, and tries those again that found nothing to hit.
    pub(super) fn pursue(&mut self, world: &mut World) {
        for n in Vec::from_iter((0..self.active.len()).filter(|n| self.active[*n].is_waiting())) {
            let fault = self.active[n].fault.clone();
            if fault.kind.needs_traffic() {
                let mut tables =
                    numbers(world, &fault).into_iter().filter_map(|node| world.node(node)?.injected_faults().ok());
                let Some(view) = tables.find(|view| table::has_hit(&fault, view)) else { continue };
                let active = &mut self.active[n];
                active.has_hit_traffic = true;
                active.broken = table::broken_container(&fault, &view);
                if active.broken.is_some() {
                    active.from = world.elapsed();
                }
            } else if fault.on.is_none() {
                self.active[n].hit = self.hit_all(world, &fault);
            }
        }
    }

    /// For faults that keep their times, call this after each step.
    pub(super) fn advance(&mut self, world: &mut World) {
        self.end_until(world, world.elapsed() - self.began);
        self.spring_traps(world);
    }

    /// Completes the reloads whose agents have ended in the last step, and the faults whose traps have sprung.
    pub(super) fn spring_traps(&mut self, world: &mut World) {
        for &node in self.active.iter().filter(|it| it.fault.how == Some(How::Reload)).flat_map(|it| &it.hit) {
            if self.down[node] && world.node(node).is_none() {
                world.restart(node);
                self.down[node] = false;
            }
        }
        for n in 0..self.active.len() {
            let Active { fault, hit, .. } = &self.active[n];
            let armed = fault.on.map(|_| numbers(world, fault)).unwrap_or_default().into_iter();
            for node in Vec::from_iter(armed.filter(|node| !hit.contains(node) && world.host(*node).has_sprung_trap()))
            {
                let plain = self.active[n].fault.sprung_at(&name_of(node));
                if plain.kind.ends_agent() {
                    // The node has finished its step. What it sent in that step is still on its way, and is lost here.
                    world.isolate(node, true);
                    world.isolate(node, false);
                }
                self.hit(world, &plain, node);
                cut(world, &plain, true);
                let Active { from, hit, .. } = &mut self.active[n];
                *from = if hit.is_empty() { world.elapsed() } else { *from };
                hit.push(node);
                self.apply(world);
            }
        }
    }

    /// Ends the faults that last until `by` at most.
    pub(super) fn end_until(&mut self, world: &mut World, by: Duration) {
        while let Some(due) = self.active.iter().find(|active| active.fault.ends().0 <= by) {
            self.end(world, &due.fault.clone());
        }
    }

    pub(super) fn end(&mut self, world: &mut World, fault: &Fault) {
        let Some(n) = self.active.iter().position(|active| active.fault == *fault) else { return };
        let failed = self.active[n].is_waiting().then(|| fault.why_idle().to_owned());
        let Active { from, fault, hit, broken, .. } = self.active.remove(n);
        let (nodes, mut says) = (Vec::from_iter(hit.iter().copied().map(name_of)), fault.to_string());
        world.observer().trace(&format!("over: {fault}"));
        if fault.on.is_some() {
            says.extend((!nodes.is_empty()).then(|| format!(": it hit {}", nodes.join(", "))));
            nodes.iter().for_each(|id| cut(world, &fault.sprung_at(id), false));
        } else {
            cut(world, &fault, false);
        }
        for node in hit {
            let has_drained = matches!(fault.how, Some(How::Drain | How::Force));
            let has_reloaded = fault.how == Some(How::Reload) && !self.down[node];
            if fault.kind == Kind::Stop {
                world.pause(node, false);
            } else if fault.kind.ends_agent() && !(has_drained && self.down[node]) && !has_reloaded {
                // The node may have only drained, or not have shut down in time.
                world.crash(node, Loses::Nothing);
                world.restart(node);
                self.down[node] = false;
            }
        }
        self.apply(world);
        let [from_ms, to_ms] = [from, world.elapsed()].map(|at| (at - self.began).as_millis() as u64);
        self.ended.push(InjectedFault { kind: fault.kind, nodes, says, from_ms, to_ms, failed, broken });
    }

    /// Returns the nodes that were there to be hit.
    fn hit_all(&mut self, world: &mut World, fault: &Fault) -> Vec<usize> {
        let mut nodes = numbers(world, fault);
        if fault.is_container_fault() || fault.kind == Kind::Intent {
            nodes.retain(|node| !world.engine(*node).containers().is_empty());
        }
        if fault.is_container_fault() {
            nodes.truncate(1);
        }
        nodes.retain(|node| self.hit(world, fault, *node));
        nodes
    }

    /// Returns whether the node was there to be hit.
    fn hit(&mut self, world: &mut World, fault: &Fault, node: usize) -> bool {
        match (fault.kind, fault.how) {
            (Kind::Kill | Kind::Wipe, _) if self.down[node] => return false,
            (Kind::Wipe, _) => world.crash(node, Loses::Everything),
            (Kind::Kill, None) => world.crash(node, Loses::Nothing),
            (Kind::Kill, Some(How::Power)) => world.crash(node, Loses::LastWrites),
            (Kind::Kill | Kind::Stop | Kind::Update | Kind::Intent, _) if self.is_away(world, node) => return false,
            (Kind::Kill, Some(How::Reload)) => world.host(node).reload(),
            (Kind::Kill, Some(How::Term)) => world.host(node).stop(),
            (Kind::Kill, Some(How::Leave)) => drop(world.begin(node, async |node| node.leave(true))),
            (Kind::Kill, how) => {
                return world
                    .begin(node, async move |node| node.drain(None, how == Some(How::Force)).await.is_ok())
                    .is_some();
            }
            (Kind::Stop, _) => world.pause(node, true),
            (Kind::Engine, Some(How::Kill)) => world.engine(node).kill(fault.at.as_ms() as usize),
            (Kind::Intent, _) => {
                for container in world.engine(node).containers() {
                    world.begin(node, async move |node| node.pause(&container).await.is_ok());
                }
            }
            (Kind::Update, _) => {
                for namespace in self.namespaces.clone() {
                    let name = fault.action.clone().unwrap_or_default();
                    world.begin(node, async move |node| {
                        node.put_action(&namespace, &name, ActionChange::default(), None, true).await.is_ok()
                    });
                }
                // A node with a full disk refuses the update.
                return !self.active.iter().any(|other| other.fault.kind == Kind::Disk && other.hit.contains(&node));
            }
            _ => {}
        }
        self.down[node] |= fault.kind.ends_agent();
        true
    }

    /// Gives each host the state that follows from the active faults.
    fn apply(&self, world: &World) {
        let nodes: Vec<_> =
            (0..world.nodes()).map(|node| (name_of(node), world.host(node).mesh_addr().to_string())).collect();
        for (node, (id, _)) in nodes.iter().enumerate() {
            let is_for_table = |Active { fault, hit, .. }: &&Active| match fault.on {
                Some(_) => !hit.contains(&node),
                None => !matches!(fault.kind, Kind::Partition | Kind::Engine),
            };
            world.host(node).set_table(table::of(
                id,
                &nodes,
                &Vec::from_iter(self.active.iter().filter(is_for_table).map(|active| on_links(&active.fault))),
            ));
            let own = |kind| self.active.iter().map(|active| &active.fault).rfind(|f| f.kind == kind && f.involves(id));
            world.fill_disk(node, own(Kind::Disk).is_some());
            world.engine(node).set_mode(match own(Kind::Engine).map(|fault| fault.how) {
                None if own(Kind::Sick).is_some_and(|fault| fault.how == Some(How::Starve)) => EngineMode::Starved,
                None => EngineMode::Healthy,
                Some(Some(How::Slow)) => EngineMode::Slow,
                Some(Some(How::Fail)) => EngineMode::Failing,
                Some(Some(How::Doubt)) => EngineMode::Indeterminate,
                Some(_) => EngineMode::Stalled,
            });
        }
    }
}

/// A simulated host takes no time to compute, so a starved one is late on its links instead.
fn on_links(fault: &Fault) -> Fault {
    match fault.how {
        Some(How::Starve) => Fault { kind: Kind::Delay, how: None, jitter: Some(Span::ms(200)), ..fault.clone() },
        _ => fault.clone(),
    }
}

fn numbers(world: &World, fault: &Fault) -> Vec<usize> {
    (0..world.nodes()).filter(|node| fault.nodes.contains(&world.host(*node).name)).collect()
}

fn cut(world: &mut World, fault: &Fault, begins: bool) {
    let count = world.nodes();
    for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
        if fault.kind == Kind::Partition && fault.affects_link(&name_of(from), &name_of(to)) {
            if fault.how == Some(How::Hold) { world.hold(from, to, begins) } else { world.cut(from, to, begins) }
        }
    }
}
