//! The `docker` engine: containers are Docker's, over its API on a Unix socket of this host.
//!
//! ```text
//! agent ── dockerd ── container
//!   ├ own runtimes: no network, unless allowed the bridge; a folder of the agent's data folder with a Unix socket in it
//!   ├ services: the network of a warden's container on the bridge below, which only the agent can enter
//!   └ custom images (named by actions): TCP 8080 on a bridge whose containers can't reach each other
//! ```
//!
//! - `engine`: the [`Engine`](super::Engine); owns the table of containers.
//! - `container`: one container: its start, its calls, pause and resume, its end.
//! - `spec`: the create request: limits, rights, mounts, command.
//! - `stacks`: what a stack has on the engine, and how that is stopped and removed; `container::stack` runs one.
//! - `adoption`: finds, adopts, discards and hands over containers across restarts of the agent.
//! - `keeper`: the process that pauses the services while there is no agent, and ends its `open_commands`.
//! - `first_process`: brings a stop signal to the programs behind an image's shell.
//! - `labels`: which containers are this agent's. Nothing else is ever touched.
//! - `images`: chooses and pulls images; `executable` makes one of this program, and `uploads` loads those of users.
//! - `tags`: when a tag is resolved again.
//! - `body`: streams an archive to the engine.
//! - `network`: the bridge and its addresses; `isolation`: whether it keeps containers apart.
//! - `monitor`: detects outages and unrequested changes through events, pings and listings.
//! - `meter`: what a container holds; `parent`: the limit that containers share.
//! - `baseline`: what a bare start costs.
//! - `api`: the calls, each with its deadline, and what their failures mean; `flavour`: what differs between engines.
//!
//! Runs bypass the engine, so they continue while it hangs or restarts.

mod adoption;
mod api;
mod baseline;
mod body;
mod container;
mod engine;
mod engine_health;
mod executable;
mod first_process;
mod flavour;
mod freezer;
mod images;
mod isolation;
mod keeper;
mod labels;
mod leases;
mod meter;
mod monitor;
mod network;
mod open_commands;
mod parent;
mod spec;
mod stacks;
mod tags;
mod uploads;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::archives::Unpack;
use crate::{ScopeUnit, SharedLimit};
pub use api::answers;
pub use baseline::Baseline;
pub use engine::{DockerEngine, remove_cluster};
pub use executable::{executable_archive, executable_digest};
pub use first_process::{STOP_BEHIND, stop_behind};
pub use isolation::{NEIGHBOUR, neighbour};
pub use keeper::{KEEPER, keep};
pub use stacks::{ANCHOR, anchor};

/// How an engine is set up.
#[derive(Debug, Clone)]
pub struct DockerEngineConfig {
    /// The engine's Unix socket.
    pub socket: PathBuf,
    /// The executable that becomes `/embermesh` in images built here. Either `/proc/self/exe`, or a program that links
    /// the same libraries.
    pub binary: PathBuf,
    /// Holds a folder for each container. Made if missing; folders without a container are removed at start.
    pub root: PathBuf,
    /// Replaces `root` while its disk is full or failing.
    pub spare_root: PathBuf,
    pub cluster: String,
    pub node_id: String,
    /// The data folder's instance id. Containers labelled with it belong to this agent.
    pub instance: String,
    /// Where actions find this node's HTTP API.
    pub api_url: String,
    pub images: Images,
    pub pull: Pull,
    /// The longest that pulling or loading an image may take.
    pub pull_timeout: Duration,
    /// Maximum number of concurrent starts. If it is above 1, a start that waits for an image holds the last free place
    /// for at most 2 s.
    pub parallel_starts: usize,
    /// How long a started container may take to accept connections.
    pub start_timeout: Duration,
    /// The bridge for containers of custom images.
    pub network: String,
    /// Most processes in one container.
    pub max_processes: u64,
    /// Lets containers swap, if the agent can write to their cgroups.
    pub shared_limit: Option<SharedLimit>,
    /// Without it, each container unpacks its archive itself.
    pub unpack: Option<&'static dyn Unpack>,
    /// How long services wait for the next agent. With it, `binary` has to know [`KEEPER`].
    pub max_absence: Option<Duration>,
    /// Holds the keeper, in place of the agent's cgroup.
    pub scope: Option<Arc<ScopeUnit>>,
}

impl DockerEngineConfig {
    pub fn new(
        binary: impl Into<PathBuf>,
        [root, spare_root]: [PathBuf; 2],
        instance: impl Into<String>,
        cluster: impl Into<String>,
        node_id: impl Into<String>,
        api_url: impl Into<String>,
    ) -> Self {
        Self {
            socket: PathBuf::from("/var/run/docker.sock"),
            binary: binary.into(),
            root,
            spare_root,
            cluster: cluster.into(),
            node_id: node_id.into(),
            instance: instance.into(),
            api_url: api_url.into(),
            images: Images::default(),
            pull: Pull::Missing,
            pull_timeout: Duration::from_secs(600),
            parallel_starts: 4,
            start_timeout: Duration::from_secs(30),
            network: "embermesh".to_owned(),
            max_processes: 256,
            shared_limit: None,
            unpack: None,
            max_absence: None,
            scope: None,
        }
    }
}

/// Images with an Embermesh runtime in them: `/embermesh`, and the interpreter.
#[derive(Debug, Clone, Default)]
pub struct Images {
    /// For built-in, native and ActionLoop actions. None: made of the running executable.
    pub native: Option<String>,
    pub python: String,
    pub nodejs: String,
}

/// When images are fetched from a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pull {
    /// When the engine lacks the image, and once for each revision of an action that names it.
    Missing,
    Never,
    /// Before each start.
    Always,
}
