//! The demo's offer. It needs a node that is short of memory, and so has a mesh of its own.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::figures::Figures;
use super::steps::{LOAD_MS, create_slow};
use crate::lab::local_mesh::{DEADLINE, LocalMesh, Setup};

/// One action needs all of this, so it can run nowhere else.
const FULL_NODE_MB: u64 = 512;

/// Shows that a slow action's only container outlives its eviction, as a successor at a node that has joined later.
pub(super) async fn show(figures: &mut Figures) -> anyhow::Result<String> {
    let setup = Setup { name: "offer-demo", nodes: 2, memory: "384MiB".to_owned(), ..Setup::default() };
    let mut mesh = LocalMesh::new(setup).await?;
    mesh.nodes[0].memory = format!("{FULL_NODE_MB}MiB");
    mesh.nodes[0].env.push(("EMBERMESH_PROTOCOL_PAUSE_GRACE", "100ms".into()));
    // Its small containers fill it only if they count with their limits.
    mesh.nodes[0].env.push(("EMBERMESH_ENGINE_CHARGE", "limit".into()));
    let shown = play(&mut mesh, figures).await;
    let stopped = mesh.stop().await;
    shown.and_then(|seen| stopped.and(Ok(seen)))
}

async fn play(mesh: &mut LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let params = json!({});
    mesh.start_agent(0)?;
    let full = &mesh.nodes[0];
    soon("the first node did not start", async || full.status().await.ok()).await?;
    full.create_with("large", "echo", &json!({"memory": FULL_NODE_MB})).await?;
    full.invoke("large", &params).await?;
    create_slow(full, "model").await?;
    full.invoke("model", &params).await?;

    mesh.start_agent(1)?;
    let full = &mesh.nodes[0];
    let heir = &mesh.nodes[1];
    let is_warm = async || heir.containers().await.ok()?.into_iter().find(|c| c.action == "model" && c.state == "warm");
    let successor = soon("the new node took no offer", is_warm).await?.container_id;
    ensure!(mesh.containers_of("model").await? == 2, "the offered container went before its memory was needed");
    full.invoke("large", &params).await?;
    full.await_no_containers("model").await?;
    let took_ms = heir.invoke("model", &params).await?.served_by(&successor)?.took.as_millis();
    figures.call_after_offer_ms = u64::try_from(took_ms).ok();
    Ok(format!(
        "a full node offered a container to a new one, then evicted it; the next call took {took_ms} ms, not {LOAD_MS}"
    ))
}

pub(super) async fn soon<T>(failure: &str, look: impl AsyncFn() -> Option<T>) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = look().await {
            return Ok(found);
        }
        ensure!(began.elapsed() < DEADLINE, "{failure} within {DEADLINE:?}");
        sleep(Duration::from_millis(20)).await;
    }
}
