//! Executes a scenario: starts the mesh, runs traffic and faults, waits for the mesh to heal, and collects the
//! evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use embermesh_chaos::evidence::{self, Evidence, Run};
use embermesh_chaos::fault::Kind;
use embermesh_chaos::host::Watch;
use embermesh_chaos::scenario::{Action, Scenario};
use embermesh_chaos::{load, schedule};
use embermesh_host::clock::wall_ms;
use embermesh_node::config::{DockerSection, EngineKind};
use embermesh_types::mesh_api::{Members, Status};
use futures::future::join_all;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::nemesis::Nemesis;
use super::progress::Progress;
use super::testbed::Testbed;
use super::traffic::{self, CALL_TIMEOUT, Traffic, TrafficHandle};
use super::{disk, leftovers, rest};
use crate::commands;
use crate::commands::client::ClientError;
use crate::lab::harness::{Relay, eventually};
use crate::lab::local_mesh::{LEAVE_TIMEOUT, LocalMesh, LocalNode, Setup};

/// The run waits at least this long for the mesh to heal. The scenario sets the limit for the verdict.
const HEALS_WITHIN: Duration = Duration::from_secs(60);
const SCHEDULE_RESTS_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The report quotes at most this many panics of each agent.
const MAX_PANICS: usize = 20;

/// Runs the scenario and writes the evidence into `folder`. An agent that hangs or crashes is evidence, not an error.
/// After an error, such as the one from `cancelled`, nothing can be judged and nothing is left running.
/// The agents write their logs and histories directly into `folder`, so these survive any end of the run.
pub async fn run_scenario(
    scenario: Scenario,
    left_out: BTreeMap<Kind, String>,
    testbed: &mut impl Testbed,
    folder: &Path,
    cancelled: impl Future<Output = anyhow::Error>,
) -> anyhow::Result<()> {
    let small_disks: Vec<String> =
        scenario.faults.iter().filter(|f| f.kind == Kind::Disk).flat_map(|f| f.nodes.clone()).collect();
    if !small_disks.is_empty() {
        disk::keep_mounts_private()?;
    }
    let disk_mb = disk::small_disk_mb(&scenario);
    for below in [evidence::HISTORIES, evidence::LOGS] {
        std::fs::create_dir(folder.join(below)).context("the report can't be written")?;
    }
    std::fs::write(folder.join(evidence::NOTES), "").context("the report can't be written")?;
    let settings = folder.join("agents.toml");
    std::fs::write(&settings, toml::to_string(&scenario.agent_settings())?).context("the report can't be written")?;
    let kills = scenario.faults.iter().filter(|fault| fault.kind == Kind::Kill);
    let mut mesh = LocalMesh::new(Setup {
        env: Vec::from_iter(scenario.mesh.swap.map(|size| ("EMBERMESH_ENGINE_SWAP", size.to_string().into()))),
        name: "chaos",
        nodes: scenario.mesh.nodes,
        docker: scenario.mesh.engine == EngineKind::Docker,
        memory: scenario.mesh.memory.clone(),
        args: vec![
            "--enable-fault-injection".into(),
            "--fault-seed".into(),
            scenario.seed.to_string().into(),
            "--config".into(),
            settings.into(),
        ],
        histories: Some(folder.join(evidence::HISTORIES)),
        logs: Some(folder.join(evidence::LOGS)),
        longest_kill_ms: kills.map(|fault| fault.lasts.as_ms()).max().unwrap_or(0),
        kept: false,
        program: testbed.program(),
    })
    .await?;
    mesh.secured = scenario.mesh.secured;
    if scenario.workload.actions.iter().any(Action::is_service) {
        mesh.nodes.iter_mut().for_each(|node| node.args.push("--ingress=127.0.0.1:0".into()));
    }
    let mut mounted = Vec::new();
    let done = {
        let work = async {
            for node in mesh.nodes.iter().filter(|node| small_disks.contains(&node.id)) {
                mounted.push(disk::mount_small_disk(&node.data_dir, disk_mb, mesh.docker)?);
            }
            let relays = if mesh.docker { start_relays(&mut mesh)? } else { Vec::new() };
            Box::pin(observe(&mut mesh, testbed, scenario.clone(), left_out, relays, folder)).await
        };
        tokio::select! {
            done = work => done,
            error = cancelled => Err(error),
        }
    };
    testbed.restore(&scenario).await;
    if done.is_err() {
        mesh.abort().await;
        leftovers::kill_processes(&mesh).await;
    }
    done
}

