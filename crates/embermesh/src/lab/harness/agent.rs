//! An agent that runs as a child process.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

/// How an agent is started.
#[derive(Debug, Clone)]
pub struct AgentSettings {
    /// The `embermesh` binary.
    pub program: PathBuf,
    /// The words before `program`, such as an `nsenter` command. The wrapper must replace itself with the agent.
    pub wrapper: Vec<String>,
    pub id: String,
    pub cluster: String,
    pub data_dir: PathBuf,
    pub mesh: SocketAddr,
    pub api: SocketAddr,
    pub join: Vec<SocketAddr>,
    pub memory: String,
    /// The history file, which continues across restarts.
    pub history: Option<PathBuf>,
    /// The log file, if it is not beside the data folder.
    pub log: Option<PathBuf>,
    pub args: Vec<OsString>,
    pub env: Vec<(&'static str, OsString)>,
    /// Whether the agent keeps running when this process dies.
    pub detached: bool,
}

impl AgentSettings {
    /// Adds an environment variable.
    pub fn set(mut self, name: &'static str, value: &str) -> Self {
        self.env.push((name, value.into()));
        self
    }

    pub fn arg(mut self, arg: &str) -> Self {
        self.args.push(arg.into());
        self
    }

    pub fn log_file(&self) -> PathBuf {
        self.log.clone().unwrap_or_else(|| self.data_dir.with_extension("log"))
    }

    pub fn command(&self) -> Command {
        let words: Vec<&OsStr> = self.wrapper.iter().map(OsStr::new).chain([self.program.as_os_str()]).collect();
        let mut command = Command::new(words[0]);
        // Inherited settings are meant for another agent, with other files, addresses or another engine.
        for (name, _) in std::env::vars_os() {
            if ["EMBERMESH_", "OTEL_"].iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
                command.env_remove(name);
            }
        }
        command
            .args(&words[1..])
            .args(["agent", "--node-id", &self.id, "--cluster", &self.cluster, "--memory", &self.memory])
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(self.history.iter().flat_map(|file| [OsStr::new("--history"), file.as_os_str()]))
            .args(["--mesh", &self.mesh.to_string(), "--api", &self.api.to_string()])
            .args(self.join.iter().flat_map(|seed| ["--join".to_owned(), seed.to_string()]))
            .args(&self.args)
            // What a temporary mesh shows must not depend on this host's swap.
            .env("EMBERMESH_ENGINE_SWAP", "0")
            .envs(self.env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command
    }
}

/// Dropping this value kills the agent.
#[derive(Debug)]
pub struct AgentProcess {
    child: Child,
    status: Option<ExitStatus>,
}

impl AgentProcess {
    pub fn spawn(settings: &AgentSettings) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(settings.log_file())?;
        let mut command = settings.command();
        if !settings.detached {
            command.arg("--until-stdin-closes").stdin(Stdio::piped());
        }
        // Ctrl-C must reach only this process, which then stops its agents.
        Ok(Self { child: command.stderr(log).process_group(0).spawn()?, status: None })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        self.status = self.child.try_wait().ok().flatten();
        self.status.is_none()
    }

    /// The exit status, once `is_running` has seen the exit.
    pub fn status(&self) -> Option<ExitStatus> {
        self.status
    }

    /// Sends SIGKILL, unless the agent has exited.
    pub fn kill(&mut self) {
        self.child.kill().ok();
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        self.kill();
        self.child.wait().ok();
    }
}
