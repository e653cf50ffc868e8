//! Chooses the node that a command means when it names none, and checks the memory of all nodes on this host.

use std::env;
use std::net::TcpStream;
use std::time::Duration;

use embermesh_host::local_nodes::{self, LocalNode};
use embermesh_node::config::{ListenSection, host, path};

use crate::agent::settings;
use crate::commands::cli::AgentArgs;
use crate::commands::output::human_mb;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const CONFIG_VARIABLE: &str = "EMBERMESH_CONFIG";
const FOLDER_VARIABLE: &str = "EMBERMESH_NODE_DATA_DIR";

/// The node of the data folder that the agent's variables name, else the one at the default address, else the only node, else
/// the one in the standard data folder. `None` means that the command should try the default address.
pub(crate) fn find(takes_node_out: bool) -> Result<Option<LocalNode>, String> {
    if let Some(node) = of_variables() {
        return Ok(Some(node));
    }
    let (mut nodes, default_api) = (local_nodes::running(), ListenSection::default().api);
    if let Some(node) = nodes.iter().find(|node| node.api == default_api) {
        return Ok(Some(node.clone()));
    }
    // An older agent, another user's, or a tunnel may listen there without an entry.
    if nodes.is_empty() || TcpStream::connect_timeout(&default_api, CONNECT_TIMEOUT).is_ok() {
        return Ok(None);
    }
    // A repeated `leave` must not hit the last of several nodes on loopback.
    if nodes.len() == 1 && !(takes_node_out && nodes[0].mesh.ip().is_loopback()) {
        return Ok(nodes.pop());
    }
    host::standard_data_dir().and_then(|folder| local_nodes::running_on(&folder)).map(Some).ok_or_else(|| {
        let choices: Vec<_> = nodes.iter().map(|node| format!("--api {} for {}", node.api, node.node_id)).collect();
        format!("it is not clear which node of this host is meant: give {}", choices.join(", "))
    })
}

pub(crate) fn variables_name_folder() -> bool {
    [CONFIG_VARIABLE, FOLDER_VARIABLE].into_iter().any(|name| env::var_os(name).is_some_and(|value| !value.is_empty()))
}

fn of_variables() -> Option<LocalNode> {
    if !variables_name_folder() {
        return None;
    }
    let config = env::var_os(CONFIG_VARIABLE).and_then(|file| path::expand(file.as_ref()).ok());
    let config = settings::resolve(&AgentArgs { config, ..AgentArgs::default() }).ok()?;
    local_nodes::running_on(&config.node.data_dir)
}

/// How the nodes of this host share its memory.
#[derive(Debug)]
pub(crate) struct MemoryShares {
    pub(crate) nodes: usize,
    pub(crate) summary: String,
    /// What to do, if the nodes together may use more than the host has.
    pub(crate) mend: Option<String>,
}

pub(crate) fn memory_shares() -> MemoryShares {
    let (nodes, host_mb) = (local_nodes::running(), host::physical_memory_bytes() >> 20);
    let total_mb: u64 = nodes.iter().map(|node| node.memory_mb).sum();
    let shares: Vec<_> =
        nodes.iter().map(|node| format!("; {} has {}", node.node_id, human_mb(node.memory_mb))).collect();
    let summary = format!("containers may use {} of this host's {}", human_mb(total_mb), human_mb(host_mb));
    let mend = || format!("start each agent with --memory {}MiB or less", host_mb / 4 * 3 / nodes.len() as u64);
    MemoryShares { nodes: nodes.len(), summary: summary + &shares.concat(), mend: (total_mb > host_mb).then(mend) }
}
