//! One agent: the real binary, as a process of its own.

use std::collections::HashSet;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use embermesh::harness::{AgentCommand, in_network_of};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::api::Api;
use super::place::runtime_folders;
use super::{LOOK_EVERY, Place, SOON, skipped, within};

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_embermesh");
/// A start can fail because another process took the port, or because Docker was slow.
pub(crate) const START_TRIES: u32 = 8;
/// The protocol's times for tests, where a test doesn't say otherwise.
pub(super) const TIMES: [(&str, &str); 4] = [
    ("EMBERMESH_GOSSIP_INTERVAL", "100ms"),
    ("EMBERMESH_PROTOCOL_WINDOW", "300ms"),
    ("EMBERMESH_PROTOCOL_TTL", "1s"),
    ("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "3s"),
];

/// How an agent is started.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) id: String,
    pub(crate) cluster: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) mesh: SocketAddr,
    pub(crate) api: SocketAddr,
    pub(crate) join: Vec<SocketAddr>,
    pub(crate) memory: String,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) args: Vec<String>,
    /// The history file, which continues across restarts.
    pub(crate) history: PathBuf,
    /// Hides this host's locks from the agent, as if it ran on another host. Needs root.
    pub(crate) elsewhere: bool,
    /// The process in whose network namespace the agent runs. Needs root.
    pub(crate) namespace: Option<u32>,
}

/// A running agent. Killed when dropped, if it still runs.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) settings: Settings,
    api: Api,
    child: Child,
    ended: Option<ExitStatus>,
    log: PathBuf,
}

impl Settings {
    pub(crate) fn new(place: &Place, id: &str) -> Self {
        Self {
            id: id.to_owned(),
            cluster: place.cluster.clone(),
            data_dir: place.file(id),
            mesh: free_address(),
            api: free_address(),
            join: Vec::new(),
            memory: "2GiB".to_owned(),
            env: TIMES.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            args: Vec::new(),
            history: place.file(&format!("{id}.history")),
            elsewhere: false,
            namespace: None,
        }
    }

