//! The command line of an agent that runs as a child process.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

/// The options that every child agent gets.
#[derive(Debug)]
pub struct AgentCommand<'a> {
    pub id: &'a str,
    pub cluster: &'a str,
    pub memory: &'a str,
    pub data_dir: &'a Path,
    pub history: Option<&'a Path>,
    pub mesh: SocketAddr,
    pub api: SocketAddr,
    pub join: &'a [SocketAddr],
}

impl AgentCommand<'_> {
    /// Appends `agent` and its options to a command that runs the `embermesh` binary.
    pub fn append_to(&self, command: &mut Command) {
        // Inherited settings are meant for another agent, with other files, addresses or another engine.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"EMBERMESH_")) {
            command.env_remove(name);
        }
        command
            .arg("agent")
            .args(["--node-id", self.id, "--cluster", self.cluster, "--memory", self.memory])
            .arg("--data-dir")
            .arg(self.data_dir)
            .args(self.history.iter().flat_map(|file| [OsStr::new("--history"), file.as_os_str()]))
            .args(["--mesh", &self.mesh.to_string(), "--api", &self.api.to_string()])
            .args(self.join.iter().flat_map(|seed| ["--join".to_owned(), seed.to_string()]))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
    }
}

/// A command that runs `program` in the network namespace of process `pid`. Needs root.
pub fn in_network_of(pid: u32, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &pid.to_string(), "--net", "--"]).arg(program);
    command
}
