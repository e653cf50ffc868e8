//! Starts a node: builds its parts, listens, joins the mesh and resumes pending work.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{Epoch, NodeId};
use embermesh_engine::Engine;
use embermesh_gossip::{Datagrams, GossipError};
use embermesh_host::blocking::Blocking;
use embermesh_host::clock::Clock;
use embermesh_host::data_dir::{DataDir, DataDirError};
use embermesh_store::journal::JournalOptions;
use embermesh_store::{CodeError, CodeStore, Journal, Store, StoreError};
use futures::future::BoxFuture;
use tokio::net::TcpListener;

use crate::api::{ApiCertificate, CertificateError};
use crate::api_keys::host_key::HostKeyError;
use crate::catalog::Catalog;
use crate::config::NodeConfig;
use crate::container_filter::ContainerFilter;
use crate::driver::Driver;
use crate::duplicate_id::{self, Taken};
use crate::faults::Faults;
use crate::history::{HistoryError, HistoryFile, HistorySink};
use crate::known_peers::{is_alone, save_periodically};
use crate::local_containers::LocalContainers;
use crate::membership::Membership;
use crate::metrics::Metrics;
use crate::net::Net;
use crate::node::{Lifecycle, Node, NodeIdentity, Parts};
use crate::peers::{About, Peers};
use crate::records::Records;
use crate::registry::{Registry, RegistryLimits};
use crate::replication::{self, Replication};
use crate::rpc::runs_for_peers::RunsForPeers;
use crate::security::Security;
use crate::sequence::Sequences;
use crate::telemetry::Telemetry;
use crate::trust::sealed::SealedDatagrams;
use crate::trust::upkeep::{self, Upkeep};
use crate::trust::{Dialer, Keyring, TrustError};

/// How often the node gossips its status and starts due registry exchanges.
const STATUS_EVERY: Duration = Duration::from_millis(500);
/// The retry interval for storing registry entries received from peers.
const STORE_AGAIN: Duration = Duration::from_secs(5);

