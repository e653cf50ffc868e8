//! Several agents that form one mesh.

use std::collections::BTreeSet;
use std::ops::Index;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs, thread};

use embermesh_node::telemetry::history;
use nix::sys::signal::Signal;
use serde_json::json;

use super::api::action_path;
use super::{Agent, POLL_INTERVAL, Place, SOON, Settings, Start as _, at_once, until};

/// All nodes must see each other within this time after a fault.
const HEALED: Duration = Duration::from_secs(10);
/// The timeout of one poll. If a poll takes longer, the machine was stalled, and the excess does not count.
const LONGEST_LOOK: Duration = Duration::from_secs(1);
/// Polling all nodes takes less than this, unless the machine is stalled.
const QUICK_LOOK: Duration = Duration::from_millis(200);
/// How many lines of each agent's log and history a failed test shows.
const LAST_LINES: usize = 80;

/// How a mesh is set up: nodes `n1`, `n2` …, all alike unless said otherwise.
#[derive(Debug)]
pub(crate) struct Plan {
    place: Place,
    nodes: Vec<Settings>,
}

/// Agents that know each other. `mesh[1]` is node `n1`.
#[derive(Debug)]
pub(crate) struct Mesh {
    pub(crate) agents: Vec<Agent>,
    pub(crate) place: Place,
}

impl Plan {
    pub(crate) fn nodes(count: usize) -> Self {
        let place = Place::new();
        let nodes = (1..=count).map(|number| Settings::new(&place, &format!("n{number}"))).collect();
        Self { place, nodes }
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.place.cluster
    }

    /// Changes each node's settings.
    pub(crate) fn each(mut self, change: impl Fn(Settings) -> Settings) -> Self {
        self.nodes = self.nodes.into_iter().map(change).collect();
        self
    }

    /// A configuration key's environment variable, at all nodes.
    pub(crate) fn set(self, name: &'static str, value: &str) -> Self {
        self.each(|node| node.set(name, value))
    }

    /// An argument of the agent's command line, at all nodes.
    pub(crate) fn arg(self, arg: &str) -> Self {
        self.each(|node| node.arg(arg))
    }

    /// Memory for containers, at all nodes.
    pub(crate) fn memory(mut self, memory: &str) -> Self {
        self.nodes.iter_mut().for_each(|node| memory.clone_into(&mut node.memory));
        self
    }

    /// For tests that fill a node with the limits of small containers.
    pub(crate) fn charging_limits(self) -> Self {
        self.set("EMBERMESH_ENGINE_CHARGE", "limit")
    }

    /// Memory for containers, at one node.
    pub(crate) fn memory_of(mut self, number: usize, memory: &str) -> Self {
        memory.clone_into(&mut self.nodes[number - 1].memory);
        self
    }

    /// Starts the first node, then all others in parallel. Waits until all nodes see each other.
    #[track_caller]
    pub(crate) fn start(self) -> Mesh {
        let Self { place, nodes } = self;
        let mut nodes = nodes.into_iter();
        let mut mesh = Mesh { agents: vec![nodes.next().unwrap().start()], place };
        let seed = mesh[1].mesh_addr();
        let others: Vec<Settings> = nodes.map(|node| Settings { join: vec![seed], ..node }).collect();
        let started: Vec<_> = thread::scope(|scope| {
            let starts: Vec<_> = others.into_iter().map(|node| scope.spawn(move || node.start())).collect();
            starts.into_iter().map(|start| start.join()).collect()
        });
        mesh.agents.extend(started.into_iter().map(|agent| agent.unwrap()));
        mesh.await_all_live();
        mesh
    }
}

impl Mesh {
    #[track_caller]
    pub(crate) fn of(count: usize) -> Self {
        Plan::nodes(count).start()
    }

    /// One more node, which joins the first.
    #[track_caller]
    pub(crate) fn add(&mut self, id: &str) {
        let settings = Settings { join: vec![self[1].mesh_addr()], ..Settings::new(&self.place, id) };
        self.agents.push(settings.start());
        self.await_all_live();
    }

    /// Restarts a node, with the next node as its seed.
    #[track_caller]
    pub(crate) fn rejoin(&mut self, number: usize) {
        self.agent(number).settings.join = vec![self[number % self.agents.len() + 1].mesh_addr()];
        self.agent(number).restart();
    }

    /// Waits until all nodes know the action.
    #[track_caller]
    pub(crate) fn await_action(&self, name: &str) {
        until("the action is known", || self.agents.iter().all(|agent| agent.get(&action_path(name)).status == 200));
    }

    /// Waits until every agent sees all of them.
    #[track_caller]
    pub(crate) fn await_all_live(&self) {
        until("everybody sees everybody", || self.all_live(SOON));
    }

    /// Like `await_all_live`, with the time limit for healing after a fault.
    #[track_caller]
    pub(crate) fn heals(&self, after: &str) {
        healed(&format!("everybody sees everybody again after {after}"), |patience| self.all_live(patience));
    }

    /// `patience` is the timeout for all agents together.
    fn all_live(&self, patience: Duration) -> bool {
        let began = Instant::now();
        self.agents.iter().all(|agent| {
            let left = patience.saturating_sub(began.elapsed()).max(POLL_INTERVAL);
            let members = agent.members_within(left);
            self.agents.iter().all(|other| members.contains(&(other.id().to_owned(), "live".to_owned())))
        })
    }

