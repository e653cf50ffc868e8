//! A running node: its state, startup and shutdown. Each sibling module adds an `impl Node` for its own subject.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_core::copies::FolderId;
use embermesh_core::history::{Record, What};
use embermesh_core::output::{DrainEnd, Event};
use embermesh_core::{ContainerId, Epoch, NodeId, Time};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::actions::copies::Intake;
use crate::activation_id::Mark;
use crate::api::{ApiCertificate, CertificateError};
use crate::api_keys::Authenticator;
use crate::api_keys::host_key::HostKeyError;
use crate::api_types;
use crate::blocking::Blocking;
use crate::clock::Clock;
use crate::config::{LimitsSection, NodeConfig};
use crate::container_filter::ContainerFilter;
use crate::containers::Engine;
use crate::data_dir::{DataDir, DataDirError};
use crate::driver::Driver;
use crate::duplicate_id::{self, Taken};
use crate::faults::Faults;
use crate::gossip::{Datagrams, Gossip, GossipConfig, GossipError};
use crate::gossip_state::Publisher;
use crate::history::{HistoryError, HistoryFile, HistorySink};
use crate::known_peers::{is_alone, kept_peers};
use crate::links::Links;
use crate::local_containers::OwnedTable;
use crate::logbook::LogBook;
use crate::metrics::Metrics;
use crate::net::Net;
use crate::operate::departure::Departure;
use crate::peers::{About, Peers};
use crate::records::RecordTurns;
use crate::registry::{Registry, RegistryLimits};
use crate::replication::{self, Replication};
use crate::rpc::server::RunsForPeers;
use crate::sequence::Sequences;
use crate::specs::Specs;
use crate::store::journal::JournalOptions;
use crate::store::{CodeError, CodeStore, Journal, RecordWriter, Store, StoreError, WriterOptions};
use crate::trust::sealed::SealedDatagrams;
use crate::trust::upkeep::{self, Upkeep};
use crate::trust::{Dialer, Keyring, Trust, TrustError};

/// How many events a slow subscriber may lag behind.
const EVENT_BACKLOG: usize = 1024;
const GOSSIP_EVENT_BACKLOG: usize = 1024;
/// The minimum time before gossip forgets a dead node.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(600);
/// How often the node publishes its slowly changing facts and starts due registry exchanges.
const FACTS_EVERY: Duration = Duration::from_millis(500);
/// The retry interval for storing registry entries received from peers.
const STORE_AGAIN: Duration = Duration::from_secs(5);
/// Code that no action has used for this long is removed at startup.
const UNUSED_CODE: Duration = Duration::from_secs(24 * 3600);

/// A running node; clones are handles to the same one.
#[derive(Debug, Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    id: NodeId,
    epoch: Epoch,
    config: NodeConfig,
    instance: String,
    memory_mb: u64,
    mesh: SocketAddr,
    api: SocketAddr,
    started: Instant,
    driver: Driver,
    history: Option<Arc<dyn HistorySink>>,
    engine: Arc<dyn Engine>,
    registry: Registry,
    codes: CodeStore,
    code_intake: Intake,
    /// Whether the code of some actions was missing at startup.
    lacked_code: bool,
    records: RecordWriter,
    record_turns: RecordTurns,
    /// The suffix of this node's activation ids.
    mark: Mark,
    journal: Journal,
    replication: Replication,
    peers: Arc<Peers>,
    trust: Option<Arc<Trust>>,
    authenticator: Option<Arc<Authenticator>>,
    links: Links,
    departure: Departure,
    gossip: OnceLock<Gossip>,
    logbook: Arc<LogBook>,
    owned: OwnedTable,
    runs_for_peers: RunsForPeers,
    sequences: Sequences,
    specs: Specs,
    publisher: Publisher,
    /// Held while registry entries received from peers are written to disk.
    storing: Arc<tokio::sync::Mutex<()>>,
    metrics: Metrics,
    events: broadcast::Sender<Arc<api_types::Event>>,
    core_events: broadcast::Sender<Event>,
    drained: watch::Sender<Option<DrainEnd>>,
    /// Set to the reason once the node has to leave.
    leaving: watch::Sender<Option<Leaving>>,
    /// Set during shutdown. Queued asynchronous activations then stay in the journal for the next start.
    stopping: AtomicBool,
    stop: CancellationToken,
    tasks: TaskTracker,
    data_dir: DataDir,
    faults: Option<Arc<Faults>>,
    blocking: Blocking,
}

