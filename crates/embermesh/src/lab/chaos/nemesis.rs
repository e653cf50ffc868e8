//! Injects and reverts the scenario's faults on schedule. Agents apply the faults on links, clocks and the process
//! engine themselves. Each agent gets its complete fault table after every change, and after a restart or a stop.

mod moments;
mod strikes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use embermesh_chaos::evidence::{BrokenServer, InjectedFault};
use embermesh_chaos::fault::{Fault, How, Kind};
use embermesh_chaos::table;
use embermesh_chaos::timetable::{Timetable, Turn};
use embermesh_host::rng::Rng;
use embermesh_node::config::DockerSection;
use embermesh_types::fault_api::FaultsRequest;
use futures::future::try_join_all;
use hyper::Method;
use tokio::time::Instant;

use super::hold::Hold;
use super::run::since;
use super::testbed::Testbed;
use super::traffic::TrafficHandle;
use super::{containers, disk};
use crate::lab::harness::Relay;
use crate::lab::local_mesh::{LocalMesh, LocalNode};

const PATH: &str = "/mesh/v1/faults";
/// How long an agent may take to apply its fault table.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a fault waits for a slow or restarting agent, if the testbed verifies effects.
const AGENT_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An agent pings Docker every second, so a stall of this length must hold some bytes back.
const PING_WITHIN_MS: u64 = 1_500;

pub(super) struct Nemesis {
    began: Instant,
    faults: Vec<Fault>,
    active: BTreeMap<usize, Active>,
    nodes: Vec<NodeState>,
    /// One for each node with Docker, otherwise empty.
    relays: Vec<Relay>,
    /// Faults that have ended, and kills whose node is not back yet.
    injected: Vec<InjectedFault>,
    rng: Rng,
    crashes: Vec<String>,
}

/// A fault that has begun and not ended.
#[derive(Default)]
struct Active {
    /// Whether the testbed injects the fault.
    external: bool,
    from_ms: u64,
    says: String,
    failed: Option<String>,
    /// For a container fault, the node that owns the container.
    owner: Option<String>,
    /// The agents that have applied their part of the fault.
    applied_by: BTreeSet<usize>,
    /// For a fault that needs a moment, a message or a granted request: the nodes at which it has struck.
    hit: Vec<String>,
    broken: Option<BrokenServer>,
    /// Why a node last refused that request.
    refusal: Option<String>,
    /// Whether the progress has shown that the fault struck.
    is_told: bool,
    /// For a fault at a moment: whether it is too late for the other nodes.
    is_disarmed: bool,
    held: Vec<Hold>,
    ballast: Vec<PathBuf>,
}

#[derive(Default)]
struct NodeState {
    id: String,
    /// The mesh address. A peer that does not know the node's id yet still understands this.
    address: String,
    /// The fault table that the agent last applied, unless it was empty.
    applied: Option<FaultsRequest>,
    down: bool,
    stopped: bool,
    /// Set until a restarted agent answers: the index of its kill in `injected`.
    restarting: Option<usize>,
}

impl NodeState {
    fn is_away(&self) -> bool {
        self.down || self.stopped || self.restarting.is_some()
    }

    fn note_kill(&mut self, agent: &LocalNode, fault: &Fault) {
        self.down = true;
        if fault.how == Some(How::Power) {
            agent.kill_containers();
        }
    }
}

impl Nemesis {
    /// `nodes` holds the id and mesh address of each node.
    pub(super) fn new(
        began: Instant,
        faults: Vec<Fault>,
        nodes: Vec<(String, String)>,
        relays: Vec<Relay>,
        seed: u64,
    ) -> Self {
        let state = |(id, address)| NodeState { id, address, ..NodeState::default() };
        let nodes = nodes.into_iter().map(state).collect();
        let (active, injected, crashes) = (BTreeMap::new(), Vec::new(), Vec::new());
        Self { began, faults, active, nodes, relays, injected, rng: Rng::new(seed ^ 0xc0ffee), crashes }
    }

    /// Returns when the last fault has ended, with how much later than planned. `log` gets a line for all that happens.
    pub(super) async fn run<T: Testbed>(
        &mut self,
        mesh: &mut LocalMesh,
        testbed: &mut T,
        traffic: &TrafficHandle,
        log: &(impl Fn(&str) + Sync),
    ) -> Duration {
        let mut timetable = Timetable::new(self.faults.clone());
        while !timetable.is_over() {
            match timetable.take_turn(self.began.elapsed(), |n| self.is_waiting(n)) {
                Some(Turn::Begin(n)) => {
                    self.begin(mesh, testbed, traffic, n, log).await;
                    timetable.injected(n, self.began.elapsed());
                }
                Some(Turn::End(n)) => {
                    self.end(mesh, testbed, n, log).await;
                    self.sync_agents(mesh).await;
                }
                None => {
                    let left = timetable.next_due().unwrap_or_default().saturating_sub(self.began.elapsed());
                    tokio::time::sleep(left.min(POLL_INTERVAL)).await;
                    self.sync_agents(mesh).await;
                    for n in Vec::from_iter(self.active.keys().copied()) {
                        self.request(traffic, n).await;
                        self.tell_strike(n, log);
                    }
                }
            }
        }
        timetable.delay()
    }

