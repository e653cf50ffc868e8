//! The interface to container engines, and its implementations.
//!
//! The driver makes every decision. An engine only executes commands and reports events.

mod abilities;
mod allowance;
pub mod archives;
mod both;
pub mod bundle;
mod call;
mod cgroup;
mod compressed_pages;
mod cpu_weight;
pub mod docker;
pub mod files;
mod folder;
mod guards;
mod host_swap;
pub mod http;
mod last_lines;
pub mod local_data;
pub mod logs;
mod memory;
mod memory_use;
pub mod network;
mod output_rate;
mod page_out;
pub mod process;
mod processors;
mod resident;
mod scope_unit;
pub mod service;
mod shared_limit;
mod start_pages;
mod table;
mod waking;
mod zswap;

pub use abilities::{ActionImage, Adoption, Files, Growth, Images, Paged, Preparation, Services, Sleep};
pub use both::BothEngines;
pub use cgroup::own_memory_limit;
pub use guards::Guards;
pub use host_swap::HostSwap;
pub use processors::ProcessorTimes;
pub use scope_unit::ScopeUnit;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_types::action::Kind;
use futures::future::BoxFuture;
use nix::sys::resource::{Resource, getrlimit};

use logs::LogSink;
pub use memory_use::{MOST_EXTENSION, MemoryUse, Timeout};
use service::ServiceSpec;
pub use shared_limit::{SharedLimit, usable_swap_mb};

/// The user and group of Docker containers and confined processes, if the agent is root.
const ACTION_USER: (u32, u32) = (65532, 65532);

/// A container remembers so many of its [epochs](Found::epochs).
pub const MOST_EPOCHS: usize = 16;

/// What an engine needs to know to start a container.
#[derive(Debug, Clone)]
pub struct ContainerSpec {
    /// `node-epoch-n`, unique for ever; also the name of its folder.
    pub id: Arc<str>,
    /// Namespace, action and revision are empty for a stem cell.
    pub namespace: String,
    pub action: String,
    /// `counter@node`.
    pub revision: String,
    pub runtime: Runtime,
    /// The action's custom image, for `Runtime::Image`.
    pub image: Option<String>,
    /// Runs in place of what `image` names.
    pub upload: Option<UploadedImage>,
    /// Gives a function a network where it would have none.
    pub is_outbound: bool,
    /// What may leave a network of its own.
    pub rule: network::Rule,
    pub guards: Guards,
    /// The stored size of the action's code.
    pub code_bytes: u64,
    /// Its code is a bundle, so its folder has to be on the disk of the [`Archives`](archives::Archives).
    pub has_bundle: bool,
    pub memory_mb: u64,
    /// Its first [allowance](Growth). With `None`, only its limit applies, and what it holds is not reported.
    pub allowance_mb: Option<u64>,
    /// Receives samples of what the container holds.
    pub memory_use: Arc<MemoryUse>,
    /// Maximum number of concurrent activations in the container.
    pub concurrency: u32,
    pub max_result_bytes: usize,
    /// Receives the container's output.
    pub logs: Arc<dyn LogSink>,
    /// The API, if the action may call it. The engine relays it into containers that have no network.
    pub api: Option<Arc<dyn CallbackApi>>,
    pub siblings: Option<Arc<dyn network::siblings::Siblings>>,
    pub service: Option<ServiceSpec>,
}

impl ContainerSpec {
    pub(crate) fn one_off(&self) -> Option<&embermesh_http::exec::Command> {
        self.service.as_ref()?.one_off.as_ref()
    }

    pub(crate) fn stack(&self) -> Option<&service::StackSpec> {
        self.service.as_ref()?.stack.as_ref()
    }

    pub(crate) fn lease(&self) -> Option<&Arc<service::KeeperLease>> {
        self.service.as_ref()?.lease.as_ref()
    }

    /// The most open files of each process. A service gets the agent's own limit, up to the usual one of Docker.
    fn max_files(&self, of_function: u64) -> u64 {
        const DOCKERS_LIMIT: u64 = 524_288;
        let agents_limit = || getrlimit(Resource::RLIMIT_NOFILE).map_or(of_function, |(_, hard)| hard);
        if self.service.is_some() { agents_limit().min(DOCKERS_LIMIT) } else { of_function }
    }

    fn is_cell(&self) -> bool {
        self.action.is_empty()
    }
}

/// An image that came as a bundle; see [`embermesh_types::image`].
#[derive(Debug, Clone)]
pub struct UploadedImage {
    pub namespace: String,
    /// Of the bundle.
    pub hash: String,
    /// `sha256:…`, as its client says.
    pub id: String,
    pub bundle: Arc<dyn bundle::Bundle>,
}

/// Lists the namespace and the hash of each [`UploadedImage`] that is still needed.
pub type NeededImages<'a> = &'a (dyn Fn() -> Vec<(String, String)> + Sync);