/// Puts a relay between each agent and Docker.
fn start_relays(mesh: &mut LocalMesh) -> anyhow::Result<Vec<Relay>> {
    let (folder, engine) = (mesh.folder().to_owned(), DockerSection::default().socket);
    let relays = mesh.nodes.iter_mut().map(|node| {
        let socket = folder.join(format!("docker-{}.sock", node.id));
        let relay = Relay::start(&socket, &engine).with_context(|| format!("{} can't be created", socket.display()))?;
        node.env.push(("EMBERMESH_DOCKER_SOCKET", socket.into()));
        Ok(relay)
    });
    relays.collect()
}

async fn observe<T: Testbed>(
    mesh: &mut LocalMesh,
    testbed: &mut T,
    scenario: Scenario,
    left_out: BTreeMap<Kind, String>,
    relays: Vec<Relay>,
    folder: &Path,
) -> anyhow::Result<()> {
    let forming = Progress::new(Instant::now());
    forming.doing("starting the agents");
    testbed.start(mesh).await?;
    traffic::prepare(mesh, &scenario, folder).await?;
    drop(forming);
    let began = Instant::now();
    let began_unix_ms = wall_ms();
    let (progress, host) = (Progress::new(began), Watch::start(began.into_std()));
    progress.say("the mesh has formed; calls begin");
    let mut run = Run {
        stage: T::STAGE,
        began_unix_ms,
        nodes: scenario.node_ids(),
        again: testbed.repeat_command(),
        left_out,
        ..Run::default()
    };
    let schedule = scenario.schedule_name().map(|it| commands::schedule::path(&it.namespace, &it.name));
    if let Some(path) = &schedule {
        let notes = T::STAGE.lacks_notes(&scenario).is_none().then(|| folder.join(evidence::NOTES));
        let body = scenario.schedule_body(|action| match action.file {
            Some(_) => json!(action.params),
            None => json!({"n": schedule::TICK, "ms": action.ms[1], "file": notes}),
        });
        run.schedule.push(mesh.nodes[0].client.put(path, &body).await?.parse()?);
    }
    let traffic = Traffic::new(mesh, &scenario, T::STAGE, folder, began)?;
    let caller = traffic.handle();
    // Dropping a `JoinSet` aborts its tasks, also when the run is cancelled.
    let mut background = JoinSet::new();
    background.spawn(progress.clone().follow(caller.clone(), scenario.duration.0));
    let mut flowing = JoinSet::new();
    flowing.spawn(traffic.run());

    let nodes = mesh.nodes.iter().map(|node| (node.id.clone(), node.mesh.to_string())).collect();
    let mut nemesis = Nemesis::new(began, scenario.faults.clone(), nodes, relays, scenario.seed);
    let delay = nemesis.run(mesh, testbed, &caller, &|line: &str| progress.say(line)).await;
    sleep(scenario.faults_end().0.saturating_sub(began.elapsed())).await;
    run.faults_ended_ms = since(began);
    let unserved = Mutex::new(BTreeSet::new());
    let patience = HEALS_WITHIN.max(scenario.expect.healed_within.0);
    let healing = async {
        while !nemesis.is_over(mesh).await || !unhealthy_nodes(mesh).await.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        run.converged_ms = Some(since(began));
        serve_all(&scenario, &caller, &unserved).await;
    };
    match timeout(patience, healing).await {
        Ok(()) => {
            run.healed_ms = Some(since(began));
            progress.say(&format!("healed {} ms after the last fault", since(began) - run.faults_ended_ms));
        }
        Err(_) => {
            run.not_healed = unhealthy_nodes(mesh).await;
            let unserved = unserved.into_inner().into_iter();
            let node = |at: usize| mesh.nodes[at].id.as_str();
            run.not_healed.extend(unserved.map(|(at, action)| {
                format!("no call of {} succeeds at {}", scenario.workload.actions[action].name, node(at))
            }));
        }
    }
    sleep((scenario.duration.0 + delay).saturating_sub(began.elapsed())).await;
    caller.stop();
    progress.say("the traffic has stopped; waiting for open calls");
    if let Ok(Some(Err(error))) = timeout(CALL_TIMEOUT * 3, flowing.join_next()).await {
        run.panics.push(format!("the traffic task: {error}"));
    }
    if let Some(path) = &schedule
        && let Err(error) = mesh.nodes[0].client.put(&format!("{path}?overwrite=true"), &schedule::pause()).await
    {
        note_failure(&mut run, "the schedule was not paused", &error);
    }
    run.open_calls = caller.open();
    run.calls_ended_ms = since(began);
    rest::wait(mesh, &scenario, &caller, &mut run, began, &progress).await;
    if let Some(path) = &schedule {
        eventually(SCHEDULE_RESTS_WITHIN, async || {
            query(&mesh.nodes[0], path).await.is_ok_and(|view| schedule::is_at_rest(&view))
        })
        .await;
        run.schedule.extend(query(&mesh.nodes[0], path).await);
    }
    let mut records = Vec::new();
    for node in &mesh.nodes {
        match traffic::records(node, &scenario).await {
            Ok(mut of_node) => records.append(&mut of_node),
            // The node's other evidence can still be judged.
            Err(error) => {
                note_failure(&mut run, &format!("{} did not return its records", node.id), &error);
                run.silent.push(node.id.clone());
            }
        }
    }
    run.agent_failures.extend(testbed.collect(folder).await);
    progress.say("cleaning up");
    for service in scenario.actions().iter().filter(|action| action.volume.is_some()) {
        // If this fails, so does a leave.
        super::services::delete_with_volume(&mesh.nodes[0].client, service).await.ok();
    }
    let stopped = mesh.stop_agents(LEAVE_TIMEOUT).await;
    host.finish(folder)?;
    run.left_behind = testbed.leftovers(mesh).await;
    let removed = mesh.clean_up().await;
    // The nemesis owns the relays, which the agents need until they exit.
    let (faults, crashes) = nemesis.finish();
    run.agent_failures.extend(crashes);
    run.late_agents.extend(stopped.as_ref().err().map(|error| format!("{error:#}")));
    for node in &mut mesh.nodes {
        let Some(status) = node.exit_status() else { continue };
        let was_late = stopped.is_err() && status.signal() == Some(Signal::SIGKILL as i32);
        if !status.success() && !was_late {
            run.agent_failures.push(format!("{} exited with {status}", node.id));
        }
    }
    match removed {
        Ok(0) => {}
        Ok(left) => run.left_behind.push(format!("{left} containers of the Docker engine")),
        Err(error) => run.agent_failures.push(format!("{error:#}")),
    }
    run.left_behind.extend(leftovers::kill_processes(mesh).await);
    run.skipped_calls = caller.skipped_calls();
    run.panics.extend(logged_panics(mesh)?);
    let requests = caller.take_done();
    Evidence { run, faults, requests, records, ..Evidence::before(scenario) }.write(folder)?;
    Ok(())
}

