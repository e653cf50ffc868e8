//! One simulated host. It runs a production node on simulated parts, across restarts.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{env, fs, io, iter, process};

use embermesh_core::policy::Policies;
use embermesh_engine::SharedLimit;
use embermesh_host::blocking::Blocking;
use embermesh_host::clock::Clock;
use embermesh_host::data_dir::DataDir;
use embermesh_node::config::{
    ByteSize, ChargePolicy, EngineSection, GossipSection, ListenSection, NodeConfig, NodeSection,
};
use embermesh_node::operate::faults::Faults;
use embermesh_node::security::trust::enrol::Enrolment;
use embermesh_node::{Dependencies, Node};
use embermesh_types::fault_api::FaultsRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use super::engine::SimulatedEngine;
use super::enrol::Operator;
use super::net::{SimulatedDatagrams, SimulatedNet};
use super::observer::Observer;
use super::plan::{NodeSetting, Setting};
use super::store::SimulatedStore;
use crate::rng::Rng;

const MESH_PORT: u16 = 7411;
const CLUSTER: &str = "simulation";
/// The most attempts to start a node.
const MOST_STARTS: u32 = 100;
const NEXT_START: Duration = Duration::from_millis(500);
/// Jobs that wait for their host's next turn.
const MOST_JOBS: usize = 1024;

#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) engine: SimulatedEngine,
    pub(super) datagrams: SimulatedDatagrams,
    config: NodeConfig,
    /// Set in a secured mesh.
    operator: Option<Arc<Operator>>,
    observer: Arc<Observer>,
    state: Mutex<State>,
    stop: Notify,
}

#[derive(Debug)]
struct State {
    setting: NodeSetting,
    store: Arc<SimulatedStore>,
    running: Option<Running>,
    /// Data folders so far.
    folders: u32,
    has_left: bool,
    /// Its next stop is for a restart.
    reloads: bool,
    random: Rng,
    /// The faults that the node applies itself, also after a restart.
    table: FaultsRequest,
}

#[derive(Debug)]
struct Running {
    node: Node,
    clock: Clock,
    faults: Arc<Faults>,
    jobs: mpsc::Sender<Job>,
}

pub(super) type Job = Box<dyn FnOnce(Node) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

impl Host {
    /// `folder` belongs to this host alone. Nodes join through the first node, and through a second if they will never
    /// reach it.
    pub(super) fn new(
        number: usize,
        address: IpAddr,
        folder: PathBuf,
        seed: u64,
        setting: &Setting,
        observer: Arc<Observer>,
        operator: Option<Arc<Operator>>,
    ) -> Arc<Self> {
        let name = name_of(number);
        let mut random = Rng::new(seed, &name);
        let own = setting.nodes[number];
        let limit = (own.swap_mb > 0).then_some(SharedLimit { memory_mb: own.memory_mb, swap_mb: own.swap_mb });
        let engine = SimulatedEngine::new(setting.adopts, limit, Rng::new(random.next(), "engine"), observer.clone());
        let config = NodeConfig {
            join: joins_by(number, setting).map(|node| format!("{}:{MESH_PORT}", name_of(node))).collect(),
            node: NodeSection {
                id: name.clone(),
                data_dir: folder,
                cluster: CLUSTER.to_owned(),
                ..NodeSection::default()
            },
            listen: ListenSection {
                mesh: SocketAddr::from(([0, 0, 0, 0], MESH_PORT)),
                advertise: Some(SocketAddr::new(address, MESH_PORT)),
                insecure: true,
                ..ListenSection::default()
            },
            engine: EngineSection {
                memory: Some(ByteSize::mib(own.memory_mb)),
                charge: if setting.charges_use { ChargePolicy::Use } else { ChargePolicy::Limit },
                swap: Some(ByteSize::mib(own.swap_mb)),
                // The engine measures no stem cell, so each is charged its whole limit.
                cell_memory: Some(ByteSize::mib(own.memory_mb / 2)),
                ..EngineSection::default()
            },
            gossip: GossipSection { interval: setting.gossip },
            protocol: setting.protocol.clone(),
            journal: setting.journal.clone(),
            limits: setting.limits.clone(),
            ..NodeConfig::default()
        };
        let datagrams = SimulatedDatagrams::default();
        let store = SimulatedStore::new(Rng::new(random.next(), "disk"));
        let state = State {
            setting: own,
            store,
            running: None,
            folders: 0,
            has_left: false,
            reloads: false,
            random,
            table: FaultsRequest::default(),
        };
        let (state, stop) = (Mutex::new(state), Notify::new());
        Arc::new(Self { name, engine, datagrams, config, operator, observer, state, stop })
    }