    /// Whether a node counts another one as `live`, `dead` …
    pub(crate) fn sees(&self, at: usize, peer: &str, state: &str) -> bool {
        self[at].member_state(peer).as_deref() == Some(state)
    }

    /// Uses all containers of the action once, waits until they idle out, and asserts that the last copy stayed
    /// longest. The others are due half of `idle_timeout` earlier. The assertion allows half of that for late pauses
    /// and rounds, plus the time that the machine was stalled.
    #[track_caller]
    pub(crate) fn expect_one_kept_longest(&self, action: &str, idle_timeout: Duration) {
        // A node prefers its own containers.
        let owners = self.agents.iter().flat_map(|agent| agent.containers().into_iter().map(move |_| agent));
        let owners: Vec<&Agent> = owners.collect();
        at_once(owners.len(), |n| owners[n].run(action, &json!({"ms": 300})));
        // Ask the owners, because the engine may be slow to remove a container.
        let mut alone: Option<(Instant, Instant)> = None;
        let (mut looked, mut stood_still) = (Instant::now(), Duration::ZERO);
        until("all copies have idled out", || {
            let containers = self.agents.iter().flat_map(|agent| agent.containers());
            let left = containers.filter(|container| container["state"] != "removing").count();
            let now = Instant::now();
            stood_still += (now - looked).saturating_sub(QUICK_LOOK);
            looked = now;
            if left == 1 {
                alone.get_or_insert((now, now)).1 = now;
            }
            left == 0
        });
        let alone = alone.map_or(Duration::ZERO, |(from, to)| to - from);
        assert!(
            alone + stood_still > idle_timeout / 4,
            "of {idle_timeout:?} the last copy was alone for {alone:?}, and the machine stood still for {stood_still:?}"
        );
    }

    /// Waits until node `at` has received an advert of `owner`. Without one it would ask the action's home, which may
    /// be slow on a busy machine.
    #[track_caller]
    pub(crate) fn hears_of_container(&self, at: usize, owner: usize) {
        let heard = format!(r#""advert_taken":{{"peer":"{}""#, self[owner].id());
        let history = self[at].history();
        until("it is heard of", || fs::read_to_string(history).is_ok_and(|told| told.contains(&heard)));
    }

    pub(crate) fn agent(&mut self, number: usize) -> &mut Agent {
        &mut self.agents[number - 1]
    }

    fn end(&mut self) {
        let running: Vec<&mut Agent> = self.agents.iter_mut().filter_map(|a| a.runs().then_some(a)).collect();
        running.iter().for_each(|agent| agent.signal(Signal::SIGTERM));
        running.into_iter().for_each(Agent::expect_clean_end);
        for agent in self.agents.iter().filter(|agent| !agent.was_killed()) {
            assert_eq!(agent.container_folders(), Vec::<String>::new(), "{} left containers behind", agent.id());
        }
        self.place.expect_no_processes();
        self.judge();
    }

    /// Checks the protocol's invariants against the histories of all nodes.
    #[track_caller]
    fn judge(&self) {
        let histories: BTreeSet<_> = self.agents.iter().map(|agent| agent.history().clone()).collect();
        let judgement = history::judge(&Vec::from_iter(histories)).unwrap();
        let cut_off = |agent: &&Agent| judgement.unfinished.contains(agent.history()) && !agent.was_killed();
        if let Some(agent) = self.agents.iter().find(cut_off) {
            panic!("the history of {} lacks its end, and it was not killed", agent.id());
        }
        // Tests stop or bend clocks far beyond the bound that these two assume.
        let is_excused = |name: &str| name.starts_with("L1b_") || name.starts_with("L3_");
        let has_wrong_clock = self.agents.iter().any(|agent| agent.has_wrong_clock.load(Relaxed));
        let violations = judgement.violations.iter().filter(|(_, v)| !(has_wrong_clock && is_excused(v.invariant)));
        let violations: Vec<String> = violations.map(|(_, violation)| violation.to_string()).collect();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        assert!(!judgement.records.is_empty(), "the nodes have told nothing");
    }
}

/// Waits until `holds`, with the time limit for healing after a fault. `holds` gets the timeout of one poll.
#[track_caller]
pub(crate) fn healed(what: &str, mut holds: impl FnMut(Duration) -> bool) {
    let mut took = Duration::ZERO;
    let mut looked = Instant::now();
    while !holds(LONGEST_LOOK) {
        assert!(took < HEALED, "not within {HEALED:?}: {what}");
        thread::sleep(POLL_INTERVAL);
        took += looked.elapsed().min(LONGEST_LOOK);
        looked = Instant::now();
    }
}

impl Index<usize> for Mesh {
    type Output = Agent;

    fn index(&self, number: usize) -> &Agent {
        &self.agents[number - 1]
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        if !thread::panicking() {
            return self.end();
        }
        for agent in &self.agents {
            show_end(&format!("log of {}", agent.id()), &agent.log());
            let history = fs::read(agent.history()).unwrap_or_default();
            show_end(&format!("history of {}", agent.id()), &String::from_utf8_lossy(&history));
        }
    }
}

fn show_end(what: &str, text: &str) {
    let skipped = text.lines().count().saturating_sub(LAST_LINES);
    eprintln!("--- {what}, without its first {skipped} lines");
    text.lines().skip(skipped).for_each(|line| eprintln!("{line}"));
}
