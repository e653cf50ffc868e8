//! A temporary mesh on this machine. The agents are child processes, on loopback by default, with all files in one
//! temporary folder.

pub(crate) mod requests;

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use embermesh_node::api_types::Members;
use embermesh_node::config::DockerSection;
use embermesh_node::containers::docker::remove_cluster;
use embermesh_node::data_dir::clear_host;
use hyper::Method;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::client::{BaseUrl, Client};
use crate::harness::{AgentCommand, in_network_of};

/// The limit for each API call, and for the mesh to form.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// Allows time for an agent to drain before it exits.
const LEAVES_WITHIN: Duration = Duration::from_secs(30);
/// These ports are below Linux's ephemeral range, so a restarted node finds its ports free.
const PORTS: std::ops::Range<u32> = 20_000..32_000;

/// The settings that all agents share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    /// The prefix of the cluster name, which also names the folder.
    pub(crate) name: &'static str,
    pub(crate) nodes: u32,
    /// Whether the agents use the Docker engine.
    pub(crate) docker: bool,
    /// Each node's `--memory`.
    pub(crate) memory: String,
    /// Further arguments for every agent.
    pub(crate) args: Vec<OsString>,
    /// Where each agent writes its history, as `ID.history`.
    pub(crate) histories: Option<PathBuf>,
    /// Whether the agents may outlive this process.
    pub(crate) kept: bool,
    /// The `embermesh` binary. The default is the running program.
    pub(crate) program: Option<PathBuf>,
}

/// Dropping the mesh kills its agents.
#[derive(Debug)]
pub struct LocalMesh {
    pub nodes: Vec<LocalNode>,
    pub(crate) docker: bool,
    pub cluster: String,
    setup: Setup,
    path: PathBuf,
    /// `None` if the folder is to be kept.
    folder: Option<TempDir>,
}

#[derive(Debug)]
pub struct LocalNode {
    pub id: String,
    pub(crate) api: SocketAddr,
    pub(crate) client: Client,
    pub data_dir: PathBuf,
    pub(crate) mesh: SocketAddr,
    /// This agent's `--memory`.
    pub(crate) memory: String,
    /// Further arguments for this agent alone.
    pub args: Vec<OsString>,
    /// Environment variables for this agent alone.
    pub env: Vec<(&'static str, OsString)>,
    /// The process in whose network namespace the agent runs.
    namespace: Option<u32>,
    child: Option<Child>,
}

impl LocalMesh {
    /// Prepares a mesh without starting its agents.
    pub(crate) async fn new(setup: Setup) -> anyhow::Result<Self> {
        let cluster = format!("{}-{}", setup.name, std::process::id());
        // The folder's name identifies the mesh's processes, including those in containers.
        let folder = tempfile::Builder::new().prefix(&format!("embermesh-{cluster}-")).tempdir();
        let folder = folder.context("no temporary folder")?;
        if setup.docker {
            // Fail here if Docker is unreachable. The user would not see the error in an agent's log.
            clear_docker(&cluster).await?;
        }
        let mut nodes = Vec::new();
        for n in 1..=setup.nodes {
            let id = format!("n{n}");
            let (mesh, api) = free_addresses()?;
            let (client, data_dir) = (client_of(api)?, folder.path().join(&id));
            let (args, env) = (Vec::new(), Vec::new());
            nodes.push(LocalNode {
                data_dir,
                id,
                api,
                client,
                mesh,
                memory: setup.memory.clone(),
                args,
                env,
                namespace: None,
                child: None,
            });
        }
        let path = folder.path().to_owned();
        Ok(Self { nodes, docker: setup.docker, cluster, setup, path, folder: Some(folder) })
    }