/// The node's API as an action may call it.
#[async_trait]
pub trait CallbackApi: std::fmt::Debug + Send + Sync {
    /// Answers the calls that come to `listener`, until the future is dropped or the node stops.
    async fn serve(&self, listener: tokio::net::UnixListener);
}

/// What serves the action contract inside the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Runtime {
    /// Example actions that ship in the binary; `main` names one.
    Builtin,
    /// An executable made with the SDK, which serves the contract itself.
    Native,
    /// An executable that speaks ActionLoop on stdin and fd 3; one activation at a time.
    ActionLoop,
    /// Python 3 source.
    Python,
    /// Node.js source.
    NodeJs,
    /// A custom image, named by the action, that serves on port 8080.
    Image,
    /// A shell command that serves HTTP on `$PORT`, in the folder of an archive.
    Service,
    /// An image that serves HTTP.
    ServiceImage,
}

impl Runtime {
    /// `None` for an action that needs no container.
    pub fn of(kind: Kind) -> Option<Self> {
        Some(match kind {
            Kind::Sequence | Kind::System => return None,
            Kind::Builtin => Self::Builtin,
            Kind::Native => Self::Native,
            Kind::ActionLoop => Self::ActionLoop,
            Kind::Python => Self::Python,
            Kind::NodeJs => Self::NodeJs,
            Kind::Blackbox => Self::Image,
            Kind::Service => Self::Service,
        })
    }

    fn is_image(self) -> bool {
        matches!(self, Runtime::Image | Runtime::ServiceImage)
    }

    /// Whether the code is a file that is run as it is.
    fn executes_its_code(self) -> bool {
        matches!(self, Runtime::Native | Runtime::ActionLoop | Runtime::Service)
    }

    fn check_concurrency(self, concurrency: u32) -> Result<(), EngineError> {
        if self == Runtime::ActionLoop && concurrency > 1 {
            return Err(EngineError::Refused(format!(
                "concurrency {concurrency}: an ActionLoop executable takes one activation at a time; use 1"
            )));
        }
        Ok(())
    }

    /// Whether the runtime tags each line with its activation. Otherwise lines are attributed by timing.
    pub fn marks_lines(self) -> bool {
        !matches!(self, Runtime::Native | Runtime::Image)
    }

    /// The value of the proxy's `--runtime` option.
    fn argument(self) -> &'static str {
        match self {
            Runtime::Builtin => "builtin",
            Runtime::Native => "native",
            Runtime::ActionLoop => "actionloop",
            Runtime::Python => "python",
            Runtime::NodeJs => "nodejs",
            Runtime::Image | Runtime::ServiceImage => "image",
            Runtime::Service => "service",
        }
    }
}

/// The container's answer to `/init` or `/run`.
#[derive(Debug, Clone)]
pub struct Reply {
    pub status: u16,
    pub body: Bytes,
    /// Lines that the activation wrote on stdout and stderr, if the runtime counts them.
    pub log_lines: Option<u32>,
}

