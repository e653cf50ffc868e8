//! Starts a node: builds its parts, listens, joins the mesh and resumes pending work.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use embermesh_core::config::IdleServices;
use embermesh_core::policy::Policies;
use embermesh_core::{Epoch, NodeId};
use embermesh_engine::{Engine, Runtime};
use embermesh_gossip::{Datagrams, GossipError};
use embermesh_host::blocking::Blocking;
use embermesh_host::clock::Clock;
use embermesh_host::data_dir::{DataDir, DataDirError};
use embermesh_host::supervision::{self, vital};
use embermesh_store::journal::JournalOptions;
use embermesh_store::{CodeError, CodeStore, Journal, Store, StoreError};
use embermesh_types::action::Kind;
use embermesh_types::labels;
use embermesh_types::service::{COMMAND_LABEL, IMAGE_LABEL};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::{Node, Parts, mesh_port};
use crate::actions::catalog::Catalog;
use crate::actions::registry::{Registry, RegistryLimits};
use crate::actions::{Actions, CodeCheck};
use crate::activations::records::Records;
use crate::activations::replication::cursors::Cursors;
use crate::activations::replication::{self, Replication};
use crate::api::{ApiCertificate, CertificateError};
use crate::certificates::{Certificates, Folder};
use crate::code::CodeFiles;
use crate::config::NodeConfig;
use crate::containers::adoption::Adopter;
use crate::containers::growth::charges_use;
use crate::containers::table::ContainerTable;
use crate::containers::trials::Trials;
use crate::containers::{Containers, prices};
use crate::context::{Context, Lifecycle, NodeIdentity};
use crate::driver::Driver;
use crate::events::Events;
use crate::ingress::Ingress;
use crate::invoke::Invoker;
use crate::leases::Leases;
use crate::operate::faults::Faults;
use crate::operate::{Operations, UsageBook};
use crate::peers::container_filter::ContainerFilter;
use crate::peers::duplicate_id::{self, Taken};
use crate::peers::known_peers::{is_alone, save_periodically};
use crate::peers::membership::Membership;
use crate::peers::net::Net;
use crate::peers::protocol::Release;
use crate::peers::{About, Peers, predecessor, roster};
use crate::security::Security;
use crate::security::api_keys::host_key::HostKeyError;
use crate::security::trust::sealed::SealedDatagrams;
use crate::security::trust::upkeep::{self, Upkeep};
use crate::security::trust::{Dialer, Keyring, TrustError};
use crate::services::Services;
use crate::telemetry::Telemetry;
use crate::telemetry::history::{HistoryError, HistoryFile, HistorySink};
use crate::telemetry::metrics::Metrics;
use crate::tenure::Tenures;
use crate::volumes::Volumes;
use crate::volumes::mesh::down::DownServices;
use crate::volumes::mounter::{Hooks, Mounter};
use crate::volumes::seals::Seals;
use crate::volumes::seeding::Seeder;

/// How often the node gossips its status and starts due registry exchanges.
const STATUS_EVERY: Duration = Duration::from_millis(500);
/// The retry interval for storing registry entries received from peers.
const STORE_AGAIN: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_hours(24);
/// A 202 may wait so long even where all runs are short.
const LEAST_PROMISE_WAIT: Duration = Duration::from_secs(600);

/// The dependencies of a node, real or simulated.
pub struct Dependencies {
    pub engine: Arc<dyn Engine>,
    /// The checks of the engine's proxy, which the node applies before it accepts code.
    pub check_code: CodeCheck,
    pub store: Arc<dyn Store>,
    pub policies: Policies,
    pub net: Arc<dyn Net>,
    pub datagrams: Arc<dyn Datagrams>,
    pub clock: Clock,
    pub data_dir: DataDir,
    /// Enables fault injection. `clock` must then be the clock that the fault table adjusts.
    pub faults: Option<Arc<Faults>>,
    pub blocking: Blocking,
    /// Receives the node's history. Defaults to the configured history file, if any.
    pub history: Option<Arc<dyn HistorySink>>,
    /// Runs if the core panics, before any other task sees its half-changed state. An agent ends its process here.
    pub on_core_panic: fn(),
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

