//! What each scenario calls, and what limits it.

use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use embermesh_engine::http::Address;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::Instant;

use super::load::{BLOCKING, Load, Target, client};
use super::report::{Limit, Report, Row};
use super::{interpreters, pressure, tenants};
use crate::commands::cli::bench::{BenchArgs, Scenario};
use crate::lab::demo::steps::{cold_sample, warm_samples};
use crate::lab::local_mesh::{LocalMesh, LocalNode, Setup};
use crate::lab::samples::Samples;

const DURATION: Duration = Duration::from_secs(3);
const COLD_SAMPLES: usize = 50;
const TURN: Duration = Duration::from_millis(500);

pub(super) async fn mesh_for(args: &BenchArgs) -> anyhow::Result<LocalMesh> {
    let scenario = args.scenario;
    match scenario {
        Scenario::Pressure => return LocalMesh::new(pressure::setup(args)).await,
        Scenario::Tenants => return LocalMesh::new(tenants::setup()).await,
        _ => {}
    }
    let nodes = match scenario {
        Scenario::Lease | Scenario::Reuse => 2,
        Scenario::Copies => 3,
        _ => 1,
    };
    // A built-in function uses far less memory than is booked for it.
    let mut mesh =
        LocalMesh::new(Setup { name: "bench", nodes, memory: "1024GiB".to_owned(), ..Setup::default() }).await?;
    // The agent does not see direct calls, and would pause their containers.
    mesh.nodes[0].env.push(("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "24h".into()));
    if scenario == Scenario::Lease {
        // Too little for a function, so that every call at this node goes through a lease.
        mesh.nodes[1].memory = "128MiB".to_owned();
    }
    if scenario == Scenario::Copies {
        mesh.nodes[0].env.push(("EMBERMESH_JOURNAL_COPIES", "1".into()));
    }
    Ok(mesh)
}

pub(super) async fn run(mesh: &mut LocalMesh, args: &BenchArgs) -> anyhow::Result<Report> {
    mesh.start().await?;
    let report = |rows| Report { scenario: args.scenario, rate: args.rate, rows, pool: None };
    let duration = args.duration.unwrap_or(DURATION);
    let or = |given: &[u32], default: &[u32]| if given.is_empty() { default } else { given }.to_vec();
    let (wait_ms, counts, connections): (u32, &[u32], &[u32]) = match args.scenario {
        Scenario::Noop => (0, &[1], &[1, 64]),
        Scenario::Async => (175, &[1], &[100]),
        Scenario::Tps => (20, &[1, 10, 100, 1_000], &[500]),
        Scenario::Durable => (0, &[1], &[64]),
        Scenario::Copies => (0, &[1], &[1, 64]),
        Scenario::Lease => (0, &[1, 16], &[64]),
        Scenario::First => {
            return interpreters::first_calls(&mesh.nodes[0], or(&args.functions, &[50])[0], duration)
                .await
                .map(report);
        }
        Scenario::Interpreters => {
            let loads = or(&args.connections, &[1, 64]).into_iter().map(|connections| Load {
                connections,
                duration,
                rate: args.rate,
            });
            return interpreters::warm_calls(&mesh.nodes[0], loads).await.map(report);
        }
        Scenario::Reuse => return reuse(mesh).await.map(report),
        Scenario::Pressure => return pressure::run(mesh, args).await,
        Scenario::Tenants => return Box::pin(tenants::run(mesh, args)).await,
    };

    let mut functions = Functions { owner: &mesh.nodes[0], prefix: "f", wait_ms, containers: Vec::new() };
    let mut copied = (args.scenario == Scenario::Copies).then(|| Functions {
        owner: &mesh.nodes[1],
        prefix: "g",
        wait_ms,
        containers: Vec::new(),
    });
    let mut rows = Vec::new();
    for count in or(&args.functions, counts) {
        functions.start(count).await?;
        if let Some(copied) = &mut copied {
            copied.start(count).await?;
        }
        for connections in or(&args.connections, connections) {
            let load = Load { connections, duration, rate: args.rate };
            let local = ("local", functions.at(&mesh.nodes[0], count, BLOCKING));
            let pair = match (args.scenario, &copied) {
                (_, Some(copied)) => [
                    ("one copy", functions.at(functions.owner, count, "")),
                    ("two copies", copied.at(copied.owner, count, "")),
                ],
                (Scenario::Lease, _) => [local, ("leased", functions.at(&mesh.nodes[1], count, BLOCKING))],
                (Scenario::Durable, _) => [local, ("durable", functions.at(&mesh.nodes[0], count, ""))],
                _ => [("direct", functions.directly(count)), local],
            };
            let mut limit = arithmetic_limit(load, wait_ms);
            // A short turn would cut off calls that wait, and let the work that 202s leave behind run in the other's time.
            let alternates = limit.is_none() && !matches!(args.scenario, Scenario::Durable | Scenario::Copies);
            let turns = if alternates { (duration.div_duration_f64(TURN) as u32).max(1) } else { 1 };
            let measured = load.compare(pair.each_ref().map(|(_, targets)| &targets[..]), turns).await;
            for ((name, _), measured) in pair.into_iter().zip(measured) {
                ensure!(
                    measured.latencies.len() > 0,
                    "no call succeeded: {}",
                    measured.first_failure.unwrap_or_default()
                );
                let reached = Limit::Rate { per_second: measured.per_second, of: name };
                rows.push(Row::of_load(name, count, load, measured, limit));
                limit = limit.or(Some(reached));
            }
        }
    }
    Ok(report(rows))
}

/// A closed loop on a function that takes no time has none: its limit is measured.
fn arithmetic_limit(load: Load, wait_ms: u32) -> Option<Limit> {
    let by_wait = (wait_ms > 0).then(|| (1e3 * f64::from(load.connections) / f64::from(wait_ms), "connections / wait"));
    let offered = load.rate.map(|rate| (f64::from(rate), "offered"));
    let (per_second, of) = by_wait.into_iter().chain(offered).min_by(|a, b| a.0.total_cmp(&b.0))?;
    Some(Limit::Rate { per_second, of })
}

async fn reuse(mesh: &LocalMesh) -> anyhow::Result<Vec<Row>> {
    let [local, held, new, echo] = warm_samples(mesh).await?;
    let mut round_trip = Samples::default();
    for _ in 0..local.len() {
        let began = Instant::now();
        mesh.nodes[0].client.get("/livez").await?;
        round_trip.add(began.elapsed());
    }
    let (mut cold, mut process) = (Samples::default(), Samples::default());
    for n in 0..COLD_SAMPLES {
        cold_sample(&mesh.nodes[0], n, &mut cold).await?;
        let began = Instant::now();
        Command::new(mesh.program()).arg("--version").stdout(Stdio::null()).status().await?;
        process.add(began.elapsed());
    }
    let sum =
        |parts: &[&Samples], of| Some(Limit::Latency { p50_us: parts.iter().map(|part| part.in_us().p50).sum(), of });
    let remote = sum(&[&local, &echo], "local + a bare gRPC echo");
    Ok(vec![
        Row::of_calls("local", &local, sum(&[&round_trip; 2], "two HTTP round trips")),
        Row::of_calls("held lease", &held, remote),
        Row::of_calls("new lease", &new, remote),
        Row::of_calls("cold", &cold, sum(&[&process; 2], "two process starts")),
    ])
}

/// Built-in functions such as `f0` and `f1`, each with one container.
struct Functions<'a> {
    owner: &'a LocalNode,
    prefix: &'static str,
    wait_ms: u32,
    containers: Vec<String>,
}

impl Functions<'_> {
    async fn start(&mut self, count: u32) -> anyhow::Result<()> {
        for n in self.containers.len()..count as usize {
            let (name, main) = (format!("{}{n}", self.prefix), if self.wait_ms == 0 { "echo" } else { "sleep" });
            self.owner.create_with(&name, main, &json!({"concurrency": 500, "memory": 256})).await?;
            self.containers.push(self.owner.invoke(&name, &json!({})).await?.proof.container);
        }
        Ok(())
    }

    fn parameters(&self) -> Value {
        if self.wait_ms == 0 { json!({}) } else { json!({"ms": self.wait_ms}) }
    }

    fn at(&self, node: &LocalNode, count: u32, query: &str) -> Vec<Target> {
        let client = client(Address::Tcp(node.api));
        let paths = (0..count).map(|n| format!("/api/v1/namespaces/_/actions/{}{n}{query}", self.prefix));
        paths.map(|path| Target { client: client.clone(), path, body: self.parameters().to_string().into() }).collect()
    }

    /// The containers' own sockets.
    fn directly(&self, count: u32) -> Vec<Target> {
        let body = json!({"value": self.parameters(), "activation_id": "0".repeat(32)}).to_string();
        let target = |container| {
            let socket = self.owner.data_dir.join("containers").join(container).join("socket");
            Target { client: client(Address::Unix(socket)), path: "/run".to_owned(), body: body.clone().into() }
        };
        self.containers[..count as usize].iter().map(target).collect()
    }
}
