//! Applies `engine.confinement`, and words the warnings of a secured node that does not confine.

use std::path::{self, PathBuf};

use anyhow::bail;
use embermesh_engine::process::ProcessEngine;
use embermesh_host::data_dir::is_secured;
use embermesh_node::config::{ConfinementPolicy, NodeConfig};
use nix::unistd::geteuid;

pub(crate) const UNCONFINED: &str = "actions are NOT confined, and can read this node's keys and files";
pub(crate) const REFUSED: &str = "this host can't confine actions, so its node runs no functions or commands";

pub(crate) fn is_wanted(config: &NodeConfig) -> bool {
    match config.engine.confinement {
        ConfinementPolicy::Auto => is_secured(&config.node.data_dir),
        ConfinementPolicy::Required => true,
        ConfinementPolicy::Off => false,
    }
}

/// The configured paths that no confined action may see.
pub(crate) fn secrets(config: &NodeConfig) -> Vec<PathBuf> {
    let NodeConfig { node, listen, docker, services, tracing, .. } = config;
    let keys = tracing.variables.key_files();
    let paths = [&node.data_dir, &docker.socket].into_iter().chain(&listen.tls_key).chain(&node.history);
    paths.chain(&services.key_folder()).chain(&keys).flat_map(path::absolute).collect()
}

/// Fails if the engine lacks a confinement that is required. Logs a warning if a secured node lacks it.
pub(crate) fn enforce(config: &NodeConfig, engine: &ProcessEngine) -> anyhow::Result<()> {
    match (config.engine.confinement, engine.confinement_refused()) {
        (ConfinementPolicy::Required, Some(reason)) => {
            bail!("engine.confinement is `required`, but this host refuses it ({reason}): {}", mend())
        }
        (_, Some(reason)) => tracing::warn!(reason, "{REFUSED}: {}", mend()),
        (ConfinementPolicy::Off, None) if is_secured(&config.node.data_dir) => {
            tracing::warn!("{UNCONFINED}: engine.confinement is `off`");
        }
        (_, None) => {}
    }
    Ok(())
}

/// What to do on a host that refuses confinement.
pub(crate) fn mend() -> String {
    let ways = if geteuid().is_root() {
        "use --engine docker, or run the agent with all of root's capabilities (a container has to be privileged)"
    } else {
        "use --engine docker, run the agent as root, or allow user namespaces (sysctl user.max_user_namespaces; on \
         Ubuntu, kernel.apparmor_restrict_unprivileged_userns) and leave all of /proc uncovered"
    };
    format!("{ways}. If all who deploy may read the node's keys, set engine.confinement = \"off\"")
}

/// What it means that a secured node does not confine.
pub(crate) fn consequence(config: &NodeConfig) -> &'static str {
    if config.engine.confinement == ConfinementPolicy::Off { UNCONFINED } else { REFUSED }
}