    async fn set_up(mut config: NodeConfig, dependencies: Dependencies) -> Result<Self, StartError> {
        #[cfg(feature = "mutations")]
        if let Ok(name) = std::env::var("PLANTED_BUG") {
            embermesh_core::mutations::plant(&name).map_err(std::io::Error::other)?;
        }
        let protocol = Arc::new(core_config(&config, dependencies.engine.as_ref()));
        protocol.validate()?;
        let Dependencies {
            mut engine,
            check_code,
            store,
            policies,
            mut net,
            mut datagrams,
            clock,
            data_dir,
            faults,
            blocking,
            history,
            on_core_panic,
        } = dependencies;
        if let Some(faults) = &faults {
            (engine, net, datagrams) = (faults.engine(engine), faults.net(net), faults.datagrams(datagrams));
        }
        net = Arc::new(ContainerFilter::new(net, engine.clone()));
        datagrams = Arc::new(ContainerFilter::new(datagrams, engine.clone()));
        let listen = |what, at| move |source| StartError::Listen { what, at, source };
        let api_listener = net.listen_api(config.listen.api).await.map_err(listen("the API", config.listen.api))?;
        let api = api_listener.as_ref().map_or(Ok(config.listen.api), TcpListener::local_addr)?;
        let ingress_listener = match config.listen.ingress {
            Some(at) => net.listen_api(at).await.map_err(listen("the ingress", at))?,
            None => None,
        };
        // The port may have been 0.
        config.listen.ingress = ingress_listener.as_ref().map(TcpListener::local_addr).transpose()?;
        let port_80 = match config.listen.ingress.filter(|_| config.listen.port_80) {
            Some(at) => net.listen_api((at.ip(), 80).into()).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "the ingress can't listen on port 80, so it redirects no http:// address");
                None
            }),
            None => None,
        };
        let certificate_folder = match config.listen.ingress {
            Some(_) => Folder::load(&config.services).await?,
            None => None,
        };
        let metrics = Metrics::new();
        let keyring = Keyring::load(&config, &data_dir, clock.clone(), blocking, metrics.trust.clone(), on_core_panic)?;
        let dialer = Dialer::new(net.clone(), keyring.clone());
        let peers = Arc::new(Peers::new(Arc::new(dialer.clone()), &config.node.cluster));
        let security = Security::new(keyring.clone(), dialer, &peers, data_dir.path())?;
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
                .with_keyring(keyring.clone());
        let codes = CodeStore::with_limit(data_dir.code_dir(), config.limits.code_max.bytes())?;
        let (catalog, ran_ms) = (Arc::new(Catalog::new(registry, blocking)), store.ran_ms()?);
        let (votes, replicated, cursors) = replication::load(store.copies())?;
        let (journal, mut pending) =
            Journal::start(store.clone(), JournalOptions { blocking, ..JournalOptions::default() })?;
        // After the reads: on a full disk the writer's first write closes the store for a moment.
        let writer = Records::start_writer(&config, store, blocking)?;
        let id = NodeId::new(&config.node.id);
        let mut core = embermesh_core::Node::new(id.clone(), epoch, protocol.clone(), epoch.0)
            .with_policies(policies.veto, policies.keep_alive)
            .with_entitlement(policies.entitlement);
        if !config.protocol.vetoes {
            core = core.without_vetoes();
        }
        let history = match (history, &config.node.history) {
            (Some(sink), _) => Some(sink),
            (None, Some(path)) => Some(Arc::new(HistoryFile::open(path, &id, &clock)?) as Arc<dyn HistorySink>),
            (None, None) => None,
        };
        let history = faults.as_ref().map(|faults| faults.history(history.clone())).or(history);
        if history.is_some() {
            core = core.with_history();
        }
        let (taken_over, to_recover) = mpsc::channel(1);
        let parts = Arc::new_cyclic(|parts: &Weak<Parts>| {
            let identity = NodeIdentity::new(&config, epoch, api, protocol.memory_mb, data_dir);
            let driver = Driver::new(core, clock, parts.clone(), on_core_panic);
            let telemetry = Telemetry::new(id, epoch, metrics, history, &config.tracing);
            let context = Arc::new(Context::new(config, identity, Lifecycle::new(blocking), driver, telemetry));
            let (journal, security) = (Arc::new(journal), Arc::new(security));
            let membership = Arc::new(Membership::new(context.clone(), peers));
            let actions = Arc::new(Actions::new(
                catalog.clone(),
                Arc::new(CodeFiles::new(codes, catalog.clone(), ran_ms, membership.clone(), context.clone())),
                engine.clone(),
                check_code,
                membership.clone(),
                context.clone(),
            ));
            let authenticator = security.authenticator().cloned();
            let table = Arc::new(ContainerTable::new(context.clone()));
            let trials = Arc::new(Trials::new(actions.clone()));
            let tenures = Arc::new(Tenures::new(membership.clone(), context.clone()));
            let seals = Arc::new(Seals::new(tenures.clone(), membership.clone(), context.clone()));
            let mounter = Arc::new(Mounter::new(
                seals,
                engine.clone(),
                table.clone(),
                trials.clone(),
                actions.clone(),
                context.clone(),
            ));
            let seeder = Arc::new(Seeder::new(mounter.clone(), engine.clone(), table.clone(), context.clone()));
            let containers = Arc::new(Containers::new(
                engine,
                table,
                trials,
                Box::new(Hooks { mounter: mounter.clone(), seeder: seeder.clone() }),
                actions.clone(),
                authenticator.clone(),
                parts.clone(),
                parts.clone(),
                tenures.clone(),
                membership.clone(),
                context.clone(),
            ));
            let leases = Arc::new(Leases {
                runs_for_peers: Default::default(),
                large_results: Default::default(),
                membership: membership.clone(),
                actions: actions.clone(),
                containers: containers.clone(),
                keyring: keyring.clone(),
                faults: faults.as_ref().map(|faults| faults.messages.clone()),
                context: context.clone(),
            });
            let records = Arc::new(Records::new(
                writer,
                journal.clone(),
                catalog,
                leases.clone(),
                membership.clone(),
                context.clone(),
            ));
            let replication = Arc::new(Replication::new(
                votes,
                taken_over,
                journal.clone(),
                records.clone(),
                membership.clone(),
                keyring.clone(),
                context.clone(),
            ));
            let invoker = Arc::new(Invoker {
                system: parts.clone(),
                actions: actions.clone(),
                containers: containers.clone(),
                leases: leases.clone(),
                records: records.clone(),
                journal: journal.clone(),
                replication: replication.clone(),
                membership: membership.clone(),
                context: context.clone(),
            });
            let services = Arc::new(Services::new(
                actions.clone(),
                containers.clone(),
                membership.clone(),
                keyring.clone(),
                context.clone(),
            ));
            let certificates =
                Arc::new(Certificates::new(certificate_folder, actions.clone(), membership.clone(), context.clone()));
            let volumes = Arc::new(Volumes::new(
                mounter,
                seeder,
                tenures.clone(),
                actions.clone(),
                containers.clone(),
                membership.clone(),
                context.clone(),
            ));
            let down_services = Arc::new(DownServices::new(volumes.clone()));
            let ingress = Arc::new(Ingress::new(
                certificates.clone(),
                authenticator,
                actions.clone(),
                services.clone(),
                down_services.clone(),
                context.clone(),
            ));
            let events = Arc::new(Events {
                untold: Default::default(),
                cursors: Arc::new(Cursors::new(replication.clone())),
                actions: actions.clone(),
                invoker: invoker.clone(),
                records: records.clone(),
                journal: journal.clone(),
                membership: membership.clone(),
                context: context.clone(),
            });
            let operations = Arc::new(Operations {
                departure: Default::default(),
                releases: Default::default(),
                usage: UsageBook::new(context.identity().data_dir()),
                faults,
                events: events.clone(),
                volumes: volumes.clone(),
                down_services,
                certificates: certificates.clone(),
                services: services.clone(),
                actions: actions.clone(),
                containers: containers.clone(),
                records: records.clone(),
                journal: journal.clone(),
                replication: replication.clone(),
                membership: membership.clone(),
                keyring: keyring.clone(),
                context: context.clone(),
            });
            Parts {
                ingress,
                tenures,
                certificates,
                operations,
                events,
                volumes,
                services,
                invoker,
                replication,
                records,
                journal,
                leases,
                containers,
                actions,
                security,
                keyring,
                membership,
                rooms: Arc::new(crate::api::Rooms::beside_queue(context.config().protocol.queue_bytes.bytes())),
                context,
            }
        });
        let lifecycle = parts.context.lifecycle();
        parts.membership.recall_members();
        parts.tenures.tick();
        parts.spawn(|parts| async move { parts.containers.keeper_leases.keep().await });
        let membership = parts.membership.clone();
        lifecycle.track(async move { vital(roster::save_periodically(&membership)).await });
        let context = parts.context.clone();
        prices::recall(&context);
        lifecycle.track(async move { vital(prices::save_periodically(&context)).await });
        parts.actions.report_limits();
        // Count pending activations against the queue limits before any request can arrive.
        parts.invoker.load_pending(&mut pending, replicated);
        // This task keeps the parts alive until the node stops.
        parts.spawn(|parts| async move { parts.context.driver().run_timer().await });
        lifecycle.until_stopped(parts.containers.clone().watch_engine());
        lifecycle.until_stopped(parts.invoker.clone().recover_taken_over(to_recover));
        let unchecked = parts.volumes.hold_back_primaries().await;
        lifecycle.until_stopped(parts.tenures.clone().keep());
        let (containers, actions, context) = (parts.containers.clone(), parts.actions.clone(), parts.context.clone());
        Arc::new(Adopter { containers, actions, context }).adopt_found().await;
        lifecycle.until_stopped(parts.containers.pager.clone().watch_swap());
        lifecycle.until_stopped(parts.containers.pager.clone().page_out());
        parts.events.cursors.resume(cursors);
        parts.listen(mesh_listener, api_listener, certificate);
        parts.spawn_maintenance();
        parts.join_mesh(datagrams.clone()).await?;
        if let Some(trust) = parts.security.trust().cloned() {
            let (membership, entries, context) =
                (parts.membership.clone(), parts.actions.catalog().clone(), parts.context.clone());
            lifecycle.until_stopped(Upkeep { membership, entries, trust, datagrams, context }.run());
        }
        parts.actions.report_services();
        parts.actions.report_kept_warm();
        let (actions, context) = (parts.actions.clone(), parts.context.clone());
        lifecycle.track(async move { vital(crate::containers::running_services::keep(&actions, &context)).await });
        lifecycle.until_stopped(parts.volumes.clone().tend());
        lifecycle.until_stopped(parts.volumes.clone().stand_by());
        lifecycle.until_stopped(parts.volumes.clone().settle_contests());
        lifecycle.until_stopped(parts.volumes.clone().confirm_places());
        lifecycle.for_one_call(parts.volumes.clone().check_primaries(unchecked));
        if let Some(listener) = ingress_listener {
            lifecycle.track(vital(Box::pin(parts.ingress.clone().serve(listener, port_80))));
            lifecycle.until_stopped(parts.services.clone().serve_published_ports());
        }
        lifecycle.until_stopped(parts.certificates.clone().follow_files());
        lifecycle.until_stopped(parts.certificates.clone().keep_ordered());
        parts.invoker.recover(pending);
        lifecycle.until_stopped(parts.events.clone().keep_time());
        lifecycle.until_stopped(parts.events.clone().run_ticks());
        Ok(Self(parts))
    }
}