/// Why a node initiates its own shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leaving {
    /// An operator requested it.
    Asked,
    /// A newer agent uses this node's id, so this agent must stop.
    Replaced { by_epoch: u64, at: SocketAddr },
}

/// The dependencies of a node, real or simulated.
pub struct Parts {
    pub engine: Arc<dyn Engine>,
    pub store: Arc<dyn Store>,
    pub net: Arc<dyn Net>,
    pub datagrams: Arc<dyn Datagrams>,
    pub clock: Clock,
    pub data_dir: DataDir,
    /// Enables fault injection. `clock` must then be the clock that the fault table adjusts.
    pub faults: Option<Arc<Faults>>,
    pub blocking: Blocking,
    /// Receives the node's history. Defaults to the configured history file, if any.
    pub history: Option<Arc<dyn HistorySink>>,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id).field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("engine", &self.engine.name()).finish_non_exhaustive()
    }
}

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Taken(#[from] Taken),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    HostKey(#[from] HostKeyError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Code(#[from] CodeError),
    #[error(transparent)]
    Gossip(#[from] GossipError),
    #[error("{what} can't listen on {at}; is another agent running there? give another address")]
    Listen { what: &'static str, at: SocketAddr, source: std::io::Error },
    #[error("the protocol's numbers contradict one another: {0}")]
    Protocol(#[from] embermesh_core::config::ConfigError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error("a background task could not be started: {0}")]
    Task(#[from] std::io::Error),
}

impl Node {
    /// Starts a node: listens, joins the mesh, and serves until [`Node::shutdown`].
    ///
    /// The future is boxed, like others that are awaited across crates, so that each crate does not compile it again.
    pub fn start(config: NodeConfig, parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::set_up(config, parts))
    }

    async fn set_up(config: NodeConfig, parts: Parts) -> Result<Self, StartError> {
        let protocol = Arc::new(config.core());
        protocol.validate()?;
        let Parts { mut engine, store, mut net, mut datagrams, clock, data_dir, faults, blocking, history } = parts;
        if let Some(faults) = &faults {
            (engine, net, datagrams) = (faults.engine(engine), faults.net(net), faults.datagrams(datagrams));
        }
        net = Arc::new(ContainerFilter::new(net, engine.clone()));
        datagrams = Arc::new(ContainerFilter::new(datagrams, engine.clone()));
        let listen = |what, at| move |source| StartError::Listen { what, at, source };
        let api_listener = net.listen_api(config.listen.api).await.map_err(listen("the API", config.listen.api))?;
        let api = api_listener.as_ref().map_or(Ok(config.listen.api), TcpListener::local_addr)?;
        let metrics = Metrics::new();
        let keyring = Keyring::load(&config, &data_dir, clock.clone(), blocking, metrics.trust.clone())?;
        let peers = Arc::new(Peers::new(Dialer::new(net.clone(), keyring.clone()), &config.node.cluster));
        let trust = keyring.clone().map(|keyring| Arc::new(Trust::new(keyring, peers.clone())));
        let authenticator = trust.clone().map(|trust| Authenticator::new(trust, data_dir.path())).transpose()?;
        let certificate = ApiCertificate::load(&config.listen, trust.as_ref()).await?;
        if let Some(trust) = &trust {
            datagrams = Arc::new(SealedDatagrams { inner: datagrams, keyring: trust.keyring().clone() });
            upkeep::catch_up(trust, duplicate_id::addresses(&config, datagrams.as_ref()).await).await;
        }
        let known = duplicate_id::ask(&config, &peers.dialer().to(None), datagrams.as_ref()).await?;
        // Listen only after the id check. Otherwise nodes that start together would connect to each other and wait for
        // responses that none can send yet.
        let mesh_listener =
            net.listen(config.listen.mesh).await.map_err(listen("the mesh port (TCP)", config.listen.mesh))?;
        let epoch = Epoch(data_dir.next_epoch(clock.wall_us(), known)?);
        let id = NodeId::new(&config.node.id);
        let registry =
            Registry::load(store.clone(), config.node.id.clone(), epoch.0, RegistryLimits::from(&config.limits))?
                .with_keyring(keyring);
        let codes = CodeStore::with_limit(data_dir.code_dir(), config.limits.code_max.bytes())?;
        match codes.forget_unused(&registry.code_in_use(), store.ran_ms()?, UNUSED_CODE) {
            Ok(0) => {}
            Ok(files) => tracing::info!(files, "code that no action uses any more was removed"),
            Err(error) => tracing::warn!(%error, "could not remove unused action code"),
        }
        let retention = crate::store::Retention {
            max_age: config.store.retention_age,
            max_bytes: config.store.retention_bytes.bytes(),
        };
        let writing = WriterOptions { blocking, ..WriterOptions::new(retention) };
        let records = RecordWriter::start(store.clone(), writing)?;
        let (votes, replicated) = replication::load(store.copies())?;
        let (journal, mut owed) = Journal::start(store, JournalOptions { blocking, ..JournalOptions::default() })?;
        let mut core = embermesh_core::Node::new(id.clone(), epoch, protocol.clone(), epoch.0);
        let history = match (history, &config.node.history) {
            (Some(told), _) => Some(told),
            (None, Some(path)) => Some(Arc::new(HistoryFile::open(path, &id, &clock)?) as Arc<dyn HistorySink>),
            (None, None) => None,
        };
        if history.is_some() {
            core = core.with_history();
        }
        let inner = Inner {
            epoch,
            instance: data_dir.instance().to_string(),
            memory_mb: protocol.memory_mb,
            mesh: config.listen.advertised(),
            api,
            started: Instant::now(),
            driver: Driver::new(core, clock),
            history,
            engine,
            lacked_code: registry.code_in_use().iter().any(|hash| !codes.has(hash)),
            registry,
            codes,
            code_intake: Intake::default(),
            records,
            record_turns: RecordTurns::default(),
            mark: Mark::of(&id),
            journal,
            replication: Replication::new(votes),
            peers,
            trust,
            authenticator,
            links: Links::new(config.listen.advertised(), config.gossip.interval),
            departure: Departure::default(),
            gossip: OnceLock::new(),
            logbook: Arc::new(LogBook::new(config.limits.timeout_max)),
            owned: OwnedTable::default(),
            runs_for_peers: RunsForPeers::default(),
            sequences: Sequences::new(&config),
            specs: Specs::default(),
            publisher: Publisher::default(),
            storing: Arc::default(),
            metrics,
            events: broadcast::channel(EVENT_BACKLOG).0,
            core_events: broadcast::channel(EVENT_BACKLOG).0,
            drained: watch::channel(None).0,
            leaving: watch::channel(None).0,
            stopping: AtomicBool::new(false),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            data_dir,
            faults,
            blocking,
            id,
            config,
        };
        let node = Self(Arc::new(inner));
        // Count pending activations against the queue limits before any request can arrive.
        node.take_up(&mut owed, replicated);
        node.until_stopped(node.clone().run_timer());
        node.until_stopped(node.clone().watch_engine());
        node.adopt_found().await;
        node.serve(mesh_listener, api_listener, certificate);
        node.join_mesh(datagrams.clone()).await?;
        if let Some(trust) = node.trust().cloned() {
            node.until_stopped(Box::pin(Upkeep { node: node.clone(), trust, datagrams }.run()));
        }
        node.recover(owed);
        Ok(node)
    }

    fn serve(
        &self,
        mesh: Box<dyn crate::net::Listener>,
        api: Option<TcpListener>,
        certificate: Option<ApiCertificate>,
    ) {
        let stop = self.0.stop.clone();
        let node = self.clone();
        let ended = stop.clone().cancelled_owned();
        self.0.tasks.spawn(async move {
            if let Err(error) = crate::rpc::server::serve(node, mesh, ended).await {
                tracing::error!(%error, "the mesh port is no longer served");
            }
        });
        if let Some(api) = api {
            let node = self.clone();
            let ended = stop.clone().cancelled_owned();
            self.0.tasks.spawn(async move {
                if let Err(error) = crate::api::serve(api, certificate, node, ended).await {
                    tracing::error!(%error, "the API is no longer served");
                }
            });
        }
        let node = self.clone();
        self.until_stopped(async move {
            loop {
                tokio::time::sleep(FACTS_EVERY).await;
                node.publish_facts();
                node.exchange_where_due();
            }
        });
        let node = self.clone();
        self.until_stopped(async move {
            loop {
                tokio::time::sleep(STORE_AGAIN).await;
                node.store_taken().await;
            }
        });
        self.track(self.clone().keep_peers());
        self.until_stopped(self.clone().keep_copies());
        if self.config().journal.copies > 1 {
            self.until_stopped(self.clone().keep_record_copies());
        }
    }

    async fn join_mesh(&self, datagrams: Arc<dyn Datagrams>) -> Result<(), StartError> {
        let config = &self.0.config;
        let gossip = GossipConfig {
            advertise: self.0.mesh,
            seeds: config.join.clone(),
            earlier_peers: kept_peers(&self.data_dir()),
            interval: config.gossip.interval,
            dead_node_grace: DEAD_NODE_GRACE.max(40 * config.gossip.interval),
            ..GossipConfig::new(config.node.cluster.clone(), config.node.id.clone(), self.0.epoch.0, config.listen.mesh)
        };
        let (sender, mut events) = mpsc::channel(GOSSIP_EVENT_BACKLOG);
        let gossip = Gossip::start(gossip, datagrams, sender).await?;
        self.0.gossip.set(gossip).ok();
        self.publish_about(&About {
            instance: self.0.instance.clone(),
            api: self.0.api.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            memory_mb: self.0.memory_mb,
            zone: config.node.zone.clone(),
        });
        self.publish_facts();
        self.publish_adverts();
        let node = self.clone();
        self.until_stopped(async move {
            while let Some(event) = events.recv().await {
                node.on_gossip(event);
            }
        });
        Ok(())
    }

    /// Spawns a task that shutdown waits for. The task must select on `stopped` during every long wait.
    pub(crate) fn track(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.spawn(task);
    }

    /// Waits until shutdown cancels the node's tasks.
    pub(crate) async fn stopped(&self) {
        self.0.stop.cancelled().await;
    }

    /// Spawns a task that is dropped when the node stops.
    pub(crate) fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.0.stop.clone();
        self.0.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Waits until the node has to shut down, because of `leave` or a newer agent with the same id.
    pub async fn left(&self) -> Leaving {
        let mut leaving = self.0.leaving.subscribe();
        match leaving.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or(Leaving::Asked),
            Err(_) => Leaving::Asked,
        }
    }

    /// Shuts the node down: drains until the configured deadline, notifies the mesh, removes all containers and flushes
    /// pending writes. Unless the node is leaving, it keeps its containers for its next incarnation if the engine
    /// supports that.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.wind_up())
    }

    async fn wind_up(&self) {
        // In this order, so that a concurrent `undrain` can't reopen the journal.
        self.0.stopping.store(true, Ordering::Relaxed);
        self.0.journal.promise_no_more();
        if let Some(faults) = &self.0.faults {
            // Injected faults must not delay the shutdown.
            faults.heal();
        }
        let deadline = self.0.config.protocol.drain_deadline;
        let hands_over = self.0.engine.hands_over() && self.0.leaving.borrow().is_none();
        if hands_over {
            self.hand_over(deadline).await;
        } else {
            self.stop_work(deadline).await;
        }
        self.flush_replication().await;
        if matches!(*self.0.leaving.borrow(), Some(Leaving::Asked)) {
            self.hand_last_records_over().await;
        }
        if let Some(gossip) = self.0.gossip.get() {
            gossip.leave().await;
            gossip.shutdown().await;
        }
        self.0.stop.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(Duration::from_secs(5), self.0.tasks.wait()).await.is_err() {
            tracing::warn!("some connections did not end in time");
        }
        if matches!(*self.0.leaving.borrow(), Some(Leaving::Asked)) {
            self.forget_kept_peers();
        }
        if hands_over {
            self.0.engine.hand_over(&self.idle_for_next_life()).await;
        } else {
            self.0.engine.shutdown().await;
        }
        let settled = self.0.journal.close(Duration::from_secs(10)).await;
        let node = self.clone();
        let written = self.0.blocking.run(move || node.0.records.close(Duration::from_secs(10)));
        if !matches!(written.await, Ok(true)) || !settled {
            tracing::warn!("not all activation records could be written");
        }
        match self.0.journal.owed() {
            0 => {}
            owed => {
                tracing::warn!(owed, "accepted activations have not ended: the next start on this data folder goes on")
            }
        }
        if let Some(history) = &self.0.history {
            history.end();
        }
    }

    pub fn id(&self) -> &NodeId {
        &self.0.id
    }

    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    pub fn api_addr(&self) -> SocketAddr {
        self.0.api
    }

    pub fn mesh_addr(&self) -> SocketAddr {
        self.0.mesh
    }

    pub fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    /// `None` in an open mesh.
    pub fn trust(&self) -> Option<&Arc<Trust>> {
        self.0.trust.as_ref()
    }

    /// `None` in an open mesh.
    pub(crate) fn authenticator(&self) -> Option<&Arc<Authenticator>> {
        self.0.authenticator.as_ref()
    }

    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.trust().map(|trust| trust.keyring().as_ref())
    }

    pub fn limits(&self) -> &LimitsSection {
        &self.0.config.limits
    }

    pub fn data_dir(&self) -> PathBuf {
        self.0.data_dir.path().to_path_buf()
    }

    /// Subscribes to this node's events.
    pub fn events(&self) -> broadcast::Receiver<Arc<api_types::Event>> {
        self.0.events.subscribe()
    }

    pub(crate) fn core_events(&self) -> broadcast::Receiver<Event> {
        self.0.core_events.subscribe()
    }

    pub(crate) fn publish_event(&self, event: Event) {
        self.0.metrics.event(&event);
        if self.0.core_events.receiver_count() > 0 {
            self.0.core_events.send(event.clone()).ok();
        }
        if self.0.events.receiver_count() > 0 {
            self.0.events.send(Arc::new(self.event_view(event))).ok();
        }
    }

    pub(crate) fn drain_ended(&self, end: DrainEnd) {
        self.0.drained.send_replace(Some(end));
    }

    pub(crate) fn drained(&self) -> watch::Receiver<Option<DrainEnd>> {
        self.0.drained.subscribe()
    }

    pub(crate) fn go(&self, why: Leaving) {
        self.0.leaving.send_if_modified(|leaving| {
            let first = leaving.is_none();
            leaving.get_or_insert(why);
            first
        });
    }

    /// Another agent uses this node's id. The lower epoch stops serving.
    pub(crate) fn on_twin(&self, node_id: &str, epoch: u64, at: SocketAddr) {
        if epoch > self.0.epoch.0 {
            tracing::error!(node = node_id, %at, "a newer agent answers for this node's id: this one stops");
            self.go(Leaving::Replaced { by_epoch: epoch, at });
        } else {
            tracing::warn!(node = node_id, %at, "an older agent still answers for this node's id");
        }
    }

    pub(crate) fn container_id(&self, number: u64) -> ContainerId {
        ContainerId { owner: self.0.id.clone(), epoch: self.0.epoch, number }
    }

    pub(crate) fn gossip<T>(
        &self,
        with: impl FnOnce(&Gossip) -> Result<T, GossipError>,
    ) -> Result<Option<T>, GossipError> {
        self.0.gossip.get().map(with).transpose()
    }

    pub(crate) fn gossip_handle(&self) -> Option<&Gossip> {
        self.0.gossip.get()
    }

    /// Gives tests and checkers read access to the core and its clock. Protocol decisions must not depend on it.
    pub fn look<T>(&self, with: impl FnOnce(&embermesh_core::Node, Time) -> T) -> T {
        let now = self.0.driver.clock.now();
        self.0.driver.look(|core| with(core, now))
    }

    /// Makes the timer recompute its deadline. Call this after adjusting the node's clock.
    pub fn clock_changed(&self) {
        self.0.driver.clock_changed();
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.0.driver
    }

    pub(crate) fn write_history(&self, record: &Record) {
        if let Some(history) = &self.0.history {
            history.write(record);
        }
    }

    /// Unix time in milliseconds, by this node's clock.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.0.driver.clock.wall_ms()
    }

    pub(crate) fn blocking_work(&self) -> Blocking {
        self.0.blocking
    }

    /// Adds an event that happened outside the core's steps to the history.
    pub(crate) fn record_history(&self, what: What) {
        if let Some(history) = &self.0.history {
            let (at, node, epoch) = (self.driver().clock.now(), self.0.id.clone(), self.0.epoch);
            history.write(&Record { at, node, epoch, step: 0, what });
        }
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        self.0.engine.as_ref()
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0.registry
    }

    pub(crate) fn storing(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.0.storing.clone()
    }

    pub(crate) fn codes(&self) -> &CodeStore {
        &self.0.codes
    }

    pub(crate) fn code_intake(&self) -> &Intake {
        &self.0.code_intake
    }

    pub(crate) fn lacked_code(&self) -> bool {
        self.0.lacked_code
    }

    pub(crate) fn records(&self) -> &RecordWriter {
        &self.0.records
    }

    pub(crate) fn record_turns(&self) -> &RecordTurns {
        &self.0.record_turns
    }

    pub(crate) fn mark(&self) -> Mark {
        self.0.mark
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.0.journal
    }

    pub(crate) fn replication(&self) -> &Replication {
        &self.0.replication
    }

    pub(crate) fn folder(&self) -> FolderId {
        FolderId::of(&self.0.instance)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.0.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.0.peers
    }

    pub(crate) fn links(&self) -> &Links {
        &self.0.links
    }

    pub(crate) fn departure(&self) -> &Departure {
        &self.0.departure
    }

    pub(crate) fn logbook(&self) -> &Arc<LogBook> {
        &self.0.logbook
    }

    pub(crate) fn owned(&self) -> &OwnedTable {
        &self.0.owned
    }

    pub(crate) fn runs_for_peers(&self) -> &RunsForPeers {
        &self.0.runs_for_peers
    }

    pub(crate) fn sequences(&self) -> &Sequences {
        &self.0.sequences
    }

    pub(crate) fn specs(&self) -> &Specs {
        &self.0.specs
    }

    pub(crate) fn publisher(&self) -> &Publisher {
        &self.0.publisher
    }

    pub(crate) fn faults(&self) -> Option<&Arc<Faults>> {
        self.0.faults.as_ref()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    pub(crate) fn memory_mb(&self) -> u64 {
        self.0.memory_mb
    }

    pub(crate) fn instance(&self) -> &str {
        &self.0.instance
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.0.started.elapsed()
    }

    /// The size limit for an activation's parameters, and for its result.
    pub(crate) fn payload_bytes(&self) -> usize {
        usize::try_from(self.0.config.limits.payload_max.bytes()).unwrap_or(usize::MAX)
    }
}

