//! The scenario `pressure`: more Python functions than the mesh can run at once, on agents with default settings.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use embermesh_engine::http::Address;
use embermesh_host::rng::Rng;
use futures::future::try_join_all;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::load::{BLOCKING, Load, Target, client};
use super::report::{Limit, Pool, Report, Row};
use crate::commands::cli::bench::BenchArgs;
use crate::lab::local_mesh::interpreter::PYTHON;
use crate::lab::local_mesh::{LocalMesh, LocalNode, Setup};
use crate::lab::samples::Samples;

/// How long a container is idle before a warm or a resumed call. A pause takes a veto window of one second.
const IDLE: Duration = Duration::from_millis(1_500);

pub(super) fn setup(args: &BenchArgs) -> Setup {
    let memory = args.memory.map_or("1GiB".to_owned(), |memory| memory.to_string());
    Setup { name: "bench", nodes: args.nodes.unwrap_or(3), memory, ..Setup::default() }
}

pub(super) async fn run(mesh: &LocalMesh, args: &BenchArgs) -> anyhow::Result<Report> {
    let functions = args.functions.first().copied().unwrap_or(60);
    let (connections, rate) = (args.connections.first().copied().unwrap_or(500), args.rate.unwrap_or(20));
    let load = Load { connections, duration: args.duration.unwrap_or(Duration::from_secs(20)), rate: Some(rate) };
    // This comes first, because a full pool may pause the container that is to stay warm.
    let [warm, resumed] = after_idling(mesh, load.duration).await?;
    let (zipf, pool) = skewed_load(mesh, functions, load, rate).await?;
    let beside_warm = Limit::Latency { p50_us: warm.in_us().p50, of: "warm" };
    let rows = vec![zipf, Row::of_calls("warm", &warm, None), Row::of_calls("resumed", &resumed, Some(beside_warm))];
    Ok(Report { scenario: args.scenario, rate: load.rate, rows, pool: Some(pool) })
}

/// Calls the n-th function 1/n as often as the first (Zipf), at random nodes. Every run makes the same calls.
async fn skewed_load(mesh: &LocalMesh, functions: u32, load: Load, rate: u32) -> anyhow::Result<(Row, Pool)> {
    let names: Vec<String> = (0..functions).map(|n| format!("f{n}")).collect();
    for name in &names {
        mesh.nodes[0].put(name, &PYTHON.action()).await?;
    }
    for name in &names {
        mesh.await_action(name).await?;
    }
    let clients: Vec<_> = mesh.nodes.iter().map(|node| client(Address::Tcp(node.api))).collect();
    let mut total = 0.0;
    let shares_up_to: Vec<f64> = (1..=functions)
        .map(|rank| {
            total += 1.0 / f64::from(rank);
            total
        })
        .collect();
    let used = RefCell::new(BTreeSet::new());
    let call = async |number| {
        let mut random = Rng::new(number);
        let drawn = random.fraction() * total;
        let name = &names[shares_up_to.partition_point(|share| *share < drawn)];
        used.borrow_mut().insert(name);
        let path = format!("/api/v1/namespaces/_/actions/{name}{BLOCKING}");
        Target { client: clients[random.below(clients.len())].clone(), path, body: "{}".into() }.call().await
    };
    let before = counters(mesh).await?;
    let measured = load.drive(&call).await;
    let after = counters(mesh).await?;
    let pool = Pool {
        nodes: mesh.nodes.len(),
        memory_mb: mesh.nodes[0].status().await?.memory_mb,
        functions_used: used.borrow().len(),
        cold_starts: after.0 - before.0,
        refused: after.1 - before.1,
    };
    let offered = Limit::Rate { per_second: f64::from(rate), of: "offered" };
    Ok((Row::of_load("zipf", functions, load, measured, Some(offered)), pool))
}

/// The cold starts and the refusals of all nodes so far.
async fn counters(mesh: &LocalMesh) -> anyhow::Result<(u64, u64)> {
    let all = try_join_all(mesh.nodes.iter().map(LocalNode::status)).await?;
    Ok((all.iter().map(|node| node.served.cold_starts).sum(), all.iter().map(|node| node.served.refused).sum()))
}

/// Warm and resumed calls, each after `IDLE`. All nodes take samples, one after the other within `IDLE`.
async fn after_idling(mesh: &LocalMesh, duration: Duration) -> anyhow::Result<[Samples; 2]> {
    let pairs = (duration.div_duration_f64(2 * IDLE) as u32).max(1);
    let samples = RefCell::new(<[Samples; 2]>::default());
    let at_node = async |(node, nth): (&LocalNode, u32)| {
        sleep(IDLE * nth / mesh.nodes.len() as u32).await;
        let name = format!("idle-{}", node.id);
        node.put(&name, &PYTHON.action()).await?;
        let mut ran = node.invoke(&name, &json!({})).await?;
        for paused in (0..pairs).flat_map(|_| [false, true]) {
            let due = Instant::now() + IDLE;
            if paused {
                node.pause(&ran.proof.container).await?;
            }
            sleep_until(due).await;
            ran = node.invoke(&name, &json!({})).await?;
            let expected = if paused { "resumed" } else { "local" };
            ensure!(ran.served == expected, "a call was served as `{}`, not `{expected}`: raise --memory", ran.served);
            samples.borrow_mut()[usize::from(paused)].add(ran.took);
        }
        node.delete(&name).await?;
        node.await_no_containers(&name).await
    };
    try_join_all(mesh.nodes.iter().zip(0..).map(&at_node)).await?;
    Ok(samples.take())
}