impl Parts {
    fn listen(
        self: &Arc<Self>,
        mesh: Box<dyn crate::peers::net::Listener>,
        api: Option<TcpListener>,
        certificate: Option<ApiCertificate>,
    ) {
        let lifecycle = self.context.lifecycle();
        lifecycle.track(keep_serving(
            "the mesh port",
            Box::pin(mesh_port::serve(self.clone(), mesh, lifecycle.stop_signal())),
        ));
        if let Some(api) = api {
            let serving = crate::api::serve(api, certificate, self.backend(), lifecycle.stop_signal());
            lifecycle.track(keep_serving("the API", Box::pin(serving)));
        }
    }

    fn spawn_maintenance(self: &Arc<Self>) {
        self.spawn(|parts| async move {
            loop {
                parts.context.await_next_survey(STATUS_EVERY).await;
                parts.publish_status();
                parts.actions.exchange_where_due();
            }
        });
        self.spawn(|parts| async move {
            loop {
                tokio::time::sleep(STORE_AGAIN).await;
                parts.actions.catalog().store_merged().await;
            }
        });
        let (context, membership) = (self.context.clone(), self.membership.clone());
        self.context.lifecycle().track(async move {
            vital(save_periodically(context.identity(), membership.peers(), context.lifecycle())).await;
        });
        let containers = self.containers.clone();
        self.context.lifecycle().track(async move { vital(containers.loader.tidy_archives()).await });
        self.spawn(|parts| async move { parts.containers.loader.keep_bundles_measured().await });
        self.spawn(|parts| async move { parts.containers.processors.keep_processors_measured().await });
        self.spawn(|parts| async move { parts.volumes.mounter.keep_volumes_measured().await });
        self.spawn(|parts| async move { parts.containers.files.keep_files_bounded().await });
        let operations = self.operations.clone();
        self.context.lifecycle().track(async move { vital(operations.keep_usage()).await });
        if self.context.telemetry().has_collector() {
            let context = self.context.clone();
            self.context
                .lifecycle()
                .track(async move { context.telemetry().send_traces(context.lifecycle().stopped()).await });
        }
        self.spawn(|parts| async move { parts.membership.keep_probing().await });
        self.spawn(|parts| async move { parts.operations.close_steps().await });
        self.spawn(|parts| async move { parts.actions.code_files().restore_copies().await });
        self.spawn(|parts| async move { parts.actions.code_files().remove_unused().await });
        self.spawn(|parts| async move { parts.actions.bundles().restore_copies().await });
        self.spawn(|parts| async move { parts.actions.bundles().remove_unused().await });
        self.spawn(|parts| async move { parts.containers.loader.remove_unused_images().await });
        if self.context.config().journal.copies != Some(1) {
            self.spawn(|parts| async move { parts.records.restore_copies().await });
        }
    }