impl NodeConfig {
    /// The configuration of the protocol core.
    pub(crate) fn core(&self) -> embermesh_core::Config {
        let us = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
        let protocol = &self.protocol;
        embermesh_core::Config {
            ttl_us: us(protocol.ttl),
            margin_us: us(protocol.margin),
            grace_us: us(protocol.grace),
            clock_rate_ppm: (protocol.clock_rate_bound * 1e6) as u64,
            max_lease_age_us: us(protocol.max_lease_age),
            window_us: us(protocol.window),
            urgent_window_us: us(protocol.urgent_window),
            max_hold_us: us(protocol.max_hold),
            pause_grace_us: us(protocol.pause_grace),
            concurrent_grace_us: us(protocol.concurrent_grace),
            idle_timeout_us: us(protocol.idle_timeout),
            gossip_interval_us: us(self.gossip.interval),
            queue_per_action: protocol.queue_per_action as usize,
            queue_bytes: protocol.queue_bytes.bytes(),
            max_wait_us: us(protocol.wait),
            max_memory_wait_us: us(protocol.max_memory_wait),
            memory_mb: self.engine.memory_or_share().as_mb(),
            alone: is_alone(self),
            parallel_starts: self.engine.parallel_starts as usize,
            ..embermesh_core::Config::default()
        }
    }
}