/// The dependencies of a node, real or simulated.
pub struct Dependencies {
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

impl std::fmt::Debug for Dependencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dependencies").field("engine", &self.engine.name()).finish_non_exhaustive()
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
    #[error("the protocol settings contradict one another: {0}")]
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
    pub fn start(config: NodeConfig, dependencies: Dependencies) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::set_up(config, dependencies))
    }

    async fn set_up(config: NodeConfig, dependencies: Dependencies) -> Result<Self, StartError> {
        let protocol = Arc::new(core_config(&config));
        protocol.validate()?;
        let Dependencies { mut engine, store, mut net, mut datagrams, clock, data_dir, faults, blocking, history } =
            dependencies;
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
        let security = Security::new(keyring.clone(), &peers, data_dir.path())?;
        let certificate = ApiCertificate::load(&config.listen, security.trust()).await?;
        if let Some(trust) = security.trust() {
            datagrams = Arc::new(SealedDatagrams { inner: datagrams, keyring: trust.keyring().clone() });
            upkeep::catch_up(trust, duplicate_id::addresses(&config, datagrams.as_ref()).await).await;
        }
        let known = duplicate_id::ask(&config, &peers.dialer().to(None), datagrams.as_ref()).await?;
        // Listen only after the id check. Otherwise nodes that start together would connect to each other and wait for
        // responses that none can send yet.
        let mesh_listener =
            net.listen(config.listen.mesh).await.map_err(listen("the mesh port (TCP)", config.listen.mesh))?;
        let epoch = Epoch(data_dir.next_epoch(clock.wall_us(), known)?);
        let registry =
            Registry::load(store.clone(), config.node.id.clone(), epoch.0, RegistryLimits::from(&config.limits))?
                .with_keyring(keyring);
        let codes = CodeStore::with_limit(data_dir.code_dir(), config.limits.code_max.bytes())?;
        let catalog = Catalog::open(registry, codes, store.as_ref(), blocking)?;
        let records = Records::start(&config, store.clone(), blocking)?;
        let (votes, replicated) = replication::load(store.copies())?;
        let (journal, mut pending) = Journal::start(store, JournalOptions { blocking, ..JournalOptions::default() })?;
        let id = NodeId::new(&config.node.id);
        let mut core = embermesh_core::Node::new(id.clone(), epoch, protocol.clone(), epoch.0);
        let history = match (history, &config.node.history) {
            (Some(sink), _) => Some(sink),
            (None, Some(path)) => Some(Arc::new(HistoryFile::open(path, &id, &clock)?) as Arc<dyn HistorySink>),
            (None, None) => None,
        };
        if history.is_some() {
            core = core.with_history();
        }
        let node = Self(Arc::new(Parts {
            lifecycle: Lifecycle::new(blocking),
            driver: Driver::new(core, clock),
            telemetry: Telemetry::new(metrics, history),
            local_containers: LocalContainers::new(engine, config.limits.timeout_max),
            catalog,
            records,
            journal,
            replication: Replication::new(votes),
            membership: Membership::new(&config, peers),
            security,
            runs_for_peers: RunsForPeers::default(),
            sequences: Sequences::new(&config),
            faults,
            identity: NodeIdentity::new(&config, epoch, api, protocol.memory_mb, data_dir),
            config,
        }));
        // Count pending activations against the queue limits before any request can arrive.
        node.load_pending(&mut pending, replicated);
        node.lifecycle().until_stopped(node.clone().run_timer());
        node.lifecycle().until_stopped(node.clone().watch_engine());
        node.adopt_found().await;
        node.serve(mesh_listener, api_listener, certificate);
        node.spawn_maintenance();
        node.join_mesh(datagrams.clone()).await?;
        if let Some(trust) = node.trust().cloned() {
            node.lifecycle().until_stopped(Box::pin(Upkeep { node: node.clone(), trust, datagrams }.run()));
        }
        node.recover(pending);
        Ok(node)
    }

    fn serve(
        &self,
        mesh: Box<dyn crate::net::Listener>,
        api: Option<TcpListener>,
        certificate: Option<ApiCertificate>,
    ) {
        let node = self.clone();
        let ended = self.lifecycle().stop_signal();
        self.lifecycle().track(async move {
            if let Err(error) = crate::rpc::server::serve(node, mesh, ended).await {
                tracing::error!(%error, "the mesh port is no longer served");
            }
        });
        if let Some(api) = api {
            let node = self.clone();
            let ended = self.lifecycle().stop_signal();
            self.lifecycle().track(async move {
                if let Err(error) = crate::api::serve(api, certificate, node, ended).await {
                    tracing::error!(%error, "the API is no longer served");
                }
            });
        }
    }

    fn spawn_maintenance(&self) {
        let node = self.clone();
        self.lifecycle().until_stopped(async move {
            loop {
                tokio::time::sleep(STATUS_EVERY).await;
                node.publish_status();
                node.exchange_where_due();
            }
        });
        let node = self.clone();
        self.lifecycle().until_stopped(async move {
            loop {
                tokio::time::sleep(STORE_AGAIN).await;
                node.catalog().store_merged().await;
            }
        });
        let node = self.clone();
        self.lifecycle().track(async move { save_periodically(node.identity(), node.peers(), node.lifecycle()).await });
        let node = self.clone();
        self.lifecycle().until_stopped(async move { node.code_transfer().restore_copies(node.driver()).await });
        if self.config().journal.copies > 1 {
            let node = self.clone();
            self.lifecycle().until_stopped(async move { node.record_transfer().restore_copies().await });
        }
    }

    async fn join_mesh(&self, datagrams: Arc<dyn Datagrams>) -> Result<(), StartError> {
        let config = self.config();
        let mut events = self.membership().join(config, self.identity(), datagrams).await?;
        self.membership().publish_about(&About {
            instance: self.identity().instance().to_owned(),
            api: self.api_addr().to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            memory_mb: self.identity().memory_mb(),
            zone: config.node.zone.clone(),
        });
        self.publish_status();
        self.membership().publish_adverts(self.driver());
        let node = self.clone();
        self.lifecycle().until_stopped(async move {
            while let Some(event) = events.recv().await {
                node.on_gossip(event);
            }
        });
        Ok(())
    }
}

/// The configuration of the protocol core.
fn core_config(config: &NodeConfig) -> embermesh_core::Config {
    let us = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
    let protocol = &config.protocol;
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
        gossip_interval_us: us(config.gossip.interval),
        queue_per_action: protocol.queue_per_action as usize,
        queue_bytes: protocol.queue_bytes.bytes(),
        max_wait_us: us(protocol.wait),
        max_memory_wait_us: us(protocol.max_memory_wait),
        memory_mb: config.engine.memory_or_share().as_mb(),
        alone: is_alone(config),
        parallel_starts: config.engine.parallel_starts as usize,
        ..embermesh_core::Config::default()
    }
}
