//! `doctor`: checks this host and its node, and prints the mend for each finding.

mod host;
mod network;

use embermesh_node::api_types::{LinkChecks, Members, Status};
use embermesh_node::local_nodes::{self, LocalNode};
use serde::Serialize;
use serde_json::json;

use super::{CommandError, Exit};
use crate::cli::{AgentArgs, DoctorArgs, Format};
use crate::client::{Client, ClientError, DEFAULT_API};
use crate::output::{Output, visible, with_causes};
use crate::settings;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    /// The node works, but not as well as it could.
    Warning,
    Failed,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    level: Level,
    found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    mend: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, level: Level::Ok, found: found.into(), mend: None }
    }

    fn warning(check: &'static str, found: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { check, level: Level::Warning, found: found.into(), mend: Some(mend.into()) }
    }

    fn failed(check: &'static str, found: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { level: Level::Failed, ..Self::warning(check, found, mend) }
    }

    fn lines(&self) -> String {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Failed => "FAILED",
        };
        let mend = self.mend.as_ref().map(|mend| format!("{:19}mend: {}\n", "", visible(mend))).unwrap_or_default();
        format!("{level:9}{:10}{}\n{mend}", self.check, visible(&self.found))
    }
}

pub(super) async fn run(client: &Client, args: DoctorArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let DoctorArgs { json, data_dir, config, engine, mesh, join } = args;
    let names_a_node = data_dir.is_some() || config.is_some();
    let mut args = AgentArgs { data_dir, config, engine, mesh, ..AgentArgs::default() };
    let mut local = settings::resolve(&args).ok().and_then(|config| local_nodes::running_on(&config.node.data_dir));
    let mut findings = Vec::new();
    if !names_a_node || local.is_some() {
        match ask_node(client, &mut findings).await {
            Ok(Status { node_id, cluster, .. }) => {
                let asked =
                    local_nodes::running().into_iter().find(|it| it.node_id == node_id && it.cluster == cluster);
                if let Some(named) = local.filter(|named| names_a_node && asked.as_ref() != Some(named)) {
                    let LocalNode { node_id: named, api, .. } = named;
                    return Err(CommandError::Usage(format!(
                        "{node_id} answered in place of {named}: add --api {api}"
                    )));
                }
                local = asked;
            }
            Err(ClientError::Connect { base, .. }) if local.is_none() && base == DEFAULT_API => {}
            Err(error) => {
                let mend = error.hint().unwrap_or_else(|| "read the agent's log".to_owned());
                findings.push(Finding::failed("node", error.to_string(), mend));
            }
        }
    }
    // The ports of a node that answers are rightly in use.
    let is_running = !findings.is_empty();
    if !is_running {
        findings.push(Finding::warning("node", "no node runs", "start one with `embermesh init`, `join` or `agent`"));
    }
    if let Some(node) = local {
        args.data_dir = Some(node.data_dir);
        args.engine.get_or_insert(node.engine);
        args.mesh.get_or_insert(node.mesh);
    }
    match settings::resolve(&args) {
        Ok(config) => {
            if !is_running {
                findings.extend(network::free_ports(&config.listen));
                findings.extend(network::seeds(&config.join).await);
            }
            findings.extend(network::seeds(&join).await);
            findings.extend(network::interface_mtu(config.listen.mesh.ip()));
            findings.extend(host::check(&config).await);
        }
        Err(error) => findings.push(Finding::failed("settings", with_causes(&error), "correct that setting")),
    }
    if json {
        output.format = Format::Json;
    }
    print(findings, output)
}

async fn ask_node(client: &Client, findings: &mut Vec<Finding>) -> Result<Status, ClientError> {
    let status: Status = client.get("/mesh/v1/status").await?.parse()?;
    let id = &status.node_id;
    findings.push(match status.not_ready.join("; ") {
        _ if status.ready => Finding::ok("node", format!("{id} is ready; live peers: {}", status.peers_live)),
        _ if status.draining => Finding::warning("node", format!("{id} is draining"), "run `embermesh undrain`"),
        why => Finding::failed("node", format!("{id} is not ready: {why}"), "see the other checks and the agent's log"),
    });
    findings.extend(status.leave_failed.iter().map(|why| Finding::warning("node", why, "`undrain` clears this")));
    let Members { members } = client.get("/mesh/v1/members").await?.parse()?;
    findings.extend(members.into_iter().filter(|member| member.state == "dead").map(|member| {
        let id = member.node_id;
        Finding::warning("node", format!("{id} is dead"), format!("start it, or run `embermesh forget {id}`"))
    }));
    let LinkChecks { links } = client.get("/mesh/v1/links").await?.parse()?;
    findings.extend(network::open_ports(&status, &links));
    findings.extend(network::peer_clocks(&links));
    findings.extend(network::path_mtu(&links));
    Ok(status)
}

fn print(mut findings: Vec<Finding>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    findings.sort_by_key(|finding| (finding.check != "node", finding.check));
    let ok = findings.iter().all(|finding| finding.level != Level::Failed);
    let json = json!({"ok": ok, "findings": findings}).to_string();
    output.answer(json.as_bytes(), || findings.iter().map(Finding::lines).collect())?;
    Ok(if ok { Exit::Ok } else { Exit::Failure })
}