/// Takes containers through their life cycle. Each call may be slow, fail, or have an unknown outcome.
#[async_trait]
pub trait Engine: Send + Sync + 'static {
    /// As shown by `status`: `process`, `docker`, `both`.
    fn name(&self) -> &'static str;

    /// The engines that it consists of, which become the node's labels.
    fn members(&self) -> Vec<&'static str> {
        vec![self.name()]
    }

    /// Whether this host can run that runtime (e.g. has its interpreter); the error says what is missing.
    fn supports(&self, runtime: Runtime, concurrency: u32) -> Result<(), EngineError>;

    /// A quick guess at [`Engine::supports`], which starts no program.
    fn offers(&self, runtime: Runtime) -> bool {
        self.supports(runtime, 1).is_ok()
    }

    /// Starts the runtime's interpreter anew, without any action's code. Blocks. `None` if that tells nothing.
    fn check(&self, _runtime: Runtime) -> Option<Result<(), EngineError>> {
        None
    }

    /// How much of one processor the agent and its containers get. Blocks. `None` if that can't be measured.
    fn processor_percent(&self) -> Option<u32> {
        None
    }

    /// The counters of the host and of these containers. Blocks. `None` if they can't be read.
    fn processor_times(&self, _ids: &[String]) -> Option<ProcessorTimes> {
        None
    }

    /// Creates and starts the container. Returns when its socket accepts connections.
    async fn start(&self, spec: ContainerSpec) -> Result<(), EngineError>;

    /// `POST /init`, sent once (connecting is retried until `timeout`). For a service it returns when the program is ready.
    /// The timeout does not run while the container is stalled.
    async fn init(&self, id: &str, body: Bytes, timeout: Duration) -> Result<Reply, EngineError>;

    /// `POST /run`, sent once. Dropping the future does not cancel the run: it continues until it finishes or the
    /// container ends. The timeout is a [`MemoryUse::call_timeout`].
    fn run<'a>(&'a self, id: &'a str, body: Bytes, timeout: Duration) -> BoxFuture<'a, Result<Reply, EngineError>>;

    /// Stops the container, and returns its *charge* in whole MB: what it holds in memory and swap, and can't exceed until it is resumed.
    /// The charge is at least 1 and at most the container's limit. Where nothing can be measured, it is the limit.
    async fn pause(&self, id: &str) -> Result<u64, EngineError>;

    /// Gives the container its full limit back, and then lets it run, unless it is [stalled](Growth).
    async fn resume(&self, id: &str) -> Result<(), EngineError>;

    /// Kills and removes the container. A missing container counts as success.
    async fn remove(&self, id: &str) -> Result<(), EngineError>;

    /// Whether the source address belongs to one of this node's containers. Such requests are not answered, because
    /// action code must not have the rights of peers and users.
    fn is_own_container(&self, from: IpAddr) -> bool;

    /// Why the engine is unavailable, if it is. Running containers may be unaffected.
    fn trouble(&self) -> Option<String> {
        None
    }

    /// Why containers can't have networks of their own on this host, if they can't.
    fn network_refused(&self) -> Option<String> {
        None
    }

    /// A warning if the engine is available, but slow or only in part.
    fn slow(&self) -> Option<String> {
        None
    }

    /// Takes the stream of unsolicited events. Later calls return `None`.
    fn events(&self) -> Option<tokio::sync::mpsc::Receiver<EngineEvent>>;

    /// Ends every container of this engine; called once, at shutdown.
    async fn shutdown(&self);

    /// `None` if a container can only start together with its code.
    fn preparation(&self) -> Option<&dyn Preparation> {
        None
    }

    /// `None` if the engine runs only functions.
    fn services(&self) -> Option<&dyn Services> {
        None
    }

    /// `None` if the engine's containers can swap on no host.
    fn sleep(&self) -> Option<&dyn Sleep> {
        None
    }

    /// `None` if the engine can't hold a running container below its limit on any host.
    fn growth(&self) -> Option<&dyn Growth> {
        None
    }

    /// `None` if containers write no files.
    fn files(&self) -> Option<&dyn Files> {
        None
    }

    /// `None` if the engine runs no images.
    fn images(&self) -> Option<&dyn Images> {
        None
    }

    /// `None` if containers end with the agent.
    fn adoption(&self) -> Option<&dyn Adoption> {
        None
    }
}

/// A container of an earlier incarnation of this agent.
#[derive(Debug, Clone)]
pub struct Found {
    /// The container's id in that incarnation.
    pub id: String,
    pub namespace: String,
    pub action: String,
    /// `counter@node`.
    pub revision: String,
    pub paused: bool,
    /// It is paused only because its agent went.
    pub was_running: bool,
    /// The latest epochs in which it has served under its number.
    pub epochs: Vec<u64>,
    /// The [charge](Engine::pause) of a paused container, which still holds after adoption. `None` means its limit.
    pub charge_mb: Option<u64>,
    /// The part of that charge that is in swap.
    pub swap_mb: u64,
    /// It was started when guards were optional, and has none. If it is a service, its engine still adopts it.
    pub lacks_guards: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineEvent {
    /// The container ended unexpectedly.
    Died { id: String, reason: String },
    /// What a running container [holds](Growth::held_mb). Sent at once when it passes 7/8 of its allowance or is
    /// stalled, and each second while that lasts. Other changes are sent once a second at most.
    Held { id: Arc<str>, held_mb: u64 },
}

/// Why an engine call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    #[error("container {0} is not known to the engine")]
    Unknown(String),
    /// The operation certainly did not happen.
    #[error("{0}")]
    Refused(String),
    /// The operation certainly did not happen, because too many others are queued.
    #[error("{0}")]
    Busy(String),
    /// The operation certainly did not happen, because the engine is unreachable.
    #[error("{0}")]
    Away(String),
    /// A port takes no connections, although its container lives on. Nothing was sent.
    #[error("{0}")]
    Closed(String),
    /// The operation may or may not have happened.
    #[error("{0}")]
    Indeterminate(String),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The container ended before or during the call.
    #[error("the container ended: {0}")]
    Died(String),
    /// The answer was larger than allowed, in bytes.
    #[error("the answer is larger than {limit} bytes")]
    TooLarge { limit: usize },
}

impl EngineError {
    /// For a call that needs an ability which the engine lacks, such as "sleep".
    pub fn lacks(ability: &str) -> Self {
        Self::Refused(format!("the engine does not support {ability}"))
    }

    fn no_service() -> Self {
        Self::Refused("the container runs no service".into())
    }

    fn starting() -> Self {
        Self::Refused("the container is still starting".into())
    }

    fn shutting_down() -> Self {
        Self::Refused("the engine is shutting down".into())
    }
}
