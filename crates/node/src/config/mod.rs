//! A node's configuration: one typed value, nested by subsystem. Each key documents its default.
//!
//! Precedence: flag > environment > file > default. The caller applies flags by setting fields after
//! [`NodeConfig::load`], then calls [`NodeConfig::expand_paths`] and [`NodeConfig::validate`]. The file is TOML with one section a
//! subsystem; the environment has `EMBERMESH_<SECTION>_<KEY>` for each key (`EMBERMESH_JOIN`, with commas,
//! for the list at the top). Durations are written `5s`, sizes `512MiB`. Unknown keys are errors.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use embermesh_engine::SharedLimit;
use embermesh_types::payload;
use instant_acme::LetsEncrypt;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub mod address;
mod ceilings;
mod defaults;
pub mod doubt;
pub mod host;
mod key_check;
mod load;
mod otel;
pub mod path;
mod validate;
mod values;

pub(crate) use ceilings::Ceilings;
pub use embermesh_host::local_nodes::EngineKind;
pub use key_check::nearest;
pub use load::ConfigError;
pub use otel::OtelVariables;
pub(crate) use validate::is_name;
pub use values::ByteSize;

/// The default share of the host's memory. With swap, the containers' cached files count too.
const EIGHTHS: u64 = 6;
const EIGHTHS_WITH_SWAP: u64 = 7;

/// All settings of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// `host:port` of the mesh port of nodes to join; none for the first node of a mesh.
    #[serde(deserialize_with = "values::peers")]
    pub join: Vec<String>,
    pub node: NodeSection,
    pub listen: ListenSection,
    pub engine: EngineSection,
    pub docker: DockerSection,
    pub services: ServicesSection,
    pub protocol: ProtocolSection,
    pub gossip: GossipSection,
    pub limits: LimitsSection,
    pub store: StoreSection,
    pub journal: JournalSection,
    pub tracing: TracingSection,
}

/// How this node serves and runs services.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServicesSection {
    /// The folder of certbot or lego, or one with pairs of `NAME.crt` and `NAME.key`, with which the ingress serves TLS. Default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificates: Option<PathBuf>,
    /// The CA at which this node orders certificates for the hosts of services: `letsencrypt`, `letsencrypt-staging`, or the
    /// URL of an ACME directory. Default none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub acme: String,
    /// Lets private services listen on a port of this host, if it can't give them a network. Default false.
    #[serde(deserialize_with = "values::truth")]
    pub host_network: bool,
    /// The host's and link-local addresses that services with a network of their own may connect to. Default none.
    #[serde(deserialize_with = "values::networks")]
    pub reach: Vec<IpNet>,
}

impl ServicesSection {
    /// `None` if ACME is off.
    pub fn acme_directory(&self) -> Option<&str> {
        match self.acme.trim() {
            "" | "none" => None,
            "letsencrypt" => Some(LetsEncrypt::Production.url()),
            "letsencrypt-staging" => Some(LetsEncrypt::Staging.url()),
            url => Some(url),
        }
    }

    /// The folder with the keys of `certificates`. Those in certbot's `live` are links into the `archive` beside it.
    pub fn key_folder(&self) -> Option<PathBuf> {
        let named = self.certificates.as_ref()?;
        let real = named.canonicalize().unwrap_or_else(|_| named.clone());
        let is_certbots = |top: &&Path| real.starts_with(top.join("live")) && top.join("archive").is_dir();
        Some(real.ancestors().take(3).find(is_certbots).unwrap_or(named).to_owned())
    }
}

/// Where the spans of calls go.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TracingSection {
    /// The URL of a collector that takes OTLP over gRPC. Default none, or what `variables` say.
    pub endpoint: String,
    /// The share of calls without a `traceparent` that are traced. Default 0, or what `variables` say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample: Option<f64>,
    /// No key: the agent fills it from its environment.
    #[serde(skip)]
    pub variables: OtelVariables,
}