    async fn join_mesh(self: &Arc<Self>, datagrams: Arc<dyn Datagrams>) -> Result<(), StartError> {
        let mut events = self.membership.join(datagrams).await?;
        self.publish_about();
        self.membership.publish_profile();
        self.publish_status();
        self.membership.publish_adverts();
        self.spawn(|parts| async move {
            while let Some(event) = events.recv().await {
                parts
                    .membership
                    .on_gossip(event, |peer, epoch, digest| parts.actions.on_registry_digest(peer, epoch, digest));
            }
        });
        Ok(())
    }

    fn publish_about(&self) {
        let identity = self.context.identity();
        self.membership.publish_about(&About {
            instance: identity.instance().to_owned(),
            api: identity.api_addr().to_string(),
            release: Release::own(),
            memory_mb: identity.memory_mb(),
            zone: self.context.config().node.zone.clone(),
            orders_certificates: self.context.config().services.acme_directory().is_some(),
            earlier_epochs: self.containers.table.earlier_epochs().to_vec(),
        });
    }

    fn publish_status(&self) {
        self.membership.publish_facts();
        self.actions.publish_digest();
    }

    /// Spawns a task that is dropped when the node stops.
    fn spawn<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F) {
        self.context.lifecycle().until_stopped(task(self.clone()));
    }
}