    /// Whether all agents are up and have cleared their faults.
    pub(super) async fn is_over(&mut self, mesh: &mut LocalMesh) -> bool {
        self.sync_agents(mesh).await;
        self.active.is_empty() && self.nodes.iter().all(|n| !n.down && n.restarting.is_none() && n.applied.is_none())
    }

    /// Returns the faults in the order of their beginnings, and the unexpected exits of agents.
    pub(super) fn finish(mut self) -> (Vec<InjectedFault>, Vec<String>) {
        self.injected.sort_by_key(|injected| injected.from_ms);
        (self.injected, self.crashes)
    }

    async fn begin<T: Testbed>(
        &mut self,
        mesh: &mut LocalMesh,
        testbed: &mut T,
        traffic: &TrafficHandle,
        n: usize,
        log: &impl Fn(&str),
    ) {
        let fault = self.faults[n].clone();
        if T::VERIFIES_EFFECTS {
            self.await_agents(mesh, &fault).await;
        }
        let (external, says) = (testbed.injects(&fault), testbed.describe(n, &fault));
        let mut active = Active { external, from_ms: since(self.began), says, ..Active::default() };
        let mut begun =
            if external || fault.on.is_some() { Ok(()) } else { self.inject(mesh, &fault, &mut active).await };
        self.active.insert(n, active);
        self.sync_agents(mesh).await;
        if T::VERIFIES_EFFECTS {
            self.await_agents(mesh, &fault).await;
        }
        if begun.is_ok() {
            begun = testbed.begin(n, mesh, traffic).await;
        }
        let Some(active) = self.active.get_mut(&n) else { return };
        active.failed = begun.err().map(|error| format!("{error:#}"));
        self.request(traffic, n).await;
        if self.is_waiting(n) {
            log(&format!("waiting for its chance: {}", self.active[&n].says));
        }
        self.tell_strike(n, log);
    }

    async fn inject(&mut self, mesh: &mut LocalMesh, fault: &Fault, active: &mut Active) -> anyhow::Result<()> {
        if fault.is_container_fault() {
            // Skip killed agents: their containers serve no calls, so the fault would test nothing.
            let up = |id: &&String| self.nodes.iter().any(|node| node.id == **id && !node.down);
            let nodes: Vec<&String> = fault.nodes.iter().filter(up).collect();
            let socket = DockerSection::default().socket;
            let disturbed = containers::disturb(&socket, &mesh.cluster, &nodes, fault.how, &mut self.rng);
            let (container, owner) = disturbed.await?;
            active.says = format!("{}: {container} of {owner}", active.says);
            active.owner = Some(owner);
            return Ok(());
        }
        if fault.how == Some(How::Reload) {
            let reloaded = self.indices(&fault.nodes);
            reloaded.iter().for_each(|at| self.nodes[*at].applied = None);
            return try_join_all(reloaded.iter().map(|at| mesh.nodes[*at].reload())).await.map(drop);
        }
        let doomed = mesh.nodes.iter_mut().filter(|node| fault.kind.ends_agent() && fault.nodes.contains(&node.id));
        try_join_all(doomed.map(|node| node.kill())).await?;
        for at in self.indices(&fault.nodes) {
            match fault.kind {
                Kind::Kill | Kind::Wipe => self.nodes[at].note_kill(&mesh.nodes[at], fault),
                Kind::Stop => {
                    let pid = mesh.nodes[at].pid().context("the agent is not running")?;
                    active.held.push(Hold::new(mesh, pid)?);
                    self.nodes[at].stopped = true;
                }
                Kind::Sick if fault.how == Some(How::Starve) => {
                    let pid = mesh.nodes[at].pid().context("the agent is not running")?;
                    active.held.push(Hold::starving(mesh, pid)?);
                }
                Kind::Disk => {
                    let ballast = mesh.nodes[at].data_dir.join("ballast");
                    active.ballast.push(ballast.clone());
                    disk::fill(&ballast).await?;
                }
                Kind::Engine => _ = self.relays.get(at).map(Relay::stall),
                Kind::Partition
                | Kind::Delay
                | Kind::Loss
                | Kind::Clock
                | Kind::Message
                | Kind::Memory
                | Kind::Update
                | Kind::Intent
                | Kind::Sick
                | Kind::Server => {}
            }
        }
        Ok(())
    }

