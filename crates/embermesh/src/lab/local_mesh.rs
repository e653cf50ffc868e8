//! A temporary mesh on this machine. The agents are child processes, on loopback by default, with all files in one
//! temporary folder.

pub(crate) mod interpreter;
pub(crate) mod requests;
mod secured;
pub(crate) mod service;

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use embermesh_engine::docker::remove_cluster;
use embermesh_host::data_dir::clear_host;
use embermesh_node::config::DockerSection;
use embermesh_types::mesh_api::Members;
use futures::future::join_all;
use hyper::Method;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::commands::client::{BaseUrl, Client};
use crate::lab::harness::processes::{Process, processes_of};
use crate::lab::harness::{AgentProcess, AgentSettings, eventually};

/// The limit for each API call, and for the mesh to form.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);
/// Allows time for an agent to drain before it exits.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The containers of a mesh that is killed must not stay long.
const MAX_ABSENCE_MS: u64 = 10_000;
/// The time in which a killed agent starts again.
const RESTART_MS: u64 = 5_000;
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
    pub(crate) env: Vec<(&'static str, OsString)>,
    /// Where each agent writes its history, as `ID.history`.
    pub(crate) histories: Option<PathBuf>,
    /// Where each agent writes its log, as `ID.log`. The default is the mesh's folder.
    pub(crate) logs: Option<PathBuf>,
    /// The longest time for which an agent is killed. Its containers outlast that.
    pub(crate) longest_kill_ms: u64,
    /// Whether the agents may outlive this process.
    pub(crate) kept: bool,
    /// The `embermesh` binary. The default is the running program.
    pub(crate) program: Option<PathBuf>,
}

impl Setup {
    fn max_absence(&self) -> OsString {
        format!("{}ms", self.longest_kill_ms.saturating_add(RESTART_MS).max(MAX_ABSENCE_MS)).into()
    }
}

/// Dropping the mesh kills its agents.
#[derive(Debug)]
pub struct LocalMesh {
    pub nodes: Vec<LocalNode>,
    pub(crate) docker: bool,
    /// Whether `start` enrols the nodes first.
    pub(crate) secured: bool,
    pub cluster: String,
    program: PathBuf,
    path: PathBuf,
    /// `None` if the folder is to be kept.
    folder: Option<TempDir>,
}

/// Dereferences to its settings. A change of them applies at the next start.
#[derive(Debug)]
pub struct LocalNode {
    settings: AgentSettings,
    pub(crate) client: Client,
    process: Option<AgentProcess>,
}

impl LocalMesh {
    /// Prepares a mesh without starting its agents.
    pub(crate) async fn new(mut setup: Setup) -> anyhow::Result<Self> {
        let cluster = format!("{}-{}", setup.name, std::process::id());
        // The folder's name identifies the mesh's processes, including those in containers.
        let folder = tempfile::Builder::new().prefix(&format!("embermesh-{cluster}-")).tempdir();
        let folder = folder.context("a temporary folder can't be created")?;
        if setup.docker {
            // Fail here if Docker is unreachable. The user would not see the error in an agent's log.
            clear_docker(&cluster).await?;
            setup.args.extend(["--engine".into(), "docker".into()]);
        }
        let max_absence = ("EMBERMESH_ENGINE_MAX_ABSENCE", setup.max_absence());
        let program = setup.program.unwrap_or_else(|| "/proc/self/exe".into());
        let mut nodes = Vec::new();
        for n in 1..=setup.nodes {
            let id = format!("n{n}");
            let mesh = free_address(|at| UdpSocket::bind(at).is_ok())?;
            let api = free_address(|_| true)?;
            let settings = AgentSettings {
                program: program.clone(),
                wrapper: Vec::new(),
                cluster: cluster.clone(),
                data_dir: folder.path().join(&id),
                mesh,
                api,
                join: Vec::new(),
                memory: setup.memory.clone(),
                history: setup.histories.as_ref().map(|folder| folder.join(format!("{id}.history"))),
                log: setup.logs.as_ref().map(|folder| folder.join(format!("{id}.log"))),
                args: setup.args.clone(),
                env: [max_absence.clone()].into_iter().chain(setup.env.clone()).collect(),
                detached: setup.kept,
                id,
            };
            nodes.push(LocalNode { settings, client: client_of(api)?, process: None });
        }
        let path = folder.path().to_owned();
        Ok(Self { nodes, docker: setup.docker, secured: false, cluster, program, path, folder: Some(folder) })
    }