/// A node can't go on without one of its servers.
async fn keep_serving(what: &str, serving: impl Future<Output = Result<(), impl Display>>) {
    if let Err(error) = vital(serving).await {
        tracing::error!(%error, "{what} is no longer served");
        supervision::fail();
    }
}

/// The configuration of the protocol core.
fn core_config(config: &NodeConfig, engine: &dyn Engine) -> embermesh_core::Config {
    let node = &config.node;
    let dedication = labels::dedication(&node.dedicated).ok();
    let found = [("arch", std::env::consts::ARCH), ("node", &node.id), ("zone", &node.zone)];
    let found = found.into_iter().chain(engine.members().into_iter().map(|name| ("engine", name)));
    let found = found.filter(|(_, value)| !value.is_empty()).map(|(key, value)| format!("{key}={value}"));
    let offers = |kind| Runtime::of(kind).is_some_and(|runtime| engine.offers(runtime));
    let runtimes = Kind::ALL.into_iter().filter_map(|kind| kind.runtime_label().filter(|_| offers(kind)));
    let services = [(Runtime::Service, COMMAND_LABEL), (Runtime::ServiceImage, IMAGE_LABEL)].into_iter();
    let runtimes = runtimes.chain(services.filter(|(runtime, _)| engine.offers(*runtime)).map(|(_, label)| label));
    let runtimes = runtimes.chain(engine.services().map(|_| predecessor::WORKLOADS_LABEL));
    let given = node.labels.iter().chain(dedication.as_ref().map(|dedication| &dedication.label)).cloned();
    let memory_mb = config.engine.memory_or_share().as_mb();
    let cells_mb = config.engine.cell_memory.map_or(memory_mb / 8, |size| size.as_mb());
    let keeps_cells = engine.preparation().is_some_and(|preparation| preparation.keeps_cells());
    let has_cells = |kind: &Kind| cells_mb > 0 && keeps_cells && offers(*kind);
    embermesh_core::Config {
        memory_mb,
        charges_use: charges_use(config, engine),
        cells_mb,
        cell_runtimes: [Kind::Python, Kind::NodeJs]
            .into_iter()
            .filter(has_cells)
            .filter_map(Kind::runtime_label)
            .collect(),
        alone: is_alone(config),
        labels: found.chain(runtimes.chain([predecessor::BUNDLE_LABEL]).map(str::to_owned)).chain(given).collect(),
        dedication,
        ..protocol_config(config)
    }
}