    pub(crate) fn set(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(crate) fn arg(mut self, arg: &str) -> Self {
        self.args.push(arg.to_owned());
        self
    }

    /// The agent's command line. It inherits no `EMBERMESH_` variable.
    pub(crate) fn command(&self) -> Command {
        let mut command = match self.namespace {
            Some(pid) => in_network_of(pid, BINARY),
            None if self.elsewhere => on_another_host(),
            None => Command::new(BINARY),
        };
        let Self { id, cluster, memory, data_dir, join, .. } = self;
        let (history, mesh, api) = (Some(self.history.as_path()), self.mesh, self.api);
        AgentCommand { id, cluster, memory, data_dir, history, mesh, api, join }.append_to(&mut command);
        command.args(&self.args).envs(self.env.iter().cloned());
        command
    }

    fn log_file(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    /// Starts the agent without waiting. The agent exits if this process is killed.
    pub(crate) fn spawn(&self) -> Agent {
        let log = self.log_file();
        let file = File::options().create(true).append(true).open(&log).unwrap();
        let mut command = self.command();
        let child = command.arg("--until-stdin-closes").stdin(Stdio::piped()).stderr(file).spawn().unwrap();
        Agent { settings: self.clone(), api: Api(self.api), child, ended: None, log }
    }

    /// Starts the agent and waits until it is ready. Retries if Docker was slow or a port was taken.
    #[track_caller]
    pub(crate) fn start(mut self) -> Agent {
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

    /// Starts an agent that should refuse to run. Returns its exit code and log. Retries if a port was taken.
    #[track_caller]
    pub(crate) fn refused(&self) -> (i32, String) {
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

    /// Like `refused`, without retries on other ports.
    #[track_caller]
    pub(crate) fn refused_there(&self) -> (i32, String) {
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

    pub(crate) fn container_folders(&self) -> Vec<String> {
        container_folders(self.data_dir())
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).unwrap()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        assert!(self.ended.is_none(), "{} has ended already", self.id());
        kill(Pid::from_raw(self.pid()), signal).unwrap();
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
        assert_eq!(self.container_folders(), Vec::<String>::new(), "{} left containers behind", self.id());
    }

    #[track_caller]
    pub(crate) fn wait(&mut self, limit: Duration) -> ExitStatus {
        if let Some(status) = self.ended {
            return status;
        }
        let (id, log) = (self.settings.id.clone(), self.log.clone());
        let begun = Instant::now();
        while begun.elapsed() < limit {
            if let Some(status) = self.child.try_wait().unwrap() {
                self.ended = Some(status);
                return status;
            }
            thread::sleep(Duration::from_millis(5));
        }
        panic!("{id} has not ended after {limit:?}:\n{}", fs::read_to_string(log).unwrap_or_default());
    }

    pub(crate) fn runs(&mut self) -> bool {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().unwrap();
        }
        self.ended.is_none()
    }

    pub(crate) fn was_killed(&self) -> bool {
        self.ended.is_some_and(|status| status.signal() == Some(Signal::SIGKILL as i32))
    }

    /// Restarts the agent on the same data folder, with new ports.
    #[track_caller]
    pub(crate) fn restart(&mut self) {
        assert!(!self.runs(), "{} still runs", self.id());
        let settings = Settings { mesh: free_address(), api: free_address(), ..self.settings.clone() };
        *self = settings.start();
    }

    /// Waits until this agent reports that it is ready. Returns `false` if it exits instead.
    #[track_caller]
    fn serves(&mut self) -> bool {
        let deadline = Instant::now() + SOON;
        loop {
            if !self.runs() {
                return false;
            }
            let said = self.api.try_call("GET", "/mesh/v1/status", b"").map(|answer| answer.json());
            let is_it = said.as_ref().is_ok_and(|status| {
                let Settings { id, cluster, .. } = &self.settings;
                status["node_id"] == id.as_str() && status["cluster"] == cluster.as_str() && status["ready"] == true
            });
            if is_it {
                return true;
            }
            assert!(
                Instant::now() < deadline,
                "the agent is neither ready nor gone; its status is {said:?}:\n{}",
                self.log()
            );
            thread::sleep(LOOK_EVERY);
        }
    }

    /// Runs an operator's command against this node.
    pub(crate) fn cli(&self, args: &[&str]) -> Output {
        Command::new(BINARY)
            .args(["--api", &format!("http://{}", self.settings.api)])
            .args(args)
            .env_remove("EMBERMESH_API")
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

impl Drop for Agent {
    fn drop(&mut self) {
        if self.runs() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// The container folders of the agent with this data folder, including the spare ones that a full disk needs.
pub(crate) fn container_folders(data_dir: &Path) -> Vec<String> {
    let identity = fs::read_to_string(data_dir.join("node.toml")).unwrap_or_default();
    let instance = identity.lines().find_map(|line| line.strip_prefix("instance = ")).unwrap_or_default();
    let spare = format!("containers-{}", instance.trim_matches('"'));
    let roots = runtime_folders().map(|folder| folder.join(&spare));
    let roots = std::iter::once(data_dir.join("containers")).chain(roots);
    let entries = roots.flat_map(|root| fs::read_dir(root).into_iter().flatten());
    entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect()
}

/// An address of loopback that is free for TCP and UDP, and was not given to another test of this process.
pub(crate) fn free_address() -> SocketAddr {
    static GIVEN: Mutex<Option<HashSet<u16>>> = Mutex::new(None);
    for _ in 0..1000 {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = udp.local_addr().unwrap();
        let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
        if TcpListener::bind(address).is_ok() && given.get_or_insert_default().insert(address.port()) {
            return address;
        }
    }
    panic!("this host has no free ports");
}

pub(crate) fn docker_timed_out(log: &str) -> bool {
    log.contains("the Docker engine at") && log.contains("did not answer within")
}

fn port_was_taken(said: &str) -> bool {
    said.contains("can't listen") || said.contains("can't open")
}

/// Runs the binary in a mount namespace that hides the host's locks.
fn on_another_host() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--", "sh", "-c", r#"mount -t tmpfs none /run && exec "$0" "$@""#, BINARY]);
    command
}

/// Whether agents can be started as if on another host.
pub(crate) fn can_be_elsewhere() -> bool {
    let tried = Command::new("unshare").args(["--mount", "--", "mount", "-t", "tmpfs", "none", "/run"]).status();
    let can = tried.is_ok_and(|status| status.success());
    if !can {
        skipped("mount namespaces need root");
    }
    can
}