    /// Starts all agents and waits until every one knows every other.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        for at in 0..self.nodes.len() {
            self.start_agent(at)?;
        }
        self.formed().await
    }

    /// The folder with all files of the mesh.
    pub fn folder(&self) -> &Path {
        &self.path
    }

    pub(crate) fn program(&self) -> &Path {
        self.setup.program.as_deref().unwrap_or(Path::new("/proc/self/exe"))
    }

    pub fn history_file(&self, at: usize) -> Option<PathBuf> {
        self.setup.histories.as_ref().map(|folder| folder.join(format!("{}.history", self.nodes[at].id)))
    }

    /// Starts one agent, for the first time or again.
    pub fn start_agent(&mut self, at: usize) -> anyhow::Result<()> {
        let node = &self.nodes[at];
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.log_file(at))
            .context("the agent's log file can't be opened")?;
        // At the first start all nodes join n1. A restarted node joins two others, since one may be down.
        let others = self.nodes.iter().enumerate().filter(|(n, _)| *n != at).map(|(_, other)| other.mesh);
        let seeds = if node.child.is_some() { 2 } else { usize::from(at > 0) };
        let mut command = match node.namespace {
            Some(pid) => Command::from(in_network_of(pid, self.program())),
            None => Command::new(self.program()),
        };
        AgentCommand {
            id: &node.id,
            cluster: &self.cluster,
            memory: &node.memory,
            data_dir: &node.data_dir,
            history: self.history_file(at).as_deref(),
            mesh: node.mesh,
            api: node.api,
            join: &others.take(seeds).collect::<Vec<_>>(),
        }
        .append_to(command.as_std_mut());
        command
            .args(&self.setup.args)
            .args(&node.args)
            .envs(node.env.iter().cloned())
            .stderr(log)
            // Ctrl-C must reach only this process, which then stops the agents.
            .process_group(0)
            .kill_on_drop(true);
        if !self.setup.kept {
            command.arg("--until-stdin-closes").stdin(Stdio::piped());
        }
        if self.docker {
            command.args(["--engine", "docker"]);
        }
        let child = command.spawn().context("an agent could not be started")?;
        self.nodes[at].child = Some(child);
        Ok(())
    }

    /// Waits until every agent counts all nodes as live.
    pub async fn formed(&mut self) -> anyhow::Result<()> {
        let expected = self.nodes.len();
        let began = Instant::now();
        for at in 0..expected {
            while self.nodes[at].live_members().await != expected {
                if let Some(status) = self.nodes[at].ended()? {
                    let log = self.kept_log(at);
                    bail!("agent {} ended at its start: {status}; see {log}", self.nodes[at].id);
                }
                if began.elapsed() > DEADLINE {
                    let log = self.kept_log(at);
                    bail!("the mesh did not form within {DEADLINE:?}; see {log}");
                }
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    pub fn log_file(&self, at: usize) -> PathBuf {
        self.nodes[at].data_dir.with_extension("log")
    }

    fn kept_log(&mut self, at: usize) -> String {
        let log = self.log_file(at).display().to_string();
        // Keep the folder, because the error message points to the log.
        self.folder.take().map(TempDir::keep);
        log
    }

    /// Sends SIGKILL to an agent and waits for its exit.
    pub(crate) async fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.nodes[at].child {
            Some(child) => child.kill().await.context("the agent could not be killed"),
            None => Ok(()),
        }
    }

    /// Restarts the killed agents and waits until the mesh has formed.
    pub(crate) async fn revive(&mut self) -> anyhow::Result<()> {
        for at in 0..self.nodes.len() {
            if self.nodes[at].pid().is_none() {
                self.start_agent(at)?;
            }
        }
        self.formed().await
    }

    /// Leaves the mesh running. Returns instructions for using and stopping it.
    pub(crate) fn keep(mut self) -> String {
        self.folder.take().map(TempDir::keep);
        let mut text = String::from("The mesh stays up. Talk to it:\n");
        let program = shell_word(&std::env::current_exe().unwrap_or_else(|_| "embermesh".into()));
        for node in &self.nodes {
            text.push_str(&format!("  {program} --api http://{} status      # {}\n", node.api, node.id));
        }
        let pids: Vec<String> = self.nodes.iter().filter_map(LocalNode::pid).map(|p| p.to_string()).collect();
        text.push_str(&format!("End it:\n  kill {}\n", pids.join(" ")));
        text.push_str(&format!("  rm -r {}   # when they have gone\n", shell_word(&self.path)));
        if self.docker {
            let filter = format!("label=embermesh.cluster={}", self.cluster);
            text.push_str(&format!(
                "  docker ps -aq --filter {filter} | xargs -r docker rm -f   # what a killed node left\n"
            ));
        }
        for node in self.nodes {
            std::mem::forget(node);
        }
        text
    }

    /// Stops all agents and cleans up. Returns the number of Docker containers that they left behind.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<usize> {
        let ended = self.stop_agents().await;
        let left = self.clean_up().await?;
        ended.map(|()| left)
    }

    /// Removes what killed agents left on the host. Returns the number of Docker containers removed.
    pub(crate) async fn clean_up(&self) -> anyhow::Result<usize> {
        for node in &self.nodes {
            clear_host(&node.data_dir, &node.id, &self.cluster);
        }
        if self.docker { clear_docker(&self.cluster).await } else { Ok(0) }
    }

    /// Asks all agents to leave, and kills those that don't exit in time.
    pub(crate) async fn stop_agents(&mut self) -> anyhow::Result<()> {
        for node in &self.nodes {
            // The call fails if the agent has already exited.
            node.client.send(Method::POST, "/mesh/v1/leave", None::<&()>, Duration::from_secs(2)).await.ok();
        }
        // `Child::wait` closes standard input. That turns an unfinished leave into a stop, which keeps containers.
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline && self.nodes.iter_mut().any(LocalNode::is_running) {
            sleep(POLL).await;
        }
        let mut stayed = Vec::new();
        for node in &mut self.nodes {
            let Some(child) = &mut node.child else { continue };
            if tokio::time::timeout(LEAVES_WITHIN, child.wait()).await.is_err() {
                child.kill().await.ok();
                stayed.push(node.id.clone());
            }
        }
        if !stayed.is_empty() {
            bail!("agent {} did not end by itself within {LEAVES_WITHIN:?}", stayed.join(", "));
        }
        Ok(())
    }

    /// Kills all agents and cleans up.
    pub(crate) async fn abort(&mut self) {
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child {
                child.kill().await.ok();
            }
        }
        self.clean_up().await.ok();
    }
}

