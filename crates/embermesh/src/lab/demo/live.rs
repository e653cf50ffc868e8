//! `embermesh demo --ui`: two teams with more functions than memory, for the live page.

use std::time::Duration;

use embermesh_host::rng::Rng;
use futures::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use crate::commands::cli::DemoArgs;
use crate::lab::harness::interruption;
use crate::lab::local_mesh::{LocalMesh, Setup};

/// Containers idle out within seconds, and a window is long enough to be seen.
const SETTINGS: [(&str, &str); 5] = [
    ("EMBERMESH_PROTOCOL_TTL", "1s"),
    ("EMBERMESH_PROTOCOL_WINDOW", "3s"),
    ("EMBERMESH_PROTOCOL_PAUSE_GRACE", "1s"),
    ("EMBERMESH_PROTOCOL_IDLE_TIMEOUT", "20s"),
    ("EMBERMESH_PROTOCOL_MAX_HOLD", "15s"),
];

/// Namespace, name, built-in action, memory in MB, and the usual run and pause in ms.
type Function = (&'static str, &'static str, &'static str, u64, u64, u64);
const FUNCTIONS: [Function; 12] = [
    ("shop", "search", "sleep", 128, 8, 40),
    ("shop", "cart", "sleep", 128, 3, 90),
    ("shop", "checkout", "sleep", 128, 60, 400),
    ("shop", "coupon", "fail", 128, 0, 2_500),
    ("shop", "invoice", "sleep", 128, 120, 2_000),
    ("shop", "mail", "sleep", 128, 40, 3_000),
    ("shop", "restock", "sleep", 128, 30, 12_000),
    ("media", "thumbnail", "sleep", 128, 90, 300),
    ("media", "tag", "sleep", 128, 20, 1_500),
    ("media", "caption", "sleep", 128, 200, 9_000),
    ("media", "archive", "sleep", 256, 300, 15_000),
    ("media", "transcode", "sleep", 512, 1_500, 14_000),
];

pub(super) async fn show(&DemoArgs { nodes, docker, .. }: &DemoArgs) -> anyhow::Result<()> {
    let interrupted = interruption()?;
    let mut mesh =
        LocalMesh::new(Setup { name: "demo", nodes, docker, memory: "1536MiB".to_owned(), ..Setup::default() }).await?;
    mesh.nodes.iter_mut().for_each(|node| node.env.extend(SETTINGS.map(|(name, value)| (name, value.into()))));
    mesh.nodes[0].memory = "512MiB".to_owned();
    // Its small containers fill it only if they count with their limits.
    mesh.nodes[0].env.push(("EMBERMESH_ENGINE_CHARGE", "limit".into()));
    let ended = tokio::select! {
        failed = load(&mut mesh) => failed,
        _ = interrupted => Ok(()),
    };
    mesh.stop().await?;
    ended
}

async fn load(mesh: &mut LocalMesh) -> anyhow::Result<()> {
    mesh.start().await?;
    let first = &mesh.nodes[0];
    first.set_limits("media", &json!({"invocations_per_minute": 300, "containers": 8})).await?;
    for function @ (_, _, main, memory, _, pause_ms) in FUNCTIONS {
        // The large ones compete for the small node, and evict each other.
        let labels = Vec::from_iter((memory > 128).then(|| json!({"key": "require-labels", "value": "node=n1"})));
        let limits = json!({"memory": memory, "concurrency": if pause_ms < 500 { 8 } else { 1 }});
        let action = json!({"exec": {"kind": "builtin:1", "main": main}, "limits": limits, "annotations": labels});
        first.client.put(&path(function), &action).await?;
    }
    // Another node knows of this one's ticks, and vetoes its eviction.
    let model = json!({
        "exec": {"kind": "builtin:1", "main": "echo"},
        "limits": {"memory": 128},
        "parameters": [{"key": "load_ms", "value": "1500", "init": true}],
        "annotations": [{"key": "require-labels", "value": "node=n1"}],
    });
    first.put("model", &model).await?;
    mesh.await_action("model").await?;
    first.invoke("model", &json!({})).await?;
    mesh.nodes[1].schedule("model", "5s").await?;
    super::print(&first.client.url("/ui/"))?;
    eprintln!("Open this address, or run `embermesh top --api {}`. Ctrl-C ends the mesh.", first.api);
    join_all(FUNCTIONS.into_iter().zip(0..).map(|(function, seed)| call(mesh, function, Rng::new(seed)))).await;
    Ok(())
}

/// Failures and refusals are for the page to show.
async fn call(mesh: &LocalMesh, function @ (_, name, _, _, run_ms, pause_ms): Function, mut rng: Rng) -> ! {
    loop {
        let node = &mesh.nodes[rng.between(0, mesh.nodes.len() as u64 - 1) as usize];
        let params =
            json!({"ms": rng.between(run_ms / 2, run_ms * 2), "log": format!("{name} was called at {}", node.id)});
        node.client.post(&(path(function) + "?blocking=true"), &params).await.ok();
        sleep(Duration::from_millis(pause_ms).mul_f64(-(1.0 - rng.fraction()).ln())).await;
    }
}

fn path((namespace, name, ..): Function) -> String {
    format!("/api/v1/namespaces/{namespace}/actions/{name}")
}
