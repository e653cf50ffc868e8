//! Checks that the `process` engine keeps actions from the node's keys.

use embermesh_engine::process::{ProcessEngine, ProcessEngineConfig};
use embermesh_host::data_dir::is_secured;
use embermesh_host::local_nodes::running_on;
use embermesh_node::config::{ConfinementPolicy, NodeConfig};

use super::Finding;
use crate::agent::OWN_PROGRAM;
use crate::agent::confinement::{REFUSED, UNCONFINED, is_wanted, mend};

const CHECK: &str = "actions";

pub(super) fn check(config: &NodeConfig) -> Option<Finding> {
    if !config.engine.kind.has_processes() {
        return None;
    }
    // A running node's own report counts: its rights and settings may differ from this command's.
    let confined = running_on(&config.node.data_dir).filter(|node| node.serving).map(|node| node.confined);
    if confined == Some(true) {
        return Some(Finding::ok(CHECK, "actions are confined to their own folders"));
    }
    if confined.is_some() && !is_wanted(config) && !is_secured(&config.node.data_dir) {
        return None;
    }
    let refusal = refusal_by_host().unwrap_or_else(|error| Some(error.to_string()));
    Some(match (config.engine.confinement, refusal) {
        (ConfinementPolicy::Off, _) => {
            Finding::warning(CHECK, UNCONFINED, "change engine.confinement from `off` to `auto`, and restart the agent")
        }
        (ConfinementPolicy::Required, Some(reason)) => {
            Finding::failed(CHECK, format!("engine.confinement is `required`, but {reason}"), mend())
        }
        (_, Some(reason)) => Finding::warning(CHECK, format!("{REFUSED}: {reason}"), mend()),
        (_, None) if confined.is_some() => {
            Finding::warning(CHECK, format!("{REFUSED}: the agent's log gives the cause"), mend())
        }
        (_, None) => Finding::ok(CHECK, "this host can confine the actions of a secured node"),
    })
}

/// Returns the reason if the host refuses confinement.
fn refusal_by_host() -> anyhow::Result<Option<String>> {
    // An engine clears its folders, so it must not get those of a node.
    let scratch = tempfile::tempdir()?;
    let roots = ["containers", "spare"].map(|name| scratch.path().join(name));
    let config = ProcessEngineConfig { confine: true, ..ProcessEngineConfig::new(OWN_PROGRAM, roots, "doctor", "") };
    Ok(ProcessEngine::new(config)?.confinement_refused().map(str::to_owned))
}