    async fn end(&mut self, mesh: &mut LocalMesh, testbed: &mut impl Testbed, n: usize, log: &impl Fn(&str)) {
        self.disarm(mesh, n).await;
        self.tell_strike(n, log);
        let is_idle = self.is_waiting(n);
        let Some(active) = self.active.remove(&n) else { return };
        let mut fault = self.faults[n].clone();
        let Active {
            external,
            from_ms,
            mut says,
            mut failed,
            mut owner,
            applied_by,
            held,
            ballast,
            hit,
            refusal,
            broken,
            ..
        } = active;
        match testbed.end(n, mesh).await {
            Ok(effect) => {
                says.extend(effect.observed.map(|observed| format!(": {observed}")));
                owner = owner.or(effect.owner);
            }
            Err(error) => _ = failed.get_or_insert(format!("{error:#}")),
        }
        let missed = (0..self.nodes.len()).filter(|at| !applied_by.contains(at) && self.must_apply(*at, &fault));
        let missed: Vec<&str> = missed.map(|at| self.nodes[at].id.as_str()).collect();
        let unapplied =
            (!external && !missed.is_empty()).then(|| format!("{} did not apply the fault", missed.join(", ")));
        if is_idle {
            failed = unapplied.or(refusal).or_else(|| Some(fault.why_idle().to_owned()));
        } else if let Some(unapplied) = unapplied {
            says = format!("{says}: {unapplied}");
        }
        if fault.on.is_some() {
            says.extend((!hit.is_empty()).then(|| format!(": it hit {}", hit.join(", "))));
            fault.nodes = hit;
        }
        for held in held {
            held.release().await;
        }
        for ballast in ballast {
            if let Err(error) = std::fs::remove_file(&ballast) {
                failed.get_or_insert(format!("the file that fills the disk can't be removed: {error}"));
            }
        }
        for at in self.indices(&fault.nodes) {
            match fault.kind {
                _ if external || fault.how == Some(How::Reload) => {}
                Kind::Kill | Kind::Wipe => {
                    let wiped = if fault.kind == Kind::Wipe { disk::wipe(&mesh.nodes[at]) } else { Ok(()) };
                    if let Err(error) = wiped.and(mesh.start_agent(at)) {
                        failed.get_or_insert(format!("{error:#}"));
                    }
                    let node = &mut self.nodes[at];
                    (node.down, node.restarting, node.applied) = (false, Some(self.injected.len()), None);
                }
                Kind::Stop => self.nodes[at].stopped = false,
                Kind::Engine if fault.stalls_engine() => {
                    let still = self.active.keys().any(|n| self.stalls_engine_of(&self.faults[*n], at));
                    let lasted_ms = since(self.began).saturating_sub(from_ms);
                    if let Some(relay) = self.relays.get(at) {
                        if !still {
                            relay.resume();
                        }
                        let waited = relay.held_bytes();
                        says = format!("{says}: {waited} bytes had to wait");
                        if waited == 0 && lasted_ms >= PING_WITHIN_MS && !self.is_unavailable(at, &fault) {
                            failed.get_or_insert(format!("the stall held no bytes back in {lasted_ms} ms"));
                        }
                    }
                }
                _ => {}
            }
        }
        match &failed {
            None => log(&format!("over: {}", fault.kind.name())),
            Some(why) if is_idle => log(&format!("never struck: {says}: {why}")),
            Some(why) => log(&format!("failed: {says}: {why}")),
        }
        let to_ms = since(self.began);
        let nodes = owner.map_or(fault.nodes, |owner| vec![owner]);
        self.injected.push(InjectedFault { kind: fault.kind, nodes, says, from_ms, to_ms, failed, broken });
    }