/// The node's identity and general settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSection {
    /// Short and stable: up to 32 of `a-z`, `0-9` and `-`. The agent defaults to [`host::node_id`].
    pub id: String,
    /// Identity, actions, code and activation records; created when missing. The agent defaults to
    /// [`host::standard_data_dir`].
    pub data_dir: PathBuf,
    /// Nodes with a different cluster name are ignored. Default `embermesh`.
    pub cluster: String,
    /// The zone that this node advertises to its peers. Default empty.
    pub zone: String,
    /// Labels such as `gpu=a10`, which actions may require or prefer. Default none.
    #[serde(deserialize_with = "values::labels")]
    pub labels: Vec<String>,
    /// `LABEL` or `LABEL:50%`: only actions that ask for the label run here, or in that share of the memory. Default none.
    pub dedicated: String,
    /// Threads that carry activations and messages. Default: half of the host's cores
    /// ([`NodeSection::threads_or_share`]).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    /// A file that records the node's history, for checking against the protocol's invariants. Default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<PathBuf>,
}

/// The node's listen addresses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ListenSection {
    /// Gossip (UDP) and gRPC (TCP). Default `127.0.0.1:7411`.
    #[serde(deserialize_with = "values::mesh_address")]
    pub mesh: SocketAddr,
    /// HTTP/JSON. Default `127.0.0.1:3233`.
    #[serde(deserialize_with = "values::api_address")]
    pub api: SocketAddr,
    /// HTTP for services. Default none.
    #[serde(deserialize_with = "values::ingress_address", skip_serializing_if = "Option::is_none")]
    pub ingress: Option<SocketAddr>,
    /// Whether the ingress listens on port 80 too, if that is free. Default false.
    #[serde(deserialize_with = "values::truth")]
    pub port_80: bool,
    /// The mesh address advertised to peers, if it differs from `mesh`. Port 0 means the port of `mesh`. Default none.
    #[serde(deserialize_with = "values::advertised_address", skip_serializing_if = "Option::is_none")]
    pub advertise: Option<SocketAddr>,
    /// Allows binding to non-loopback addresses although peers and users are not authenticated. Default false.
    #[serde(deserialize_with = "values::truth")]
    pub insecure: bool,
    /// A PEM chain that a secured API serves instead of the node's own certificate. Default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<PathBuf>,
    /// The PEM key of `tls_cert`. Default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<PathBuf>,
    /// Further names or addresses by which users call the API, such as a load balancer's. Default none.
    #[serde(deserialize_with = "values::names")]
    pub names: Vec<String>,
    /// The proxies that may tell the caller of a web action or a service. Default none.
    #[serde(deserialize_with = "values::networks")]
    pub trusted_proxies: Vec<IpNet>,
}

/// The container engine and its resource limits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSection {
    /// Default `process`. `init` and `join` save `both` where Docker answers.
    #[serde(deserialize_with = "values::word")]
    pub kind: EngineKind,
    /// Total memory for containers. Default: most of the host's memory ([`EngineSection::memory_or_share`]).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
    /// What a running container counts for in `memory`. Default `use`.
    #[serde(deserialize_with = "values::word")]
    pub charge: ChargePolicy,
    /// How much of the host's swap containers may fill. Default: all of it, with the exceptions that the manual lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap: Option<ByteSize>,
    /// How much may be written to the swap in a day. Default: 24 times `swap`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap_writes: Option<ByteSize>,
    /// How much of the memory stem cells may hold while it is free. Default an eighth; 0 for no cells.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cell_memory: Option<ByteSize>,
    /// The maximum number of concurrent container starts. Default 4.
    pub parallel_starts: u32,
    /// How long paused containers wait for an agent that restarts or has crashed. Default `5m`.
    #[serde(with = "values::duration")]
    pub max_absence: Duration,
    /// The most processes and threads of one container together. Default 1024.
    pub tasks: u32,
    /// What one container may write outside its volume. Default a quarter of the file system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<ByteSize>,
    /// Whether the `process` engine keeps actions from the host's files, sockets and processes. Default `auto`.
    #[serde(deserialize_with = "values::word")]
    pub confinement: ConfinementPolicy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChargePolicy {
    /// What it holds plus headroom, if the host can enforce that.
    Use,
    /// Its whole limit, so that it never waits to grow.
    Limit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConfinementPolicy {
    /// In a secured mesh. If the host refuses it, the `process` engine runs only built-in actions.
    Auto,
    /// In any mesh. The agent does not start if the host refuses it.
    Required,
    Off,
}

/// The Docker engine, where `engine.kind` is `docker` or `both`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DockerSection {
    /// The engine's Unix socket. Default: that of `DOCKER_HOST`, else `/var/run/docker.sock`.
    pub socket: PathBuf,
    /// When images are fetched from a registry. Default `missing`.
    #[serde(deserialize_with = "values::word")]
    pub pull: PullPolicy,
    /// The longest that pulling an image may take. Default `10m`.
    #[serde(with = "values::duration")]
    pub pull_timeout: Duration,
    /// How long a started container may take to accept connections. Default `30s`.
    #[serde(with = "values::duration")]
    pub start_timeout: Duration,
    /// The bridge network for actions with their own image; created when missing. Default `embermesh`.
    pub network: String,
    /// The namespaces whose functions get a network if they ask for one, or `*` for all. Default none.
    #[serde(deserialize_with = "values::namespaces")]
    pub outbound: Vec<String>,
    /// Replaces `engine.tasks`. Default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<u32>,
    /// The images in this node's Docker that actions of a secured mesh may name. Default none.
    #[serde(deserialize_with = "values::images")]
    pub local_images: Vec<String>,
    pub images: ImagesSection,
}

