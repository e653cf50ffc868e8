//! A running node, and the parts that it consists of.
//!
//! Each part has private state and its own methods. Work that needs several parts takes them as arguments, or borrows
//! them by name in a handler such as `RecordQueries`. An `impl Node` is for work that steps the core, whose outputs may
//! reach any part, or that spawns tasks.

mod identity;
mod lifecycle;
mod shutdown;
mod start;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use embermesh_core::history::Fact;
use embermesh_core::{Epoch, NodeId, Time};
use embermesh_engine::Engine;
use embermesh_store::Journal;
use embermesh_types::mesh_api;
use tokio::sync::broadcast;

use crate::catalog::Catalog;
use crate::config::{LimitsSection, NodeConfig};
use crate::driver::Driver;
use crate::faults::Faults;
use crate::local_containers::LocalContainers;
use crate::membership::Membership;
use crate::metrics::Metrics;
use crate::peers::Peers;
use crate::records::Records;
use crate::registry::Registry;
use crate::replication::Replication;
use crate::rpc::runs_for_peers::RunsForPeers;
use crate::security::Security;
use crate::sequence::Sequences;
use crate::telemetry::Telemetry;
use crate::trust::{Keyring, Trust};

pub(crate) use identity::NodeIdentity;
pub use lifecycle::Leaving;
pub(crate) use lifecycle::Lifecycle;
pub use start::{Dependencies, StartError};

/// A running node; clones are handles to the same one.
#[derive(Clone)]
pub struct Node(Arc<Parts>);

struct Parts {
    config: NodeConfig,
    lifecycle: Lifecycle,
    driver: Driver,
    telemetry: Telemetry,
    local_containers: LocalContainers,
    catalog: Arc<Catalog>,
    records: Records,
    journal: Journal,
    replication: Replication,
    membership: Membership,
    security: Security,
    runs_for_peers: RunsForPeers,
    sequences: Sequences,
    faults: Option<Arc<Faults>>,
    /// Dropped last, because it holds the lock on the data folder.
    identity: NodeIdentity,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", self.id()).field("epoch", &self.epoch()).finish_non_exhaustive()
    }
}

// The parts.
impl Node {
    pub fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    pub(crate) fn identity(&self) -> &NodeIdentity {
        &self.0.identity
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.0.lifecycle
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.0.driver
    }

    pub(crate) fn telemetry(&self) -> &Telemetry {
        &self.0.telemetry
    }

    pub(crate) fn local_containers(&self) -> &LocalContainers {
        &self.0.local_containers
    }

    pub(crate) fn catalog(&self) -> &Arc<Catalog> {
        &self.0.catalog
    }

    pub(crate) fn records(&self) -> &Records {
        &self.0.records
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.0.journal
    }

    pub(crate) fn replication(&self) -> &Replication {
        &self.0.replication
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.0.membership
    }

    pub(crate) fn security(&self) -> &Security {
        &self.0.security
    }

    pub(crate) fn runs_for_peers(&self) -> &RunsForPeers {
        &self.0.runs_for_peers
    }

    pub(crate) fn sequences(&self) -> &Sequences {
        &self.0.sequences
    }

    pub(crate) fn faults(&self) -> Option<&Arc<Faults>> {
        self.0.faults.as_ref()
    }
}

// Shortcuts into the parts, for other crates and for what most modules need.
impl Node {
    pub fn id(&self) -> &NodeId {
        self.0.identity.id()
    }

    pub fn epoch(&self) -> Epoch {
        self.0.identity.epoch()
    }

    pub fn api_addr(&self) -> SocketAddr {
        self.0.identity.api_addr()
    }

    pub fn mesh_addr(&self) -> SocketAddr {
        self.0.identity.mesh_addr()
    }

    pub fn data_dir(&self) -> &Path {
        self.0.identity.data_dir()
    }

    /// `None` in an open mesh.
    pub fn trust(&self) -> Option<&Arc<Trust>> {
        self.0.security.trust()
    }

    /// Subscribes to this node's events.
    pub fn events(&self) -> broadcast::Receiver<Arc<mesh_api::EventView>> {
        self.0.telemetry.events()
    }

    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.0.security.keyring()
    }

    pub(crate) fn peers(&self) -> &Peers {
        self.0.membership.peers()
    }

    pub(crate) fn registry(&self) -> &Registry {
        self.0.catalog.registry()
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        self.0.local_containers.engine()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        self.0.telemetry.metrics()
    }

    pub fn limits(&self) -> &LimitsSection {
        &self.0.config.limits
    }

    /// The size limit for an activation's parameters, and for its result.
    pub(crate) fn payload_bytes(&self) -> usize {
        usize::try_from(self.0.config.limits.payload_max.bytes()).unwrap_or(usize::MAX)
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

    /// Unix time in milliseconds, by this node's clock.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.0.driver.clock.wall_ms()
    }

    pub(crate) fn record_history(&self, what: Fact) {
        self.0.telemetry.record_history(&self.0.identity, &self.0.driver.clock, what);
    }
}