    /// The host's main task: starts the node, retrying on failure, and serves until it shuts down.
    pub(super) async fn run(self: Arc<Self>) -> turmoil::Result {
        for _ in 0..MOST_STARTS {
            match self.start().await {
                Ok((node, jobs)) => {
                    self.serve(node, jobs).await;
                    return Ok(());
                }
                Err(error) => self.observer.trace(&format!("{} can't start: {error}", self.name)),
            }
            sleep(NEXT_START).await;
        }
        Err(format!("{} did not start in {MOST_STARTS} tries", self.name).into())
    }

    async fn start(&self) -> Result<(Node, mpsc::Receiver<Job>), Box<dyn std::error::Error>> {
        let setting = self.state().setting;
        let clock = Clock::with_drift(setting.drift_ppm).with_wall_off(setting.wall_off_us());
        let (store, folder) = {
            let state = self.state();
            (state.store.clone(), self.config.node.data_dir.join(state.folders.to_string()))
        };
        fs::create_dir_all(&folder)?;
        let config = NodeConfig {
            node: NodeSection { data_dir: folder.clone(), ..self.config.node.clone() },
            ..self.config.clone()
        };
        config.validate()?;
        let locks = self.config.node.data_dir.join("locks");
        let data_dir = DataDir::open_with(&folder, &config.node.id, &config.node.cluster, &[locks])?;
        if let Some(operator) = &self.operator {
            let lost_disk = self.has_lost_disk();
            operator
                .enrol(Enrolment { config: &config, folder: &data_dir, now_ms: clock.wall_us() / 1000 }, lost_disk)
                .await?;
        }
        // The nemesis looks for sprung traps after each step.
        let faults = Faults::new(clock.clone(), self.state().random.next(), drop);
        let dependencies = Dependencies {
            engine: Arc::new(self.engine.clone()),
            store,
            net: Arc::new(SimulatedNet),
            datagrams: Arc::new(self.datagrams.clone()),
            clock: clock.clone(),
            data_dir,
            faults: Some(faults.clone()),
            blocking: Blocking::Inline,
            history: Some(self.observer.clone()),

            check_code: |_, _, _| Ok(()),
            policies: Policies::default(),
            // The run goes on, and reports the panic as a violation.
            on_core_panic: || {},
        };
        self.engine.agent_starts();
        let node = Node::start(config, dependencies).await?;
        if let Some(operator) = &self.operator {
            operator.back_up(&node);
        }
        node.change_faults(self.state().table.clone())?;
        let (jobs, queue) = mpsc::channel(MOST_JOBS);
        self.state().running = Some(Running { node: node.clone(), clock, faults, jobs });
        Ok((node, queue))
    }

    /// Runs jobs until the node is asked to shut down or shuts down by itself.
    async fn serve(&self, node: Node, mut jobs: mpsc::Receiver<Job>) {
        loop {
            tokio::select! {
                biased;
                () = self.stop.notified() => break,
                why = node.left() => {
                    self.observer.trace(&format!("{} goes: {why:?}", self.name));
                    self.state().has_left = true;
                    break;
                }
                job = jobs.recv() => match job {
                    Some(job) => drop(tokio::spawn(job(node.clone()))),
                    None => break,
                },
            }
        }
        // The nemesis brings it back soon or late, whatever it expects.
        let reloads = std::mem::take(&mut self.state().reloads);
        let expects_restart = reloads || self.state().random.chance(50);
        if expects_restart { node.shutdown_for_restart() } else { node.shutdown() }.await;
        self.observer.trace(&format!("{} is down", self.name));
        self.state().running = None;
    }