impl DockerSection {
    /// A name without a tag covers all tags, and a `*` at its end any rest.
    pub(crate) fn offers_local(&self, image: &str) -> bool {
        self.local_images.iter().any(|allowed| match allowed.strip_suffix('*') {
            // Docker takes the first digits of an id for a name.
            Some(start) => {
                start.is_empty() || image.starts_with(start) && !image.chars().all(|c| c.is_ascii_hexdigit())
            }
            None => {
                let is_tag = |rest: &str| rest.is_empty() || rest.starts_with([':', '@']) && !rest.contains('/');
                image.strip_prefix(allowed).is_some_and(is_tag) || allowed.strip_suffix(":latest") == Some(image)
            }
        })
    }

    pub(crate) fn lets_out(&self, namespace: &str) -> bool {
        self.outbound.iter().any(|allowed| allowed == "*" || allowed == namespace)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PullPolicy {
    /// When the engine does not have the image.
    Missing,
    Never,
    /// Before each start.
    Always,
}

/// Images with our runtime in them, for each family of kinds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImagesSection {
    /// For `builtin`, `native` and `actionloop`. Default none: made of the running executable, without a registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub native: Option<String>,
    /// Default `embermesh-python`.
    pub python: String,
    /// Default `embermesh-nodejs`.
    pub nodejs: String,
}

/// The protocol's times and bounds; docs/internals/protocol.md says what each is for. All nodes of a mesh should agree.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProtocolSection {
    /// A lease without a run ends after this. Default `5s`.
    #[serde(with = "values::duration")]
    pub ttl: Duration,
    /// A holder stops using a lease this long before its ttl. Default `100ms`.
    #[serde(with = "values::duration")]
    pub margin: Duration,
    /// An owner accepts runs on a lease this long after its ttl. Default `200ms`.
    #[serde(with = "values::duration")]
    pub grace: Duration,
    /// ρ: clocks run at most this share faster or slower than real time. Default 0.01.
    pub clock_rate_bound: f64,
    /// A lease older than this is not renewed. Default `30s`.
    #[serde(with = "values::duration")]
    pub max_lease_age: Duration,
    /// An intent is open for vetoes this long. Default `1s`.
    #[serde(with = "values::duration")]
    pub window: Duration,
    /// The veto window of a removal that makes room. A pause has a tenth of it. Default `100ms`.
    #[serde(with = "values::duration")]
    pub urgent_window: Duration,
    /// The longest a veto can hold a container. Default `30s`.
    #[serde(with = "values::duration")]
    pub max_hold: Duration,
    /// Whether the node vetoes its peers' intents by itself. Default `true`.
    pub vetoes: bool,
    /// Idle for this long, a container is proposed for a pause even if there is room. Default `10s`.
    #[serde(with = "values::duration")]
    pub pause_grace: Duration,
    /// Replaces `pause_grace` for containers whose action allows concurrency. Default `60s`. If set, idle services are paused too.
    #[serde(with = "values::optional_duration", skip_serializing_if = "Option::is_none")]
    pub concurrent_grace: Option<Duration>,
    /// Paused for this long, a container is proposed for removal. Default `10m`, and up to 8 hours for a last copy that is
    /// slow to start. If set, idle services are paused and removed too.
    #[serde(with = "values::optional_duration", skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Duration>,
    /// The maximum number of queued activations per action. Default 1000.
    pub queue_per_action: u32,
    /// The maximum total body size of the activations queued at this node. Default `256MiB`.
    pub queue_bytes: ByteSize,
    /// The longest an owner holds a reservation that it can't grant yet. Default `1s`.
    #[serde(with = "values::duration")]
    pub wait: Duration,
    /// The longest an activation waits for memory before it is refused. Default `10s`.
    #[serde(with = "values::duration")]
    pub max_memory_wait: Duration,
    /// A node's permits within limits lapse this long after their last renewal. Default `10s`.
    #[serde(with = "values::duration")]
    pub permit_ttl: Duration,
    /// How long a drain waits for runs to end. Default `30s`.
    #[serde(with = "values::duration")]
    pub drain_deadline: Duration,
    /// A service's stream is cut after so long without a byte. Default `5m`.
    #[serde(with = "values::duration")]
    pub stream_idle: Duration,
    /// A stream is cut at this age. Default `1h`.
    #[serde(with = "values::duration")]
    pub stream_max_age: Duration,
    /// How long after its last request a service's own work keeps its container. Default `1h`.
    #[serde(with = "values::duration")]
    pub max_work: Duration,
    /// The longest that a stream holds up an update, a drain or another's turn. Default `20s`.
    #[serde(with = "values::duration")]
    pub stream_grace: Duration,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GossipSection {
    /// The time between two gossip rounds. Default `250ms`.
    #[serde(with = "values::duration")]
    pub interval: Duration,
}

/// Limits on actions, with OpenWhisk's units. A megabyte is 1,048,576 bytes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// An action's minimum memory, in megabytes. Default 128.
    #[serde(deserialize_with = "values::megabytes")]
    pub memory_min_mb: u64,
    /// An action's maximum memory, in megabytes. Default: that of the largest node, and at least 512.
    #[serde(deserialize_with = "values::optional_megabytes", skip_serializing_if = "Option::is_none")]
    pub memory_max_mb: Option<u64>,
    /// An action's maximum timeout. Default `1h`.
    #[serde(with = "values::optional_duration", skip_serializing_if = "Option::is_none")]
    pub timeout_max: Option<Duration>,
    /// The maximum number of concurrent activations in one container. Default 500.
    pub concurrency_max: u32,
    /// The maximum size of an action's code. Default `48MiB`.
    pub code_max: ByteSize,
    /// The maximum size of code or an image that is uploaded in pieces. Default `12GiB`, or `code_max` if that is lowered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle_max: Option<ByteSize>,
    /// The maximum size of an activation's parameters, and of its result, before base64. Default `8MiB`.
    pub payload_max: ByteSize,
    /// The maximum number of actions in the registry, including deleted ones. Default 100000.
    pub actions_max: u32,
    /// Has no effect, and can only be true. Earlier manuals told operators to write it.
    #[serde(deserialize_with = "values::truth")]
    pub strict: bool,
}

