//! A mesh of simulated hosts, stepped by the caller. Between steps the caller can inspect nodes, send jobs to run on
//! their hosts, and inject faults.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, thread};

use embermesh_core::{Node as Core, Time};
use embermesh_node::Node;
use embermesh_store::{ActivationRecord, Store as _};
use embermesh_types::mesh_api::Member;
use parking_lot::Mutex;
use tempfile::TempDir;
use turmoil::Sim;

use super::engine::SimulatedEngine;
use super::enrol::Operator;
use super::host::{self, Host, Job, Loses, name_of};
use super::libc_overrides;
use super::observer::Observer;
use super::plan::Setting;
use super::runner::NAMESPACE;

/// Real time that one step of the simulation may take at most.
const STUCK: Duration = Duration::from_secs(30);

pub struct World {
    sim: Sim<'static>,
    hosts: Vec<Arc<Host>>,
    links: BTreeMap<(usize, usize), Link>,
    paused: Vec<bool>,
    observer: Arc<Observer>,
    seed: u64,
    steps: Arc<AtomicU64>,
    _folder: TempDir,
}

/// The active faults between two hosts. They are counted because they may overlap.
#[derive(Debug, Default, Clone, Copy)]
struct Link {
    held: u32,
    /// From the lower number to the higher, and back.
    cut: [u32; 2],
}

/// The future result of a job.
#[derive(Debug)]
pub struct Pending<T>(Arc<Mutex<Option<T>>>);

impl<T> Pending<T> {
    pub(super) fn take(&self) -> Option<T> {
        self.0.lock().take()
    }