    /// Sends changed fault tables to the agents, and restarts agents that have crashed.
    async fn sync_agents(&mut self, mesh: &mut LocalMesh) {
        for at in 0..self.nodes.len() {
            let exit = mesh.nodes[at].exit_status();
            self.notice_moment(mesh, at, exit).await;
            if self.nodes[at].down || self.nodes[at].stopped {
                continue;
            }
            if let Some(status) = exit {
                if !self.may_not_start(at) {
                    let id = &self.nodes[at].id;
                    self.crashes.push(format!("{id} exited unexpectedly at {} ms: {status}", since(self.began)));
                }
                // Restart the agent, so that the rest of the run can be judged.
                mesh.start_agent(at).ok();
                self.nodes[at].applied = None;
                continue;
            }
            if self.is_in_sync(at) {
                self.mark_applied(at);
                self.notice_hits(mesh, at).await;
                continue;
            }
            let wanted = self.wanted(at);
            let answer = mesh.nodes[at].client.send(Method::POST, PATH, Some(&wanted), APPLY_TIMEOUT).await;
            if answer.and_then(|answer| answer.ok()).is_ok() {
                let now = since(self.began);
                self.mark_applied(at);
                let is_calm = wanted == self.table(at, &[]);
                let node = &mut self.nodes[at];
                node.applied = (!is_calm).then_some(wanted);
                if let Some(injected) = node.restarting.take() {
                    self.injected[injected].to_ms = now;
                }
            }
        }
    }

    /// Waits until the running agents that a fault targets are in sync, at most for [`AGENT_WAIT`].
    async fn await_agents(&mut self, mesh: &mut LocalMesh, fault: &Fault) {
        let deadline = Instant::now() + AGENT_WAIT;
        let targeted = |node: &NodeState| {
            fault.nodes.contains(&node.id) && !fault.is_container_fault() && !node.down && !node.stopped
        };
        while Instant::now() < deadline
            && (0..self.nodes.len()).any(|at| targeted(&self.nodes[at]) && !self.is_in_sync(at))
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.sync_agents(mesh).await;
        }
    }

    /// Whether an agent has finished restarting and has applied its current fault table.
    fn is_in_sync(&self, at: usize) -> bool {
        let wanted = self.wanted(at);
        match &self.nodes[at].applied {
            Some(applied) => *applied == wanted,
            None => wanted == self.table(at, &[]) && self.nodes[at].restarting.is_none(),
        }
    }

    /// An agent is expected to refuse to start on a full disk.
    fn may_not_start(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        let mut on = self.active.keys().map(|n| &self.faults[*n]);
        node.restarting.is_some() && on.any(|fault| fault.kind == Kind::Disk && fault.nodes.contains(&node.id))
    }

    /// Records that an agent has applied its part of all active faults.
    fn mark_applied(&mut self, at: usize) {
        let mut active = std::mem::take(&mut self.active);
        for (n, fault) in &mut active {
            if self.must_apply(at, &self.faults[*n]) {
                fault.applied_by.insert(at);
            }
        }
        self.active = active;
    }

    /// Whether an agent must apply some part of the fault itself.
    fn must_apply(&self, at: usize, fault: &Fault) -> bool {
        let me = &self.nodes[at].id;
        match fault.kind {
            kind if matches!(kind, Kind::Clock | Kind::Message | Kind::Server) || fault.on.is_some() => {
                fault.nodes.contains(me)
            }
            Kind::Engine => self.relays.is_empty() && self.stalls_engine_of(fault, at),
            Kind::Sick if fault.how == Some(How::Runtime) => fault.nodes.contains(me),
            _ => self.nodes.iter().any(|peer| {
                fault.affects_link(me, &peer.id) || (fault.cuts_links() && fault.affects_link(&peer.id, me))
            }),
        }
    }

    /// The current fault table of a node. It lists every link, so that ended faults are cleared.
    fn wanted(&self, at: usize) -> FaultsRequest {
        let active = self
            .active
            .iter()
            .filter(|(_, active)| !active.external)
            .flat_map(|(n, active)| active.in_effect(&self.faults[*n]));
        // With Docker, the relay stalls the engine instead.
        self.table(at, &Vec::from_iter(active.filter(|fault| self.relays.is_empty() || fault.kind != Kind::Engine)))
    }

    fn table(&self, at: usize, active: &[Fault]) -> FaultsRequest {
        let nodes: Vec<_> = self.nodes.iter().map(|node| (node.id.clone(), node.address.clone())).collect();
        table::of(&self.nodes[at].id, &nodes, active)
    }

    fn stalls_engine_of(&self, fault: &Fault, at: usize) -> bool {
        fault.stalls_engine() && fault.nodes.contains(&self.nodes[at].id)
    }

    /// Whether the agent is killed or stopped during the fault.
    fn is_unavailable(&self, at: usize, meanwhile: &Fault) -> bool {
        let id = &self.nodes[at].id;
        self.faults.iter().any(|f| f.makes_unavailable() && f.overlaps(meanwhile) && f.nodes.contains(id))
    }

    fn indices(&self, ids: &[String]) -> Vec<usize> {
        let place = |id: &String| self.nodes.iter().position(|node| node.id == *id);
        ids.iter().filter_map(place).collect()
    }
}

#[cfg(test)]
mod tests;