/// What activation records and bundles may take of the disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreSection {
    /// Activation records older than this are removed. Default `7d`.
    #[serde(with = "values::duration")]
    pub retention_age: Duration,
    /// The oldest activation records are removed when the total size exceeds this. Default `1GiB`.
    pub retention_bytes: ByteSize,
    /// The maximum total size of the pieces of large code and images. Default half of their file system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundles_max: Option<ByteSize>,
}

/// Durability of activations that were accepted with a 202.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JournalSection {
    /// Nodes that have an activation on disk before its 202: 1 or 2. Default: 2 while two peers stand by, and otherwise 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// A backup bids for the activations of a primary that has been silent for this long. Default `5s`.
    #[serde(with = "values::duration")]
    pub takeover_after: Duration,
    /// Activations end as indeterminate when no vote on them could be obtained for this long. Default `1h`.
    #[serde(with = "values::duration")]
    pub abandon_after: Duration,
}

impl JournalSection {
    pub(crate) fn heartbeat(&self) -> Duration {
        self.takeover_after / 5
    }

    /// Short enough for a live primary to bid before its backup does.
    pub(crate) fn peer_timeout(&self) -> Duration {
        3 * self.heartbeat()
    }
}

impl NodeConfig {
    /// Expands `~` and environment variables in all paths. Call it after flags have been applied.
    pub fn expand_paths(&mut self) -> Result<(), ConfigError> {
        if let Ok(socket) = self.docker.socket.strip_prefix("unix:") {
            // Accept the `unix://` form of `DOCKER_HOST`. Stripping the prefix also strips the leading slash.
            self.docker.socket = Path::new("/").join(socket);
        }
        let optional = [
            ("node.history", &mut self.node.history),
            ("listen.tls_cert", &mut self.listen.tls_cert),
            ("listen.tls_key", &mut self.listen.tls_key),
            ("services.certificates", &mut self.services.certificates),
        ];
        let set = optional.into_iter().filter_map(|(key, path)| Some((key, path.as_mut()?)));
        let others = [("node.data_dir", &mut self.node.data_dir), ("docker.socket", &mut self.docker.socket)];
        for (key, path) in set.chain(others) {
            *path = path::expand(path).map_err(|why| ConfigError::Invalid(vec![format!("{key} {why}")]))?;
        }
        Ok(())
    }
}