    /// Starts all agents and waits until every one knows every other.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        if self.secured {
            return Box::pin(self.start_secured()).await;
        }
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
        &self.program
    }

    /// Starts one agent, for the first time or again.
    pub(crate) fn start_agent(&mut self, at: usize) -> anyhow::Result<()> {
        // At the first start all nodes join n1. A restarted node joins two others, since one may be down.
        let others = self.nodes.iter().enumerate().filter(|(n, _)| *n != at).map(|(_, other)| other.mesh);
        let seeds = if self.nodes[at].process.is_some() { 2 } else { usize::from(at > 0) };
        self.nodes[at].join = others.take(seeds).collect();
        let node = &mut self.nodes[at];
        node.process = Some(AgentProcess::spawn(node).with_context(|| format!("agent {} can't be started", node.id))?);
        Ok(())
    }

    /// Waits until every agent counts all nodes as live.
    pub async fn formed(&mut self) -> anyhow::Result<()> {
        let expected = self.nodes.len();
        for node in &mut self.nodes {
            let in_time =
                eventually(DEADLINE, async || !node.is_running() || node.live_members().await == expected).await;
            let problem = match node.exit_status() {
                Some(status) => format!("agent {} exited at its start: {status}", node.id),
                None if in_time => continue,
                None => format!("the mesh did not form within {DEADLINE:?}"),
            };
            // Keep the folder if the error message points into it.
            self.folder.take_if(|_| node.log.is_none()).map(TempDir::keep);
            bail!("{problem}; see {}", node.log_file().display());
        }
        Ok(())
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
        text.push_str(&format!("  rm -r {}   # after the agents have exited\n", shell_word(&self.path)));
        if self.docker {
            let filter = format!("label=embermesh.cluster={}", self.cluster);
            text.push_str(&format!(
                "  docker ps -aq --filter {filter} | xargs -r docker rm -f   # containers of killed nodes\n"
            ));
        }
        for node in self.nodes {
            std::mem::forget(node);
        }
        text
    }

    /// Stops all agents and cleans up.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<()> {
        let ended = self.stop_agents(LEAVE_TIMEOUT).await;
        self.clean_up().await.and(ended)
    }

    /// Removes what killed agents left on the host. Returns the number of Docker containers removed.
    pub(crate) async fn clean_up(&self) -> anyhow::Result<usize> {
        // Their containers would wait for a next agent.
        let supervisors = || processes_of(&self.path).into_iter().filter(Process::is_supervisor);
        supervisors().for_each(|supervisor| _ = kill(Pid::from_raw(supervisor.pid), Signal::SIGTERM));
        eventually(DEADLINE, async || supervisors().next().is_none()).await;
        for node in &self.nodes {
            clear_host(&node.data_dir, &node.id, &self.cluster);
        }
        if self.docker { clear_docker(&self.cluster).await } else { Ok(0) }
    }

    /// Asks all agents to leave. An agent that has not exited after `limit` is killed, and named in the error.
    pub(crate) async fn stop_agents(&mut self, limit: Duration) -> anyhow::Result<()> {
        join_all(self.nodes.iter_mut().map(|node| node.leave(limit))).await;
        let mut hung = Vec::new();
        for node in &mut self.nodes {
            if node.is_running() {
                node.kill().await.ok();
                hung.push(node.id.clone());
            }
        }
        ensure!(hung.is_empty(), "agent {} did not leave within {limit:?} and was killed", hung.join(", "));
        Ok(())
    }

    /// Kills all agents and cleans up.
    pub(crate) async fn abort(&mut self) {
        join_all(self.nodes.iter_mut().map(LocalNode::kill)).await;
        self.clean_up().await.ok();
    }
}

impl Deref for LocalNode {
    type Target = AgentSettings;

    fn deref(&self) -> &AgentSettings {
        &self.settings
    }
}

impl DerefMut for LocalNode {
    fn deref_mut(&mut self) -> &mut AgentSettings {
        &mut self.settings
    }
}

