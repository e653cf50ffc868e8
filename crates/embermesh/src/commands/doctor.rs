//! `doctor`: checks this host and its node, and prints the mend for each finding.

mod confinement;
mod host;
mod network;
mod trust;
mod volumes;

use std::time::Duration;

use embermesh_engine::process::Isolation;
use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::is_secured;
use embermesh_host::local_nodes::{self, LocalNode};
use embermesh_node::config::{ListenSection, NodeConfig};
use embermesh_node::operate::own_view::OwnView;
use embermesh_types::event_api::ScheduleView;
use embermesh_types::mesh_api::{Ailment, Disagreements, LinkChecks, Member, Members, Sleep, Status};
use embermesh_types::overview::Overview;
use hyper::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::Instant;

use super::{CommandError, Exit, schedule};
use crate::agent::{launch, membership, settings};
use crate::commands::cli::{AgentArgs, DoctorArgs, Format, LaunchArgs};
use crate::commands::client::{Client, ClientError, DEFAULT_API};
use crate::commands::output::{Output, visible, with_causes};

const SCHEDULES_SETTLE: Duration = Duration::from_secs(5);
const SCHEDULES_POLL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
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
    let (mut findings, mut is_running, mut view) = (Vec::new(), local.is_some(), None::<OwnView>);
    let mut swap_budget_mb = None;
    let mut lacks_docker = false;
    if !names_a_node || local.is_some() {
        match ask_node(client, &mut findings).await {
            Ok(Status { node_id, cluster, sleep, engine: in_use, .. }) => {
                lacks_docker = in_use == "process";
                swap_budget_mb = Some(sleep.budget_mb);
                let asked =
                    local_nodes::running().into_iter().find(|it| it.node_id == node_id && it.cluster == cluster);
                if let Some(named) = local.filter(|named| names_a_node && asked.as_ref() != Some(named)) {
                    let LocalNode { node_id: named, api, .. } = named;
                    return Err(CommandError::Usage(format!(
                        "{node_id} answered in place of {named}: give --api {api}"
                    )));
                }
                if asked.is_none() {
                    let found = format!(
                        "this user does not run {node_id} here: the engine, rights and disk checks describe this user and host, not that node"
                    );
                    findings.push(Finding::warning("node", found, "run `embermesh doctor` as its user, on its host"));
                }
                (local, is_running) = (asked, true);
                view = get(client, "/mesh/v1/host").await.ok();
            }
            Err(ClientError::Connect { base, .. }) if local.is_none() && base == DEFAULT_API => {}
            Err(error) => {
                is_running |= matches!(error.status(), Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
                    || local_nodes::running().iter().any(|node| client.url("").ends_with(&node.api.to_string()));
                let mend = error.hint().unwrap_or_else(|| "read the agent's log".to_owned());
                findings.push(Finding::failed("node", error.to_string(), mend));
            }
        }
    }
    if findings.is_empty() {
        let mend =
            "start one with `embermesh init`, `join` or `agent`; a node that root started is found only with sudo";
        findings.push(Finding::warning("node", "no node runs as this user", mend));
    }
    if let Some(node) = &local {
        args.data_dir = Some(node.data_dir.clone());
        args.engine.get_or_insert(node.engine);
        args.mesh.get_or_insert(node.mesh);
    }
    // The saved settings have to be readable for the next start, but the running agent's are judged.
    let in_effect = view.as_ref().filter(|_| local.is_some()).and_then(|view| settings_in_effect(view, &args));
    let seen = host::Seen {
        is_running,
        swap_budget_mb,
        lacks_docker: lacks_docker && engine.is_none(),
        isolation: local
            .as_ref()
            .and_then(|node| Isolation::ALL.into_iter().find(|it| node.isolation.as_deref() == Some(it.as_str()))),
        missing_runtimes: view.filter(|_| engine.is_none()).map(|view| view.missing_runtimes),
    };
    match settings::resolve(&args).map(|config| in_effect.unwrap_or(config)) {
        Ok(config) => {
            let listen = planned_addresses(&args, &config, join.first()).unwrap_or_else(|| config.listen.clone());
            if !is_running {
                findings.extend(before_a_start(&config, &listen).await);
            }
            if let Err(loss) = membership::check(&config, &args) {
                findings.push(Finding::failed("trust", loss.found, loss.mend));
            }
            let unread = settings::unread_file(&config.node.data_dir, &args);
            let found = unread.into_iter().chain(settings::warnings(&config.node.data_dir, &args));
            findings.extend(found.map(|found| Finding::warning("settings", found, "then restart the agent")));
            findings.extend(network::seeds(&join).await);
            findings.extend(network::interface_mtu(listen.mesh.ip()));
            findings.extend(host::check(&config, seen).await);
            findings.extend(confinement::check(&config));
        }
        Err(error) => findings.push(Finding::failed("settings", with_causes(&error), "correct that setting")),
    }
    if json {
        output.format = Format::Json;
    }
    print(findings, output)
}