fn note_failure(run: &mut Run, what: &str, error: &ClientError) {
    let list = match error {
        ClientError::Deadline { .. } => &mut run.late_agents,
        _ => &mut run.agent_failures,
    };
    list.push(format!("{what}: {error}"));
}

/// Waits until every node has served every action. `unserved` holds the pairs of them that have not succeeded yet.
async fn serve_all(scenario: &Scenario, caller: &TrafficHandle, unserved: &Mutex<BTreeSet<(usize, usize)>>) {
    let unserved = || unserved.lock();
    unserved().extend(load::probes(scenario));
    let probes: Vec<(usize, usize)> = unserved().iter().copied().collect();
    let served = probes.into_iter().map(async |(at, action)| {
        while !caller.probe(at, action).await {
            sleep(POLL_INTERVAL).await;
        }
        unserved().remove(&(at, action));
    });
    join_all(served).await;
}

/// Nodes that are not ready, or don't know all others.
async fn unhealthy_nodes(mesh: &LocalMesh) -> Vec<String> {
    let expected = mesh.nodes.len();
    let asked = mesh.nodes.iter().map(|node| async move {
        let Ok(status) = query::<Status>(node, "/mesh/v1/status").await else {
            return Some(format!("{} does not answer", node.id));
        };
        let members = query::<Members>(node, "/mesh/v1/members").await.map(|m| m.members).unwrap_or_default();
        let live = members.iter().filter(|m| m.state == "live").count();
        if !status.ready {
            return Some(format!("{} is not ready: {}", node.id, status.not_ready.join(", ")));
        }
        (live != expected).then(|| format!("{} counts {live} of {expected} nodes as live", node.id))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

pub(super) async fn query<T: serde::de::DeserializeOwned>(node: &LocalNode, path: &str) -> anyhow::Result<T> {
    let answer = node.client.send(hyper::Method::GET, path, None::<&()>, QUERY_TIMEOUT).await?.ok()?;
    Ok(answer.parse()?)
}

/// The lines of the agents' logs that report a panic.
fn logged_panics(mesh: &LocalMesh) -> anyhow::Result<Vec<String>> {
    let mut panics = Vec::new();
    for node in mesh.nodes.iter().filter(|node| node.log_file().exists()) {
        let text = std::fs::read(node.log_file()).context("an agent's log can't be read")?;
        let text = String::from_utf8_lossy(&text);
        let panicked = text.lines().filter(|line| line.contains("panicked at"));
        panics.extend(panicked.map(|line| format!("{}: {line}", node.id)).take(MAX_PANICS));
    }
    Ok(panics)
}

pub(super) fn since(began: Instant) -> u64 {
    u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX)
}
