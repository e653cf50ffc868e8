//! One network namespace for each node, joined by a bridge. Tests break these links without touching the host's
//! network.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use super::{Place, Settings, Start as _, until};

/// The subnet of the nodes. It excludes the bridge, from which the test makes its calls.
pub(crate) const PEERS: &str = "10.9.0.0/28";
pub(super) const MESH_PORT: u16 = 7411;
pub(super) const API_PORT: u16 = 3233;
/// The required programs and their packages.
const TOOLS: [(&str, &str); 4] =
    [("ip", "iproute2"), ("iptables", "iptables"), ("nsenter", "util-linux"), ("unshare", "util-linux")];

/// The bridge is in a new namespace of the creating thread. Each namespace disappears with its last process.
#[derive(Debug)]
pub(crate) struct Network {
    /// One process for each node, which keeps the node's namespace alive.
    holders: Vec<Child>,
}

impl Network {
    /// Moves the calling thread into a new namespace permanently. An error names what this host lacks.
    pub(crate) fn new(nodes: usize) -> Result<Self, String> {
        enter_hub("10.9.0.254/24")?;
        let network = Self { holders: (0..nodes).map(|_| holder()).collect() };
        for n in 1..=nodes {
            ip(&format!("link add v{n} type veth peer name eth0 netns {}", network.holder(n)));
            ip(&format!("link set v{n} master hub up"));
            network.at(n, "ip link set lo up");
            network.at(n, &format!("ip addr add {}/24 dev eth0", host(n)));
            network.at(n, "ip link set eth0 up");
        }
        Ok(network)
    }

    /// The settings of an agent in namespace `n`. All other nodes join the first.
    pub(crate) fn settings(&self, place: &Place, n: usize) -> Settings {
        self.move_in(Settings::new(place, &format!("n{n}")), n)
    }

    /// Changes the settings so that their agent runs in namespace `n`.
    pub(crate) fn move_in(&self, settings: Settings, n: usize) -> Settings {
        let join = if n > 1 { vec![mesh_addr(1)] } else { Vec::new() };
        Settings { mesh: mesh_addr(n), api: api_addr(n), join, wrapper: self.enter(n), ..settings }.arg("--insecure")
    }

    fn enter(&self, n: usize) -> Vec<String> {
        ["nsenter", "--target", &self.holder(n).to_string(), "--net", "--"].map(String::from).into()
    }

    /// The process that keeps a node's namespace.
    pub(crate) fn holder(&self, n: usize) -> u32 {
        self.holders[n - 1].id()
    }

    /// Runs a command in a node's namespace and expects a success.
    #[track_caller]
    pub(crate) fn at(&self, n: usize, line: &str) {
        assert!(self.try_at(n, line), "{line} at n{n}");
    }

    pub(crate) fn try_at(&self, n: usize, line: &str) -> bool {
        let command = self.command(n, line).stderr(Stdio::null()).status();
        command.is_ok_and(|status| status.success())
    }

    /// Builds a command that runs in a node's namespace.
    pub(crate) fn command(&self, n: usize, line: &str) -> Command {
        let enter = self.enter(n);
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(line.split(' '));
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}

/// Moves the calling thread into a new network namespace with the bridge `hub` at `address`.
pub(super) fn enter_hub(address: &str) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("network namespaces need root".to_owned());
    }
    for (tool, package) in TOOLS {
        let ran = Command::new(tool).arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status();
        ran.map_err(|error| format!("`{tool}` can't be run ({error}): install {package}"))?;
    }
    unshare(CloneFlags::CLONE_NEWNET).map_err(|error| format!("network namespaces can't be made: {error}"))?;
    ip("link set lo up");
    ip("link add hub type bridge");
    ip(&format!("addr add {address} dev hub"));
    ip("link set hub up");
    Ok(())
}

pub(crate) fn host(n: usize) -> String {
    format!("10.9.0.{n}")
}

pub(crate) fn mesh_addr(n: usize) -> SocketAddr {
    format!("{}:{MESH_PORT}", host(n)).parse().unwrap()
}

pub(crate) fn api_addr(n: usize) -> SocketAddr {
    SocketAddr::new(mesh_addr(n).ip(), API_PORT)
}

/// A process that does nothing, in a network namespace of its own; it ends with this one.
fn holder() -> Child {
    let own = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
    let mut command = Command::new("unshare");
    let child = command.args(["--net", "--", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let namespace = format!("/proc/{}/ns/net", child.id());
    until("the namespace is there", || std::fs::read_link(&namespace).is_ok_and(|there| there != own));
    child
}

#[track_caller]
pub(crate) fn ip(line: &str) {
    let status = Command::new("ip").args(line.split(' ')).status().unwrap();
    assert!(status.success(), "ip {line}");
}