impl LocalNode {
    /// A node whose agent the caller has started.
    pub fn started(settings: AgentSettings, process: AgentProcess) -> anyhow::Result<Self> {
        Ok(Self { client: client_of(settings.api)?, settings, process: Some(process) })
    }

    /// `None` once the agent is known to have exited.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().filter(|process| process.status().is_none()).map(AgentProcess::pid)
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(AgentProcess::is_running)
    }

    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        if self.is_running() { None } else { self.process.as_ref()?.status() }
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        self.process.iter_mut().for_each(AgentProcess::kill);
        let exited = eventually(DEADLINE, async || !self.is_running()).await;
        ensure!(exited, "agent {} still runs {DEADLINE:?} after SIGKILL", self.id);
        Ok(())
    }

    /// Ends what a power cut takes along with the agent. Unlike a real one, it loses no write to the page cache.
    pub(crate) fn kill_containers(&self) {
        for process in processes_of(&self.data_dir.join("")) {
            kill(Pid::from_raw(process.pid), Signal::SIGKILL).ok();
        }
        clear_host(&self.data_dir, &self.id, &self.cluster);
    }

    /// Has the agent start again in its process, and waits until it has.
    pub(crate) async fn reload(&self) -> anyhow::Result<()> {
        eventually(DEADLINE, async || self.status().await.is_ok_and(|it| it.ready)).await;
        let before = self.status().await?.epoch;
        kill(Pid::from_raw(self.pid().context("the agent is not running")?.cast_signed()), Signal::SIGUSR2)?;
        let is_back = eventually(DEADLINE, async || self.status().await.is_ok_and(|it| it.epoch != before)).await;
        ensure!(is_back, "agent {} has not reloaded within {DEADLINE:?}", self.id);
        Ok(())
    }

    /// Repeats the request until the agent answers, and waits for the exit. Standard input stays open, because
    /// closing it would turn a hanging leave into a clean stop.
    async fn leave(&mut self, limit: Duration) {
        let mut asked = false;
        let has_left = async || {
            if !asked && self.is_running() {
                asked = self.client.send(Method::POST, "/mesh/v1/leave", None::<&()>, limit).await.is_ok();
            }
            !self.is_running()
        };
        eventually(limit, has_left).await;
    }

    /// The number of nodes that the agent counts as live, including itself. Zero if it does not answer.
    async fn live_members(&self) -> usize {
        let answer = self.client.get("/mesh/v1/members").await.and_then(|answer| answer.parse::<Members>());
        answer.map_or(0, |all| all.members.iter().filter(|m| m.state == "live").count())
    }
}

fn client_of(api: SocketAddr) -> anyhow::Result<Client> {
    let base: BaseUrl = format!("http://{api}").parse().map_err(anyhow::Error::msg)?;
    Ok(Client::new(base, DEADLINE))
}

/// Quotes a path for a shell.
pub(crate) fn shell_word(path: &Path) -> String {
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
    use crate::commands::client::test_server::TestServer;

    #[tokio::test]
    async fn an_agent_whose_leave_hangs_is_killed_and_named() {
        let server = TestServer::saying(202, "{}").await;
        let mut mesh = LocalMesh::new(Setup { name: "leave-test", nodes: 1, ..Setup::default() }).await.unwrap();
        // Like an agent, `cat` exits cleanly when its input closes.
        mesh.nodes[0].wrapper = ["sh", "-c", "exec cat"].map(String::from).into();
        mesh.nodes[0].client = server.client(DEADLINE);
        mesh.start_agent(0).unwrap();
        let error = mesh.stop_agents(Duration::from_millis(100)).await.unwrap_err().to_string();
        assert!(error.contains("agent n1 did not leave"), "{error}");
        assert!(!mesh.nodes[0].exit_status().unwrap().success());
    }

    #[test]
    fn a_shell_takes_any_path_for_one_word() {
        for path in ["/usr/bin/embermesh", "/home/ada/it's $HOME; \"new\" \\ (ü)/embermesh"] {
            let command = format!("printf %s {}", shell_word(Path::new(path)));
            let told = std::process::Command::new("sh").args(["-c", &command]).output().unwrap();
            assert_eq!(String::from_utf8(told.stdout).unwrap(), path);
        }
    }
}