/// The running agent's settings, below this command's flags. `None` if its version has other keys.
fn settings_in_effect(view: &OwnView, args: &AgentArgs) -> Option<NodeConfig> {
    // The configuration's readers expect the types of TOML.
    let mut config: NodeConfig = toml::Value::try_from(&view.settings).ok()?.try_into().ok()?;
    (config.node.data_dir, config.engine.kind, config.listen.mesh) = (args.data_dir.clone()?, args.engine?, args.mesh?);
    Some(config)
}

/// The addresses that `init` or `join` would choose for a data folder that is no member yet.
fn planned_addresses(args: &AgentArgs, config: &NodeConfig, peer: Option<&String>) -> Option<ListenSection> {
    if is_secured(&config.node.data_dir) {
        return None;
    }
    let args = LaunchArgs { foreground: false, agent: args.clone() };
    Some(launch::configure(&args, peer.map(String::as_str)).ok()?.listen)
}

async fn before_a_start(config: &NodeConfig, planned: &ListenSection) -> Vec<Finding> {
    let mut findings = Vec::from(network::free_ports(&config.listen));
    for port in network::free_ports(planned) {
        if findings.iter().all(|known| known.found != port.found) {
            findings.push(port);
        }
    }
    if let Err(error) = launch::validate_as_secured(config) {
        findings.push(Finding::failed("settings", error, "correct that setting"));
    }
    // A node starts although the nodes that it once joined by are gone.
    let seeds = network::seeds(&config.join).await.into_iter();
    findings.extend(seeds.map(|seed| Finding { level: seed.level.min(Level::Warning), ..seed }));
    findings
}

