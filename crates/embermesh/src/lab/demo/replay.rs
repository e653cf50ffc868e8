//! `embermesh demo --replay`: plays a trace of calls on real agents and reports what they cost. The scale simulation
//! writes such traces to check its figures; docs/internals/testing.md has the format.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::print;
use crate::commands::cli::DemoArgs;
use crate::lab::harness::interruption;
use crate::lab::local_mesh::{LocalMesh, Setup};
use crate::lab::samples::Samples;

/// How often the agents' containers are counted. An idle container lives far longer.
const COUNT_EVERY: Duration = Duration::from_millis(250);
/// Longer than an agent keeps a blocking call waiting.
const CALL_DEADLINE: Duration = Duration::from_secs(70);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Trace {
    nodes: u32,
    /// The memory of each agent.
    memory_mb: u64,
    parallel_starts: u32,
    /// Whether each call also waits for the response to the previous call.
    sequential: bool,
    /// The `limits` of each action, by its name.
    actions: BTreeMap<String, Value>,
    calls: Vec<Call>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call {
    at_us: u64,
    /// Counted from 0.
    node: u32,
    action: String,
    run_ms: u64,
}

#[derive(Serialize)]
struct Cost {
    started: usize,
    memory_mb_ms: u128,
    /// For each call that succeeded, its time at the client less its `run_ms`.
    waited_us: Vec<u128>,
    failed: usize,
}

pub(super) async fn show(args: &DemoArgs, file: &Path) -> anyhow::Result<()> {
    let trace = read(file).with_context(|| format!("{} can't be replayed", file.display()))?;
    let interrupted = interruption()?;
    let config = tempfile::NamedTempFile::new()?;
    let settings = format!("[engine]\nparallel_starts = {}\n[limits]\nmemory_min_mb = 64\n", trace.parallel_starts);
    std::fs::write(&config, settings)?;
    let setup = Setup {
        name: "demo",
        nodes: trace.nodes,
        docker: args.docker,
        memory: format!("{}MiB", trace.memory_mb),
        args: vec!["--config".into(), config.path().into()],
        ..Setup::default()
    };
    let mut mesh = LocalMesh::new(setup).await?;
    let played = tokio::select! {
        played = play(&mut mesh, &trace) => played,
        error = interrupted => Err(error),
    };
    let stopped = mesh.stop().await;
    let cost = played?;
    stopped?;
    if args.json {
        return print(&serde_json::to_string(&cost)?);
    }
    let mut waits = Samples::default();
    cost.waited_us.iter().for_each(|us| waits.add(Duration::from_micros(*us as u64)));
    let (Cost { started, failed, .. }, memory, waited) = (&cost, cost.memory_mb_ms / 1_000, waits.in_ms());
    print(&format!(
        "{started} container(s), {memory} MB·s; waited p50 {} ms, p99 {} ms; {failed} call(s) failed",
        waited.p50, waited.p99
    ))
}

fn read(file: &Path) -> anyhow::Result<Trace> {
    let trace: Trace = serde_json::from_slice(&std::fs::read(file)?)?;
    ensure!((1..=16).contains(&trace.nodes), "`nodes` is {}: give 1 to 16", trace.nodes);
    for Call { node, action, .. } in &trace.calls {
        ensure!(*node < trace.nodes, "a call goes to node {node}: give 0 to {}", trace.nodes - 1);
        ensure!(trace.actions.contains_key(action), "a call names `{action}`: add it to `actions`");
    }
    Ok(trace)
}

async fn play(mesh: &mut LocalMesh, trace: &Trace) -> anyhow::Result<Cost> {
    mesh.start().await?;
    for (name, limits) in &trace.actions {
        mesh.nodes[0].create_with(name, "sleep", limits).await.with_context(|| format!("action `{name}`"))?;
        mesh.await_action(name).await?;
    }
    let mut usage = Usage { seen: HashSet::new(), memory_mb_ms: 0, counted_at: Instant::now() };
    let waits = tokio::select! {
        waits = call_all(mesh, trace) => waits,
        error = usage.keep_counting(mesh) => return Err(error),
    };
    usage.count(mesh).await?;
    let waited_us: Vec<_> = waits.iter().flatten().map(Duration::as_micros).collect();
    Ok(Cost {
        started: usage.seen.len(),
        memory_mb_ms: usage.memory_mb_ms,
        failed: waits.len() - waited_us.len(),
        waited_us,
    })
}

/// How long each call waited; none if it failed.
async fn call_all(mesh: &LocalMesh, trace: &Trace) -> Vec<Option<Duration>> {
    let began = Instant::now();
    let calls = trace.calls.iter().map(|call| async move {
        sleep(Duration::from_micros(call.at_us).saturating_sub(began.elapsed())).await;
        let path = format!("/api/v1/namespaces/_/actions/{}?blocking=true", call.action);
        let (client, sent) = (&mesh.nodes[call.node as usize].client, Instant::now());
        let answer = client.send(Method::POST, &path, Some(&json!({"ms": call.run_ms})), CALL_DEADLINE).await.ok()?;
        (answer.status == 200).then(|| sent.elapsed().saturating_sub(Duration::from_millis(call.run_ms)))
    });
    if !trace.sequential {
        return join_all(calls).await;
    }
    let mut waits = Vec::new();
    for call in calls {
        waits.push(call.await);
    }
    waits
}

/// The containers that the agents have listed so far.
struct Usage {
    seen: HashSet<String>,
    memory_mb_ms: u128,
    counted_at: Instant,
}

impl Usage {
    async fn keep_counting(&mut self, mesh: &LocalMesh) -> anyhow::Error {
        loop {
            sleep(COUNT_EVERY).await;
            if let Err(error) = self.count(mesh).await {
                return error;
            }
        }
    }

    async fn count(&mut self, mesh: &LocalMesh) -> anyhow::Result<()> {
        let mut memory_mb = 0;
        for node in &mesh.nodes {
            memory_mb += u128::from(node.status().await?.memory_used_mb);
            self.seen.extend(node.containers().await?.into_iter().map(|container| container.container_id));
        }
        self.memory_mb_ms += memory_mb * self.counted_at.elapsed().as_millis();
        self.counted_at = Instant::now();
        Ok(())
    }
}
