//! One agent: the real binary, as a process of its own.

use std::fs;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use embermesh::lab::harness::AgentProcess;
use embermesh_host::data_dir::is_secured;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::api::Api;
use super::locks::reserve_port;
use super::place::runtime_folders;
use super::{Place, SOON, Settings, poll, until};

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_embermesh");
/// A start can fail because another process took the port, or because Docker was slow.
const START_TRIES: u32 = 8;
/// The protocol's times for tests, where a test doesn't say otherwise.
pub(super) const TIMES: [(&str, &str); 4] = [
    ("EMBERMESH_GOSSIP_INTERVAL", "100ms"),
    ("EMBERMESH_PROTOCOL_WINDOW", "300ms"),
    ("EMBERMESH_PROTOCOL_TTL", "1s"),
    ("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "3s"),
];

/// A running agent. Killed when dropped, if it still runs.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) has_wrong_clock: AtomicBool,
    pub(crate) settings: Settings,
    api: Api,
    pub(crate) process: AgentProcess,
}

/// How tests start an agent.
pub(crate) trait Start {
    fn new(place: &Place, id: &str) -> Self;
    /// Starts the agent without waiting. The agent exits if this process is killed.
    fn spawn(&self) -> Agent;
    /// Starts the agent and waits until it is ready. Retries if Docker was slow or a port was taken.
    fn start(self) -> Agent;
    /// Starts an agent that should refuse to run. Returns its exit code and log. Retries if a port was taken.
    fn refused(&self) -> (i32, String);
    /// Like `refused`, without retries on other ports.
    fn refused_there(&self) -> (i32, String);
}

impl Start for Settings {
    fn new(place: &Place, id: &str) -> Self {
        Self {
            program: BINARY.into(),
            wrapper: Vec::new(),
            id: id.to_owned(),
            cluster: place.cluster.clone(),
            data_dir: place.file(id),
            mesh: free_address(),
            api: free_address(),
            join: Vec::new(),
            memory: "2GiB".to_owned(),
            env: TIMES.map(|(name, value)| (name, value.into())).into(),
            args: Vec::new(),
            history: Some(place.file(&format!("{id}.history"))),
            log: None,
            detached: false,
        }
    }

    fn spawn(&self) -> Agent {
        Agent {
            settings: self.clone(),
            has_wrong_clock: false.into(),
            api: Api(self.api),
            process: AgentProcess::spawn(self).unwrap(),
        }
    }

    #[track_caller]
    fn start(mut self) -> Agent {
        for _ in 0..START_TRIES {
            // Only the log of this try can justify a retry.
            let before = self.log_file().metadata().map_or(0, |log| log.len() as usize);
            let mut agent = self.spawn();
            if agent.serves() {
                return agent;
            }
            let log = agent.log().get(before..).unwrap_or_default().to_owned();
            if port_was_taken(&log) {
                (self.mesh, self.api) = (free_address(), free_address());
            } else {
                assert!(docker_timed_out(&log), "{} did not start:\n{log}", self.id);
            }
        }
        panic!("{} did not start in {START_TRIES} tries:\n{}", self.id, fs::read_to_string(self.log_file()).unwrap());
    }

    #[track_caller]
    fn refused(&self) -> (i32, String) {
        let mut settings = self.clone();
        for _ in 1..START_TRIES {
            let (code, said) = settings.refused_there();
            if !port_was_taken(&said) {
                return (code, said);
            }
            fs::remove_file(self.log_file()).unwrap();
            (settings.mesh, settings.api) = (free_address(), free_address());
        }
        settings.refused_there()
    }

    #[track_caller]
    fn refused_there(&self) -> (i32, String) {
        let mut agent = self.spawn();
        let status = agent.wait(SOON);
        (status.code().unwrap_or(-1), agent.log())
    }
}

impl Agent {
    pub(crate) fn id(&self) -> &str {
        &self.settings.id
    }

    pub(crate) fn mesh_addr(&self) -> SocketAddr {
        self.settings.mesh
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.settings.data_dir
    }

    pub(crate) fn history(&self) -> &PathBuf {
        self.settings.history.as_ref().unwrap()
    }