async fn ask_node(client: &Client, findings: &mut Vec<Finding>) -> Result<Status, ClientError> {
    let mut status: Status = client.get("/mesh/v1/status").await?.parse()?;
    let id = &status.node_id;
    findings.push(match status.not_ready.join("; ") {
        _ if status.ready => Finding::ok("node", format!("{id} is ready; live peers: {}", status.peers_live)),
        _ if status.draining => Finding::warning("node", format!("{id} is draining"), "run `embermesh undrain`"),
        why => Finding::failed("node", format!("{id} is not ready: {why}"), "see the other checks and the agent's log"),
    });
    findings.extend(status.incidents.iter().map(|incident| Finding::warning("node", &incident.found, &incident.mend)));
    findings.extend(status.missing_guards.iter().map(|guard| Finding::warning("guards", &guard.found, &guard.mend)));
    findings.extend(status.majority_problems.iter().map(|it| Finding::failed("majority", &it.found, &it.mend)));
    findings.extend(status.certificate_problems.iter().map(|it| Finding::warning("tls", &it.found, &it.mend)));
    findings.extend(status.leave_failed.iter().map(|why| Finding::warning("node", why, "`undrain` clears this")));
    findings.extend(status.why_limits_are_charged.iter().map(|why| {
        let mend = "see docs/reference/memory.md#what-charging-by-use-needs, or set engine.charge to `limit`";
        Finding::warning("memory", format!("running containers are charged their whole limits: {why}"), mend)
    }));
    let Sleep { budget_mb, swap_mb, sleepers, problems, .. } = &status.sleep;
    findings.extend(problems.iter().map(|problem| Finding::warning("sleep", &problem.found, &problem.mend)));
    if *budget_mb > 0 && problems.is_empty() {
        findings
            .push(Finding::ok("sleep", format!("{swap_mb} of {budget_mb} MB of swap are taken; sleepers: {sleepers}")));
    }
    findings.extend(volumes::check(&status));
    let Members { members } = client.get("/mesh/v1/members").await?.parse()?;
    let is_refused = |member: &Member| member.ailments.iter().any(|ailment| ailment.cause == "release");
    let of_hosts = |ailment: &&Ailment| matches!(&*ailment.cause, "starved" | "runtime" | "release");
    for Ailment { problem, .. } in members.iter().flat_map(|member| &member.ailments).filter(of_hosts) {
        status.problems.retain(|other| other != problem);
        findings.push(Finding::failed("health", &problem.found, &problem.mend));
    }
    findings.extend(members.into_iter().filter(|member| member.state == "dead" && !is_refused(member)).map(|member| {
        let id = member.node_id;
        Finding::warning("node", format!("{id} is dead"), format!("start it, or run `embermesh forget {id}`"))
    }));
    let LinkChecks { links } = get(client, "/mesh/v1/links").await?;
    findings.extend(network::open_ports(&status, &links));
    findings.extend(network::peer_clocks(&links));
    findings.extend(network::path_mtu(&links));
    let found: Disagreements = get(client, "/mesh/v1/settings").await?;
    if !found.unanswered.is_empty() {
        let silent = format!("those of {} were not compared", found.unanswered.join(", "));
        findings.push(Finding::warning("settings", silent, "try again"));
    }
    findings.extend(found.lines().map(|line| {
        Finding::warning("settings", line, "give all nodes one value in agent.toml, and restart them in turn")
    }));
    findings.extend(check_services(client).await);
    if let all @ [first, ..] = stopped_schedules(client).await?.as_slice() {
        let found = format!("{} stopped, such as /{}/{}", all.len(), first.namespace, first.name);
        findings.push(Finding::failed("schedules", found, first.problem.clone().unwrap_or_default()));
    }
    match get(client, "/mesh/v1/trust").await {
        // An open node has no trust state.
        Err(error) if error.status() == Some(StatusCode::CONFLICT) => {}
        view => findings.extend(trust::check(&view?, wall_ms())),
    }
    Ok(status)
}

async fn check_services(client: &Client) -> Vec<Finding> {
    let Overview { down, crash_loops, .. } = match get(client, "/mesh/v1/overview?limit=1").await {
        Ok(overview) => overview,
        // A node that is too busy for a survey still gets the other checks.
        Err(error) => {
            return vec![Finding::warning("services", format!("they were not checked: {error}"), "try again")];
        }
    };
    let down = down.into_iter().map(|service| Finding::failed("services", service.problem.found, service.problem.mend));
    let crashing = crash_loops.into_iter().map(|(service, crashes)| {
        let found = format!("{service} is in a crash loop: it has crashed {crashes} times lately");
        Finding::warning("services", found, format!("`embermesh action logs /{service}` shows why"))
    });
    down.chain(crashing).collect()
}

/// Those that stay stopped. A node that has just restarted knows no peer yet, and its schedules wait for a vote.
async fn stopped_schedules(client: &Client) -> Result<Vec<ScheduleView>, ClientError> {
    let deadline = Instant::now() + SCHEDULES_SETTLE;
    loop {
        let stopped: Vec<ScheduleView> = get(client, schedule::STOPPED).await?;
        if stopped.is_empty() || Instant::now() >= deadline {
            return Ok(stopped);
        }
        tokio::time::sleep(SCHEDULES_POLL).await;
    }
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, ClientError> {
    client.get(path).await?.parse()
}

fn print(mut findings: Vec<Finding>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    findings.sort_by_key(|finding| (finding.check != "node", finding.check));
    let ok = findings.iter().all(|finding| finding.level != Level::Failed);
    let json = json!({"ok": ok, "findings": findings}).to_string();
    output.answer(json.as_bytes(), || findings.iter().map(Finding::lines).collect())?;
    Ok(if ok { Exit::Ok } else { Exit::Failure })
}
