//! The nodes that run on this host. Commands find their node here, and agents see how much memory the others have.
//!
//! Each agent keeps a locked file in the host's run-time folder. The kernel releases the lock when the agent ends, so an
//! unlocked file is a leftover. The last complete line of a file is its entry.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::data_dir::{check_owner, lock_on_host, own_folder, runtime_dirs};

const EXTENSION: &str = "node";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNode {
    pub node_id: String,
    pub cluster: String,
    pub data_dir: PathBuf,
    /// The address that the mesh port is bound to.
    pub mesh: SocketAddr,
    /// The address at which this host reaches the API.
    pub api: SocketAddr,
    pub api_on_all_addresses: bool,
    pub engine: EngineKind,
    pub memory_mb: u64,
    /// In the agent's own PID namespace.
    pub pid: u32,
    /// False while the node starts.
    pub serving: bool,
    /// Whether the engine keeps actions from the host's files. Known once the node serves.
    #[serde(default)]
    pub confined: bool,
    /// What holds the processes of a container together. Known once a node with the `process` engine serves.
    #[serde(default)]
    pub isolation: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// Containers are processes of this host; nothing else has to be installed.
    Process,
    /// Containers run in this host's Docker engine.
    Docker,
    /// Images run in Docker, and all else as processes.
    Both,
}

impl EngineKind {
    pub fn has_processes(self) -> bool {
        self != Self::Docker
    }

    pub fn has_docker(self) -> bool {
        self != Self::Process
    }
}

/// This agent's entry. It is removed on drop.
#[derive(Debug)]
pub struct Registration {
    node: LocalNode,
    path: PathBuf,
    file: Flock<File>,
}

impl Registration {
    /// Registers a starting node. `describe` gets the MB that the other agents offer to containers.
    pub async fn new(describe: impl FnOnce(u64) -> io::Result<LocalNode>) -> io::Result<Self> {
        // Agents that start together must see each other's memory.
        let _one_at_a_time = lock_on_host("memory").await;
        let node = describe(running().iter().map(|other| other.memory_mb).sum())?;
        let none = Err(io::ErrorKind::NotFound.into());
        runtime_dirs().iter().fold(none, |made, folder| made.or_else(|_| Self::create(folder, node.clone())))
    }

    pub fn mark_serving(&mut self, confined: bool, isolation: Option<String>) -> io::Result<()> {
        self.node.serving = true;
        self.node.confined = confined;
        self.node.isolation = isolation;
        self.append()
    }

    fn create(folder: &Path, node: LocalNode) -> io::Result<Self> {
        own_folder(folder)?;
        // The file gets its extension once it is locked. A reader would remove it before.
        let path = folder.join(Uuid::new_v4().to_string());
        let file =
            Flock::lock(File::create_new(&path)?, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| errno)?;
        let mut registration = Self { node, path, file };
        registration.append()?;
        fs::rename(&registration.path, registration.path.with_extension(EXTENSION))?;
        registration.path.set_extension(EXTENSION);
        Ok(registration)
    }

    fn append(&mut self) -> io::Result<()> {
        writeln!(self.file, "{}", serde_json::to_string(&self.node)?)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        fs::remove_file(&self.path).ok();
    }
}

/// The nodes that this user runs on this host, sorted by id. Removes the entries of agents that were killed.
pub fn running() -> Vec<LocalNode> {
    let folders = runtime_dirs().into_iter().filter(|folder| check_owner(folder).is_ok());
    let files = folders.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let entries = files.filter(|file| file.extension().is_some_and(|extension| extension == EXTENSION));
    let mut nodes: Vec<_> = entries.filter_map(|file| read(&file)).collect();
    nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    nodes
}

/// The node that runs on this data folder.
pub fn running_on(data_dir: &Path) -> Option<LocalNode> {
    let data_dir = data_dir.canonicalize().ok()?;
    running().into_iter().find(|node| node.data_dir == data_dir)
}

fn read(path: &Path) -> Option<LocalNode> {
    let Err((file, _)) = Flock::lock(File::open(path).ok()?, FlockArg::LockSharedNonblock) else {
        fs::remove_file(path).ok();
        return None;
    };
    io::read_to_string(file).ok()?.lines().rev().find_map(|line| serde_json::from_str(line).ok())
}