    pub(crate) fn container_folders(&self) -> Vec<String> {
        container_folders(self.data_dir())
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.process.pid()).unwrap()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.settings.log_file()).unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        assert!(self.process.status().is_none(), "{} has ended already", self.id());
        kill(Pid::from_raw(self.pid()), signal).unwrap();
        if signal == Signal::SIGSTOP {
            // One thread takes the signal when it is next scheduled. Until then the others go on serving.
            until("the agent has stopped", || self.is_stopped());
        }
    }

    /// A thread that waits for a frozen disk stops only later, but does nothing meanwhile.
    fn is_stopped(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap();
        let mut states = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok());
        states.all(|status| ["State:\tT", "State:\tD"].iter().any(|state| status.contains(state)))
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        assert_eq!(self.wait(SOON).signal(), Some(Signal::SIGKILL as i32));
    }

    /// Sends SIGTERM and expects a clean exit.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.expect_clean_end();
    }

    /// Sends SIGTERM and expects exit code 0. Containers may stay for the next start.
    #[track_caller]
    pub(crate) fn halt(&mut self) {
        self.signal(Signal::SIGTERM);
        self.expect_end();
    }

    #[track_caller]
    fn expect_end(&mut self) {
        let status = self.wait(SOON);
        assert_eq!(status.code(), Some(0), "{} ended with {status}:\n{}", self.id(), self.log());
    }

    #[track_caller]
    pub(crate) fn expect_clean_end(&mut self) {
        self.expect_end();
        let left = self.container_folders();
        assert!(left.is_empty(), "{} left {left:?} behind:\n{}", self.id(), self.log());
    }

    #[track_caller]
    pub(crate) fn wait(&mut self, limit: Duration) -> ExitStatus {
        poll(limit, || (!self.runs()).then_some(()));
        self.process.status().unwrap_or_else(|| panic!("{} has not ended after {limit:?}:\n{}", self.id(), self.log()))
    }

    pub(crate) fn runs(&mut self) -> bool {
        self.process.is_running()
    }

    pub(crate) fn was_killed(&self) -> bool {
        self.process.status().is_some_and(|status| status.signal() == Some(Signal::SIGKILL as i32))
    }

    /// Restarts the agent on the same data folder, with new ports.
    #[track_caller]
    pub(crate) fn restart(&mut self) {
        assert!(!self.runs(), "{} still runs", self.id());
        let settings = Settings { mesh: free_address(), api: free_address(), ..self.settings.clone() };
        *self = settings.start();
    }

    #[track_caller]
    pub(crate) fn kill_and_restart(&mut self) {
        self.kill();
        self.restart();
    }

    /// Has the agent start again in its process, and waits until it is ready.
    #[track_caller]
    pub(crate) fn restart_in_place(&self) {
        let before = self.status()["epoch"].clone();
        self.signal(Signal::SIGUSR2);
        self.await_agent_after(&before);
    }

    #[track_caller]
    pub(crate) fn await_agent_after(&self, epoch: &serde_json::Value) {
        until("the next agent is ready", || {
            let status = self.api.try_call("GET", "/mesh/v1/status", b"").map(|answer| answer.json());
            status.is_ok_and(|status| status["epoch"] != *epoch && status["ready"] == true)
        });
    }

    /// Waits until this agent reports that it is ready. Returns `false` if it exits instead.
    #[track_caller]
    fn serves(&mut self) -> bool {
        let mut status = serde_json::Value::Null;
        let serves = poll(SOON, || {
            if !self.runs() {
                return Some(false);
            }
            let answer = self.api.try_call("GET", "/mesh/v1/status", b"").ok()?;
            if answer.status == 401 && is_secured(self.data_dir()) {
                return (self.api.try_call("GET", "/readyz", b"").ok()?.status == 200).then_some(true);
            }
            status = answer.json();
            let is_this_agent = status["node_id"] == self.id() && status["cluster"] == self.settings.cluster;
            (is_this_agent && status["ready"] == true).then_some(true)
        });
        serves.unwrap_or_else(|| panic!("the agent is neither ready nor gone; its status is {status}:\n{}", self.log()))
    }

    /// Runs an operator's command against this node.
    pub(crate) fn cli(&self, args: &[&str]) -> Output {
        Command::new(BINARY)
            .args(["--api", &format!("http://{}", self.settings.api)])
            .args(args)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"EMBERMESH_")))
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }
}

impl Deref for Agent {
    type Target = Api;

    fn deref(&self) -> &Api {
        &self.api
    }
}

/// The container folders of the agent with this data folder, including the spare ones that a full disk needs.
pub(crate) fn container_folders(data_dir: &Path) -> Vec<String> {
    let identity = fs::read_to_string(data_dir.join("node.toml")).unwrap_or_default();
    let instance = identity.lines().find_map(|line| line.strip_prefix("instance = ")).unwrap_or_default();
    let spare = format!("containers-{}", instance.trim_matches('"'));
    let roots = runtime_folders().map(|folder| folder.join(&spare));
    let roots = std::iter::once(data_dir.join("containers")).chain(roots);
    let roots = roots.flat_map(|root| [root.with_extension("docker"), root]);
    let entries = roots.flat_map(|root| fs::read_dir(root).into_iter().flatten());
    entries
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .filter(|name| !name.starts_with('.'))
        .collect()
}

/// An address of loopback that is free for TCP and UDP, and was not given to another test. It lies below the ports that the
/// kernel gives to outgoing connections, one of which could take it while its agent restarts.
pub(crate) fn free_address() -> SocketAddr {
    for _ in 0..1000 {
        let any = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let address = SocketAddr::new(any.ip(), 22_000 + any.port() % 10_000);
        if reserve_port(address.port()) && UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok() {
            return address;
        }
    }
    panic!("this host has no free ports");
}

fn docker_timed_out(log: &str) -> bool {
    log.contains("the Docker engine at") && log.contains("did not answer within")
}

fn port_was_taken(said: &str) -> bool {
    said.contains("can't listen") || said.contains("can't open")
}

/// A wrapper that hides this host's locks from the agent, as if it ran on another host. Needs root.
pub(crate) fn elsewhere() -> Vec<String> {
    let script = r#"mount -t tmpfs none /run && exec "$0" "$@""#;
    ["unshare", "--mount", "--", "sh", "-c", script].map(String::from).into()
}