    /// Whether the job has ended, or was lost with its host.
    pub(super) fn is_over(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

/// The reason why a wait failed.
pub type Missed = String;

impl World {
    /// Starts nodes that all join the first one. Call this on the thread that will step them.
    pub fn start(seed: u64, setting: &Setting, keeps_trace: bool) -> io::Result<Self> {
        note_panics();
        let folder = host::folder()?;
        let observer = Observer::new(keeps_trace);
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .enable_random_order()
            .simulation_duration(Duration::from_hours(24))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(setting.latency_ms))
            .tcp_capacity(4096)
            .udp_capacity(4096)
            .build();
        let mut hosts = Vec::new();
        let operator = setting.secured.then(Arc::<Operator>::default);
        for number in 0..setting.nodes.len() {
            let name = name_of(number);
            let own = folder.path().join(&name);
            let host =
                Host::new(number, sim.lookup(name.as_str()), own, seed, setting, observer.clone(), operator.clone());
            hosts.push(host.clone());
            sim.host(name, move || host.clone().run());
        }
        let steps = Arc::new(AtomicU64::new(0));
        watch(steps.clone(), seed);
        let (paused, links) = (vec![false; hosts.len()], BTreeMap::new());
        Ok(Self { sim, hosts, links, paused, observer, seed, steps, _folder: folder })
    }

    pub fn observer(&self) -> &Arc<Observer> {
        &self.observer
    }

    /// Since the simulation began.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Advances all hosts and the network by a millisecond.
    pub fn step(&mut self) -> Result<(), Missed> {
        let now = self.sim.elapsed();
        libc_overrides::set_elapsed(now);
        self.observer.set_now(now);
        for host in &self.hosts {
            host.engine.advance(now);
        }
        self.sim.step().map_err(|error| format!("a host ended: {error}"))?;
        self.steps.fetch_add(1, Ordering::Relaxed);
        if let Some(panic) = PANIC.take() {
            return Err(format!("a task of a node panicked: {panic}"));
        }
        self.observer.violation().map_or(Ok(()), Err)
    }

    /// Steps until the condition holds, and returns the time taken.
    pub fn until(
        &mut self,
        what: &str,
        within: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<Duration, Missed> {
        let began = self.elapsed();
        while !holds(self) {
            if self.elapsed() - began > within {
                return Err(format!("seed {}: not within {within:?}: {what}\n{}", self.seed, self.describe()));
            }
            self.step()?;
        }
        Ok(self.elapsed() - began)
    }

    /// Steps for the given time.
    pub fn pass(&mut self, time: Duration) -> Result<(), Missed> {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Has a job done on the node's own host, if the node is up.
    pub fn begin<T, F>(&self, node: usize, job: impl FnOnce(Node) -> F + Send + 'static) -> Option<Pending<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let brought = Arc::new(Mutex::new(None));
        let result = brought.clone();
        let job: Job = Box::new(move |node| {
            let job = job(node);
            Box::pin(async move {
                let value = job.await;
                *result.lock() = Some(value);
            })
        });
        self.hosts[node].send(job).then_some(Pending(brought))
    }

    pub fn end<T>(&mut self, what: &str, within: Duration, pending: Option<Pending<T>>) -> Result<T, Missed> {
        let Some(pending) = pending else { return Err(format!("{what}: the node is down")) };
        let mut brought = None;
        self.until(what, within, |_| {
            brought = pending.take();
            brought.is_some()
        })?;
        brought.ok_or_else(|| what.to_owned())
    }

    pub fn node(&self, node: usize) -> Option<Node> {
        self.hosts[node].node()
    }

    pub fn engine(&self, node: usize) -> &SimulatedEngine {
        &self.hosts[node].engine
    }

    pub(super) fn host(&self, node: usize) -> &Host {
        &self.hosts[node]
    }

    /// The activation's record on each disk that has one.
    pub fn records_of(&self, activation: &str) -> Vec<ActivationRecord> {
        self.hosts.iter().filter_map(|host| host.store().activation(NAMESPACE, activation).ok()?).collect()
    }

    /// Begins to record the datagrams that the node sends, and returns the previous recording.
    pub fn record_gossip(&self, node: usize) -> Vec<Vec<u8>> {
        self.hosts[node].datagrams.record()
    }

    /// Moves the host's wall clock, from its node's next start on.
    pub fn shift_wall_clock(&self, node: usize, seconds: i64) {
        self.hosts[node].shift_wall_clock(seconds);
    }

    pub fn nodes(&self) -> usize {
        self.hosts.len()
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|node| self.hosts[*node].node().is_some()).collect()
    }

    pub(super) fn has_lost_disk(&self) -> bool {
        self.hosts.iter().any(|host| host.has_lost_disk())
    }

    pub(super) fn is_paused(&self, node: usize) -> bool {
        self.paused[node]
    }

    /// Cuts or restores one direction of a link. Overlapping cuts must each be restored.
    pub fn cut(&mut self, from: usize, to: usize, cut: bool) {
        let way = usize::from(from > to);
        self.change_link(from, to, |link| count(&mut link.cut[way], cut));
    }

    /// Holds back all messages between two hosts, or releases them.
    pub fn hold(&mut self, a: usize, b: usize, held: bool) {
        self.change_link(a, b, |link| count(&mut link.held, held));
    }

    fn change_link(&mut self, a: usize, b: usize, change: impl FnOnce(&mut Link)) {
        if a == b {
            return;
        }
        let (low, high) = (a.min(b), a.max(b));
        let link = self.links.entry((low, high)).or_default();
        change(link);
        let (name_low, name_high) = (name_of(low), name_of(high));
        // Release held messages before applying cuts: turmoil keeps only one state per link.
        self.sim.release(name_low.as_str(), name_high.as_str());
        if link.held > 0 {
            self.sim.hold(name_low.as_str(), name_high.as_str());
            return;
        }
        if link.cut[0] > 0 {
            self.sim.partition_oneway(name_low.as_str(), name_high.as_str());
        }
        if link.cut[1] > 0 {
            self.sim.partition_oneway(name_high.as_str(), name_low.as_str());
        }
    }

    /// Cuts or restores all links of one host.
    pub fn isolate(&mut self, node: usize, cut: bool) {
        for other in (0..self.hosts.len()).filter(|other| *other != node) {
            self.cut(node, other, cut);
            self.cut(other, node, cut);
        }
    }

    /// Breaks or repairs the node's gossip sockets.
    pub fn break_gossip(&self, node: usize, broken: bool) {
        self.hosts[node].datagrams.break_down(broken);
    }

    /// Sets whether the node's disk is full.
    pub fn fill_disk(&self, node: usize, full: bool) {
        self.hosts[node].store().set_full(full);
    }

    /// Approximates SIGSTOP: no messages pass to or from the node, and its clock stops and later jumps.
    pub(super) fn pause(&mut self, node: usize, paused: bool) {
        if self.paused[node] == paused {
            return;
        }
        self.paused[node] = paused;
        self.hosts[node].set_paused(paused);
        self.observer.set_paused(&self.hosts[node].name, paused);
        for other in (0..self.hosts.len()).filter(|other| *other != node) {
            self.hold(node, other, paused);
        }
    }

    /// Crashes the host's process.
    pub fn crash(&mut self, node: usize, loses: Loses) {
        self.pause(node, false);
        if loses == Loses::Everything {
            // Random faults overlap, so the other copy may be stale. The scenarios lose disks one at a time.
            let store = self.hosts[node].store();
            self.observer.forget_promises(|id| store.answers_for(id));
        }
        self.observer.give_up(|_, at| at == node);
        self.hosts[node].forget_node();
        self.sim.crash(name_of(node));
        self.hosts[node].crashed(loses);
    }

    /// Restarts the host's process.
    pub fn restart(&mut self, node: usize) {
        self.observer.give_up(|_, at| at == node);
        self.hosts[node].forget_node();
        self.sim.bounce(name_of(node));
    }

    /// The cores of all nodes that are up and not paused, each with what its clock shows.
    pub(super) fn cores(&self) -> Vec<(Core, Time)> {
        let up = (0..self.hosts.len()).filter(|node| !self.paused[*node]);
        // From outside a host's runtime its clock seems to be a step behind.
        let of = |core: &Core, now: Time| (core.clone(), now.max(core.now()));
        up.filter_map(|node| Some(self.hosts[node].node()?.look(of))).collect()
    }

    /// Whether every running node sees exactly these nodes as live, and all see them alike.
    pub fn agree_on_live(&self, live: &[usize]) -> bool {
        let views: Vec<Vec<Member>> = self.running().into_iter().map(|node| self.live_seen_by(node)).collect();
        let mut names: Vec<String> = live.iter().map(|node| name_of(*node)).collect();
        // As members are listed.
        names.sort_unstable();
        views.iter().all(|view| view.iter().map(|m| &m.node_id).eq(&names))
            && views.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// The number of actions for which `node` believes that `other` has a container with free slots.
    pub fn free_at(&self, node: usize, other: usize) -> usize {
        let of = |node| self.node(node).map(|node| node.look(|core, _| core.clone()));
        let (Some(core), Some(other)) = (of(node), of(other)) else { return 0 };
        let view = core.peers().view_of(other.id(), other.epoch()).into_iter().flatten();
        view.filter(|(_, advert)| advert.free_bucket > 0).count()
    }

    /// How that node sees another: `live`, `dead`…
    pub fn state_seen_by(&self, node: usize, other: usize) -> Option<String> {
        let members = self.node(node)?.members().members;
        members.into_iter().find(|m| m.node_id == name_of(other)).map(|m| m.state)
    }

    /// The live members as `node` sees them, without the fields that depend on the observer.
    fn live_seen_by(&self, node: usize) -> Vec<Member> {
        let members = self.node(node).map(|node| node.members().members).unwrap_or_default();
        let live = members.into_iter().filter(|m| m.state == "live");
        live.map(|m| Member { rtt_us: 0, is_self: false, ailments: Vec::new(), ..m }).collect()
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!("at {:?}\n", self.elapsed());
        for node in self.running() {
            let (name, Some(node)) = (name_of(node), self.node(node)) else { continue };
            for member in node.members().members {
                text += &format!("{name} sees {} as {} at {}\n", member.node_id, member.state, member.mesh_addr);
            }
            text += &format!("{name} {:?}\n{name} {:?}\n", node.leases(), node.status());
        }
        text
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("seed", &self.seed).field("elapsed", &self.elapsed()).finish_non_exhaustive()
    }
}

impl Drop for World {
    /// Drops the nodes first, so that the hosts' shutdown has nothing to wait for.
    fn drop(&mut self) {
        self.hosts.iter().for_each(|host| host.forget_node());
    }
}

fn count(faults: &mut u32, more: bool) {
    *faults = if more { *faults + 1 } else { faults.saturating_sub(1) };
}

/// Starts a real-time watchdog. A spinning task stops simulated time, so no simulated deadline can detect it.
fn watch(steps: Arc<AtomicU64>, seed: u64) {
    thread::spawn(move || {
        let mut seen = u64::MAX;
        // The other handle is the world's.
        while Arc::strong_count(&steps) > 1 {
            let now = steps.load(Ordering::Relaxed);
            if now == seen {
                // Bypass the test harness, which captures output until the test ends.
                let _ = writeln!(io::stderr(), "seed {seed}: no step in {STUCK:?}: a task spins without waiting");
                std::process::abort();
            }
            seen = now;
            thread::sleep(STUCK);
        }
    });
}

thread_local! {
    /// The panic on this thread. All hosts of a simulation run on the thread that steps it.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Records panics. A panic in a spawned task ends only that task and would otherwise go unnoticed.
fn note_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|panic| *panic = Some(info.to_string()));
            before(info);
        }));
    });
}
