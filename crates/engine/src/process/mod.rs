//! The `process` engine: containers are processes of this host, without Docker or anything else installed.
//!
//! ```text
//! agent ── supervisor ── proxy ── interpreter or executable
//!   └ tether ┘
//! ```
//!
//! - `engine`: the [`Engine`](super::Engine); owns the table of containers and their events.
//! - `container`: one container as the agent sees it: its lifecycle and its calls.
//! - `launch`: starts its supervisor; `output` reads what it prints.
//! - `supervisor`: the program between agent and container; owns the namespace, the limits and the teardown.
//!   `supervised` is the agent's view of it, and `tether` their protocol.
//! - `keeper`: the supervisor's part while it has no agent; `leftover` is what the next agent finds, and `terms` what that compares.
//! - `failure`: the supervisor's exit status for a container that can't start.
//! - `confinement`, `root_fs`, `system_calls`: keep an action from the files, sockets and processes of the host.
//! - `members`, `freeze`: which processes are in a container; stopping, continuing, killing them.
//! - `cgroups`: a cgroup for each container, where the host gives the agent one.
//! - `control`: measures, pauses and resumes one container; `watcher` kills those that exceed their limits.
//! - `network`: a container's own network, or its ports on the host's.
//! - `interpreters`: where Python and Node.js are.
//!
//! A container that is ready outlives its agent, paused, for `max_absence`. The supervisor kills any other when the tether
//! closes. [`Isolation`] describes the limits on hosts that forbid namespaces.

mod cgroup_view;
mod cgroups;
mod confinement;
mod container;
mod control;
mod engine;
mod failure;
pub(crate) mod freeze;
mod interpreters;
mod keeper;
mod launch;
mod leftover;
mod members;
mod network;
mod output;
mod root_fs;
mod supervised;
pub mod supervisor;
mod system_calls;
mod terms;
pub(crate) mod tether;
pub(crate) mod volume_link;
mod watcher;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::archives::Unpack;
use crate::{ScopeUnit, SharedLimit};
pub use engine::ProcessEngine;

/// How an engine is set up.
#[derive(Debug, Clone)]
pub struct ProcessEngineConfig {
    /// The program that is run again as supervisor and proxy (`__supervise`, `__container`). It is opened
    /// once, so that replacing the file changes nothing for this agent; `/proc/self/exe` is fine.
    pub binary: PathBuf,
    /// Holds a folder for each container. Made if missing. Those of containers that have ended are removed at start.
    pub root: PathBuf,
    /// Replaces `root` while its disk is full or failing.
    pub spare_root: PathBuf,
    pub node_id: String,
    /// Where actions find this node's HTTP API.
    pub api_url: String,
    /// Most open files of one process of a function.
    pub max_files: u64,
    /// Without it, each container unpacks its archive itself.
    pub unpack: Option<&'static dyn Unpack>,
    /// The strongest isolation to use; weaker ones are taken when the host refuses it.
    pub isolation: Isolation,
    /// Uses cgroups if the host allows it: see [`ProcessEngine::cgroups_refused`].
    pub cgroups: bool,
    /// Lets containers swap, if they have cgroups.
    pub shared_limit: Option<SharedLimit>,
    /// Confines actions, or else refuses them: see [`ProcessEngine::confinement_refused`]. Overrides `isolation`.
    pub confine: bool,
    /// Absolute paths that confined actions must not see, even among installed software. The user's home folder and the
    /// data folders of the user's running nodes are always hidden.
    pub hidden: Vec<PathBuf>,
    /// How long containers wait for the next agent. With zero they end with this one.
    pub max_absence: Duration,
    /// Holds the containers and their supervisors, in place of the agent's cgroup.
    pub scope: Option<Arc<ScopeUnit>>,
}

impl ProcessEngineConfig {
    pub fn new(
        binary: impl Into<PathBuf>,
        [root, spare_root]: [PathBuf; 2],
        node_id: impl Into<String>,
        api_url: impl Into<String>,
    ) -> Self {
        Self {
            binary: binary.into(),
            root,
            spare_root,
            node_id: node_id.into(),
            api_url: api_url.into(),
            max_files: 1024,
            unpack: None,
            isolation: Isolation::PidNamespace,
            cgroups: true,
            shared_limit: None,
            confine: false,
            hidden: Vec::new(),
            max_absence: Duration::ZERO,
            scope: None,
        }
    }
}

/// The mechanism that holds the processes of one container together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Isolation {
    /// A PID namespace. No process can leave it, and the kernel kills all its processes when the first one exits.
    PidNamespace,
    /// A PID namespace inside a new user namespace, for an unprivileged agent.
    UserAndPidNamespace,
    /// The supervisor's process tree. The supervisor is a subreaper, so it also finds and kills daemons. If the
    /// supervisor itself is killed externally, processes that left its session survive.
    ProcessGroup,
}

impl Isolation {
    /// Strongest first.
    pub const ALL: [Isolation; 3] = [Isolation::PidNamespace, Isolation::UserAndPidNamespace, Isolation::ProcessGroup];

    pub fn as_str(self) -> &'static str {
        match self {
            Isolation::PidNamespace => "pid-namespace",
            Isolation::UserAndPidNamespace => "user-and-pid-namespace",
            Isolation::ProcessGroup => "process-group",
        }
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
