//! The scenario `tenants`: a quiet namespace beside one that floods the mesh, and what limits and namespaces cost warm calls.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use embermesh_engine::http::Address;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::load::{BLOCKING, Load, Measured, Target, client};
use super::report::{Limit, Report, Row};
use crate::commands::cli::bench::BenchArgs;
use crate::lab::local_mesh::{LocalMesh, LocalNode, Setup};

/// How long a call of the quiet namespace waits in its function.
const QUIET_MS: u32 = 20;
const TURN: Duration = Duration::from_millis(250);

/// What the loud namespace does, in a closed loop that ignores `Retry-After`.
#[derive(Clone, Copy)]
struct Flood {
    name: &'static str,
    program: Program,
    functions: u32,
    connections: u32,
    ms: u32,
    bytes: usize,
}

#[derive(Clone, Copy)]
enum Program {
    Builtin(&'static str),
    /// A line for the shell, which runs at each call.
    Shell(&'static str),
}

const CALLS: Flood =
    Flood { name: "calls", program: Program::Builtin("sleep"), functions: 1, connections: 64, ms: 0, bytes: 0 };
const FLOODS: [Flood; 8] = [
    CALLS,
    Flood { name: "starts", functions: 100, ..CALLS },
    Flood { name: "busy loops", program: Program::Builtin("cpu"), ms: 500, ..CALLS },
    Flood { name: "bytes", bytes: 4 << 20, connections: 16, ..CALLS },
    Flood { name: "connections", connections: 2_000, ..CALLS },
    Flood {
        name: "output",
        program: Program::Shell("timeout 1 yes a line of a loop that has gone wrong >&2"),
        ..CALLS
    },
    Flood {
        name: "output to null",
        program: Program::Shell("timeout 1 yes a line of a loop that has gone wrong > /dev/null"),
        ..CALLS
    },
    Flood { name: "files", program: Program::Shell("head -c 8000000 /dev/zero > $(mktemp)"), ..CALLS },
];

pub(super) fn setup() -> Setup {
    // The default would let the flood of files take a quarter of the user's disk.
    let env = vec![("EMBERMESH_ENGINE_FILES", "256MiB".into())];
    Setup { name: "bench", env, nodes: 2, memory: "1024GiB".to_owned(), ..Setup::default() }
}

pub(super) async fn run(mesh: &LocalMesh, args: &BenchArgs) -> anyhow::Result<Report> {
    let (node, duration) = (&mesh.nodes[0], args.duration.unwrap_or(Duration::from_secs(5)));
    let mut rows =
        beside_floods(mesh, Load { connections: 16, duration, rate: Some(args.rate.unwrap_or(100)) }).await?;

    let (load, turns) =
        (Load { connections: 64, duration, rate: None }, (duration.div_duration_f64(TURN) as u32).max(1));
    let mut compare = async |sets: [(&'static str, Vec<Target>); 2]| {
        let [first, second] = load.compare(sets.each_ref().map(|(_, targets)| &targets[..]), turns).await;
        let (functions, reached) =
            (sets[0].1.len() as u32, Limit::Rate { per_second: first.per_second, of: sets[0].0 });
        rows.push(Row::of_load(sets[0].0, functions, load, first, None));
        rows.push(Row::of_load(sets[1].0, functions, load, second, Some(reached)));
    };
    let generous = json!({"invocations_per_minute": 1 << 30, "concurrent_invocations": 10_000, "containers": 10_000,
        "memory_mb": 1 << 20, "queued_bytes": 1 << 30, "connections": 1_000});
    let client = client(Address::Tcp(node.api));
    let warm = async |namespace: &str, limits: &Value, function: u32| {
        node.set_limits(namespace, limits).await?;
        create(node, namespace, function, Program::Builtin("echo"), 500).await?;
        let target = Target { client: client.clone(), path: path(namespace, function) + BLOCKING, body: "{}".into() };
        target.call().await.map(|()| target).map_err(anyhow::Error::msg)
    };
    let (free, bound) = (warm("free", &json!({}), 0).await?, warm("held", &generous, 0).await?);
    compare([("no limits", vec![free]), ("with limits", vec![bound])]).await;
    let (mut one, mut many) = (Vec::new(), Vec::new());
    for n in 0..args.functions.first().copied().unwrap_or(100) {
        one.push(warm("team", &generous, n).await?);
        many.push(warm(&format!("team{n}"), &generous, 0).await?);
    }
    compare([("one namespace", one), ("a namespace each", many)]).await;
    Ok(Report { scenario: args.scenario, rate: args.rate, rows, pool: None })
}

/// The quiet calls alone are measured before each flood, so that they see the machine's changes of speed too.
async fn beside_floods(mesh: &LocalMesh, load: Load) -> anyhow::Result<Vec<Row>> {
    let (node, apis) = (&mesh.nodes[0], mesh.nodes.iter().map(|node| node.api).collect::<Vec<_>>());
    create(node, "quiet", 0, Program::Builtin("sleep"), 16).await?;
    let quiet = targets(&apis, "quiet", 1, &json!({"ms": QUIET_MS}));
    let call = async |number: u64| quiet[number as usize % quiet.len()].call().await;
    let short = Load { duration: load.duration / 3, ..load };
    short.drive(&call).await;
    let (mut alone, mut beside) = (Measured::default(), Vec::new());
    for (number, flood) in FLOODS.into_iter().enumerate() {
        let loud = format!("loud{number}");
        let limits = json!({"invocations_per_minute": 6_000, "concurrent_invocations": 16, "containers": 2,
            "queued_bytes": 5 << 20, "connections": 64});
        node.set_limits(&loud, &limits).await?;
        for function in 0..flood.functions {
            create(node, &loud, function, flood.program, 4).await?;
        }
        alone.add(short.drive(&call).await, FLOODS.len() as u32);
        let flooding = flood.start(apis.clone(), loud.clone(), load.duration + short.duration);
        sleep(short.duration / 2).await;
        let measured = load.drive(&call).await;
        beside.push((flood, measured, flooding.await.context("the flood has failed")??));
        node.set_limits(&loud, &json!({"containers": 0})).await?;
    }
    let limit = Limit::Tail { p99_us: alone.latencies.in_us().p99, of: "alone" };
    let beside = beside
        .into_iter()
        .map(|(flood, measured, loud)| Row::of_load(flood.name, 1, load, measured, Some(limit)).beside(&loud));
    Ok([Row::of_load("alone", 1, load, alone, None)].into_iter().chain(beside).collect())
}

impl Flood {
    /// On a thread of its own, so that it does not hold up the quiet caller.
    fn start(
        self,
        apis: Vec<SocketAddr>,
        namespace: String,
        duration: Duration,
    ) -> tokio::task::JoinHandle<std::io::Result<Measured>> {
        tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let all =
                targets(&apis, &namespace, self.functions, &json!({"ms": self.ms, "pad": "x".repeat(self.bytes)}));
            let call = async |number: u64| all[number as usize % all.len()].call().await;
            Ok(runtime.block_on(Load { connections: self.connections, duration, rate: None }.drive(&call)))
        })
    }
}

/// Each function at each node.
fn targets(apis: &[SocketAddr], namespace: &str, functions: u32, parameters: &Value) -> Vec<Target> {
    let (clients, body) =
        (Vec::from_iter(apis.iter().map(|api| client(Address::Tcp(*api)))), Bytes::from(parameters.to_string()));
    let pairs = (0..functions).flat_map(|function| clients.iter().map(move |client| (function, client.clone())));
    pairs
        .map(|(function, client)| Target { client, path: path(namespace, function) + BLOCKING, body: body.clone() })
        .collect()
}

async fn create(
    node: &LocalNode,
    namespace: &str,
    function: u32,
    program: Program,
    concurrency: u32,
) -> anyhow::Result<()> {
    let action = match program {
        Program::Builtin(main) => {
            json!({"exec": {"kind": "builtin:1", "main": main}, "limits": {"concurrency": concurrency}})
        }
        Program::Shell(line) => {
            let code = format!("#!/bin/sh\nwhile read -r _; do {line}; echo {{}} >&3; done\n");
            json!({"exec": {"kind": "actionloop:1", "code": code}})
        }
    };
    node.client.put(&path(namespace, function), &action).await?;
    Ok(())
}

fn path(namespace: &str, function: u32) -> String {
    format!("/api/v1/namespaces/{namespace}/actions/f{function}")
}