/// The part of it that follows from the settings alone.
fn protocol_config(config: &NodeConfig) -> embermesh_core::Config {
    let us = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
    let usual = embermesh_core::Config::default();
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
        concurrent_grace_us: protocol.concurrent_grace.map_or(usual.concurrent_grace_us, us),
        idle_services: match (protocol.concurrent_grace, protocol.idle_timeout) {
            (None, None) => IdleServices::Run,
            (Some(_), None) => IdleServices::Pause,
            (_, Some(_)) => IdleServices::Remove,
        },
        idle_timeout_us: protocol.idle_timeout.map_or(usual.idle_timeout_us, us),
        longest_idle_us: protocol.idle_timeout.map_or(usual.longest_idle_us, us),
        gossip_interval_us: us(config.gossip.interval),
        queue_per_action: protocol.queue_per_action as usize,
        queue_bytes: protocol.queue_bytes.bytes(),
        max_wait_us: us(protocol.wait),
        // A 202 has to outwait the run that holds its slot or its memory.
        max_promise_wait_us: us(LEAST_PROMISE_WAIT.max(config.limits.longest_run().min(DAY) * 2)),
        max_memory_wait_us: us(protocol.max_memory_wait),
        stream_idle_us: us(protocol.stream_idle),
        max_work_us: us(protocol.max_work),
        stream_max_age_us: us(protocol.stream_max_age),
        stream_grace_us: us(protocol.stream_grace),
        // Permits have to outlast the dozen rounds in which gossip finds a home dead.
        permit_ttl_us: us(protocol.permit_ttl.max(20 * config.gossip.interval)),
        parallel_starts: config.engine.parallel_starts as usize,
        swap_mb: config.engine.shared_limit().map_or(0, |limit| limit.swap_mb),
        swap_writes_mb: config.engine.swap_writes.map_or(24 * config.engine.swap_mb(), |size| size.as_mb()),
        ..usual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cores_defaults_are_the_agents() {
        assert_eq!(protocol_config(&NodeConfig::default()), embermesh_core::Config::default());
    }
}