impl NodeSection {
    /// The configured thread count, else half of the available cores. The other half is left for actions.
    pub fn threads_or_share(&self) -> usize {
        self.threads.unwrap_or_else(|| (host::cores() / 2).max(1))
    }
}

impl ListenSection {
    /// The mesh address advertised to peers.
    pub fn advertised(&self) -> SocketAddr {
        match self.advertise {
            Some(address) if address.port() == 0 => SocketAddr::new(address.ip(), self.mesh.port()),
            Some(address) => address,
            None => self.mesh,
        }
    }
}

impl EngineSection {
    /// The configured memory for containers, else a share of the memory that this process may use.
    pub fn memory_or_share(&self) -> ByteSize {
        self.memory_beside(0)
    }

    /// The same on a host where other agents have `taken_mb`: a share of the rest.
    pub fn memory_beside(&self, taken_mb: u64) -> ByteSize {
        let eighths = if self.uses_swap() { EIGHTHS_WITH_SWAP } else { EIGHTHS };
        self.memory
            .unwrap_or_else(|| ByteSize(host::memory_bytes(self.kind, ByteSize::mib(taken_mb).bytes()) / 8 * eighths))
    }

    /// `None` if no container may swap.
    pub fn shared_limit(&self) -> Option<SharedLimit> {
        let limit = || SharedLimit { memory_mb: self.memory_or_share().as_mb(), swap_mb: self.swap_mb() };
        self.uses_swap().then(limit).filter(|limit| limit.memory_mb > 0)
    }

    /// Turns the swap off. If `memory` is the default share for a node with swap, it becomes that for one without.
    pub fn forgo_swap(&mut self, is_default_share: bool) {
        self.swap = None;
        if is_default_share {
            self.memory = self.memory.map(|size| ByteSize(size.bytes() / EIGHTHS_WITH_SWAP * EIGHTHS));
        }
    }

    pub fn swap_mb(&self) -> u64 {
        self.swap.map_or(0, ByteSize::as_mb)
    }

    fn uses_swap(&self) -> bool {
        self.swap_mb() > 0 && self.swap_writes.is_none_or(|size| size.as_mb() > 0)
    }
}

impl LimitsSection {
    /// An operator who has limited code before there were bundles has meant them too.
    pub fn bundle_max_bytes(&self) -> u64 {
        let is_lowered = self.code_max.bytes() < embermesh_store::MAX_CODE_BYTES;
        self.bundle_max.unwrap_or(if is_lowered { self.code_max } else { ByteSize::mib(12 << 10) }).bytes()
    }

    /// The size limit for an activation's parameters and for its result, as JSON.
    pub(crate) fn json_bytes(&self) -> usize {
        usize::try_from(payload::in_json(self.payload_max.bytes())).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tests;