    /// Handles a crash, which may lose the last writes or the whole disk.
    pub(super) fn crashed(&self, loses: Loses) {
        let mut state = self.state();
        state.running = None;
        self.engine.agent_died();
        match loses {
            Loses::Nothing => {}
            Loses::LastWrites => {
                state.store.lose_unsynced();
                self.engine.clear();
            }
            Loses::Everything => {
                state.store = SimulatedStore::new(Rng::new(state.random.next(), "disk"));
                state.folders += 1;
                self.engine.clear();
            }
        }
    }

    /// Drops the node, so that the host's shutdown does not wait for it.
    pub(super) fn forget_node(&self) {
        let running = self.state().running.take();
        drop(running);
    }

    /// Ends the node as a service manager does.
    pub(super) fn stop(&self) {
        self.stop.notify_one();
    }

    /// The caller starts the next agent once this one is down.
    pub(super) fn reload(&self) {
        self.state().reloads = true;
        self.stop();
    }

    pub(super) fn has_left(&self) -> bool {
        self.state().has_left
    }

    /// Suspends or resumes the process. On resuming, its clock jumps by the time that has passed.
    pub(super) fn set_paused(&self, paused: bool) {
        self.engine.set_agent_stopped(paused);
        if let Some(running) = &self.state().running {
            running.clock.stand_still(paused);
            running.node.clock_changed();
        }
    }

    /// Without a fault on it, the clock has its host's own drift.
    pub(super) fn set_table(&self, mut table: FaultsRequest) {
        table.clock_drift_ppm = table.clock_drift_ppm.filter(|ppm| *ppm != 0).or(Some(self.state().setting.drift_ppm));
        if std::mem::replace(&mut self.state().table, table.clone()) != table {
            let observer = self.observer.clone();
            self.send(Box::new(|node| {
                Box::pin(
                    async move { node.change_faults(table).unwrap_or_else(|error| observer.abort(error.to_string())) },
                )
            }));
        }
    }

    pub(super) fn has_sprung_trap(&self) -> bool {
        self.state().running.as_ref().is_some_and(|running| running.faults.sprung().is_some())
    }

    pub(super) fn mesh_addr(&self) -> SocketAddr {
        self.config.listen.advertised()
    }

    pub(super) fn shift_wall_clock(&self, seconds: i64) {
        self.state().setting.wall_off_s += seconds;
    }

    /// What its wall clock shows, apart from drift.
    pub(super) fn wall_ms(&self) -> u64 {
        let true_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        true_ms.saturating_add_signed(self.state().setting.wall_off_s * 1_000)
    }

    pub(super) fn has_lost_disk(&self) -> bool {
        self.state().folders > 0
    }

    pub(super) fn store(&self) -> Arc<SimulatedStore> {
        self.state().store.clone()
    }

    pub(super) fn node(&self) -> Option<Node> {
        self.state().running.as_ref().map(|running| running.node.clone())
    }

    /// Queues a job on this host. Returns false if the node is down or the queue is full.
    pub(super) fn send(&self, job: Job) -> bool {
        self.state().running.as_ref().is_some_and(|running| running.jobs.try_send(job).is_ok())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// `n1` is the first.
pub fn name_of(number: usize) -> String {
    format!("n{}", number + 1)
}

/// The data that a crash loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loses {
    Nothing,
    LastWrites,
    Everything,
}

/// The nodes to join through: the first, and another if the link to the first stays cut. A node with a new disk knows
/// only these.
fn joins_by(number: usize, setting: &Setting) -> impl Iterator<Item = usize> {
    let unheard = setting.frozen == Some((number, 0));
    let others = (0..setting.nodes.len()).filter(move |node| *node != number);
    others.take(if number == 0 { 0 } else { 1 + usize::from(unheard) })
}

/// A temporary folder for the data of all hosts. Its name is not random, because all randomness here comes from the
/// seed. Processes would try the same names, and one that had to retry would play the seed differently.
pub(super) fn folder() -> io::Result<tempfile::TempDir> {
    static FOLDERS: AtomicU32 = AtomicU32::new(0);
    let name = || {
        let number = FOLDERS.fetch_add(1, Ordering::Relaxed);
        format!("embermesh-simulation-{}-{number}", process::id())
    };
    // A killed process may have left folders behind.
    let is_free = |name: &String| !env::temp_dir().join(name).exists();
    let name = iter::repeat_with(name).find(is_free).unwrap_or_default();
    tempfile::Builder::new().prefix(&name).rand_bytes(0).tempdir()
}