impl LocalNode {
    /// From its next start the agent runs in the network namespace of process `pid`, at these addresses.
    pub fn move_to(&mut self, pid: u32, mesh: SocketAddr, api: SocketAddr) -> anyhow::Result<()> {
        (self.namespace, self.mesh, self.api, self.client) = (Some(pid), mesh, api, client_of(api)?);
        Ok(())
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    fn is_running(&mut self) -> bool {
        self.child.is_some() && matches!(self.ended(), Ok(None))
    }

    /// The agent's exit status, if it has exited.
    pub fn ended(&mut self) -> anyhow::Result<Option<std::process::ExitStatus>> {
        Ok(self.child.as_mut().map(Child::try_wait).transpose()?.flatten())
    }

    /// The number of nodes that the agent counts as live, including itself. Zero if it does not answer.
    pub async fn live_members(&self) -> usize {
        let members = match self.client.get("/mesh/v1/members").await {
            Ok(answer) => answer.parse::<Members>().map(|m| m.members).unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        members.iter().filter(|m| m.state == "live").count()
    }
}

fn client_of(api: SocketAddr) -> anyhow::Result<Client> {
    let base: BaseUrl = format!("http://{api}").parse().map_err(anyhow::Error::msg)?;
    Ok(Client::new(base, DEADLINE))
}

/// Quotes a path for a shell.
fn shell_word(path: &Path) -> String {
    let path = path.display().to_string();
    if path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+".contains(c)) {
        return path;
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

/// Removes a cluster's containers from Docker and returns their number.
async fn clear_docker(cluster: &str) -> anyhow::Result<usize> {
    let docker = DockerSection::default();
    remove_cluster(&docker.socket, cluster, &docker.network).await.context("the Docker engine can't be used")
}

/// An address that is free for TCP and UDP, and another for the API.
fn free_addresses() -> anyhow::Result<(SocketAddr, SocketAddr)> {
    let mesh = free_address(|at| UdpSocket::bind(at).is_ok())?;
    Ok((mesh, free_address(|_| true)?))
}

fn free_address(fits: impl Fn(SocketAddr) -> bool) -> anyhow::Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let count = PORTS.end - PORTS.start;
    // Each process starts at another port, so that concurrent meshes rarely collide.
    let first = std::process::id().wrapping_mul(97);
    for _ in 0..count {
        let port = PORTS.start + first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % count;
        let at = SocketAddr::from(([127, 0, 0, 1], u16::try_from(port)?));
        if TcpListener::bind(at).is_ok() && fits(at) {
            return Ok(at);
        }
    }
    bail!("no free port on loopback from {} to {}", PORTS.start, PORTS.end)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_shell_takes_any_path_for_one_word() {
        for path in ["/usr/bin/embermesh", "/home/ada/it's $HOME; \"new\" \\ (ü)/embermesh"] {
            let command = format!("printf %s {}", shell_word(Path::new(path)));
            let told = std::process::Command::new("sh").args(["-c", &command]).output().unwrap();
            assert_eq!(String::from_utf8(told.stdout).unwrap(), path);
        }
    }
}
