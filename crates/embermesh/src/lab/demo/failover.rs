//! Shows a server that goes on with all its writes when its node dies. It has a mesh of its own, whose tenures are short.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use embermesh_chaos::counter::Acknowledgement;
use embermesh_chaos::scenario::{Action, Moves};
use embermesh_chaos::stream::{Reader, Script};
use embermesh_types::volume::Volumes;

use super::offer::soon;
use crate::lab::chaos::{services, traffic};
use crate::lab::local_mesh::{LocalMesh, LocalNode, Setup};

const WRITES: u64 = 20;
/// Half of the default.
const TENURE: &str = "5s";

pub(super) async fn show() -> anyhow::Result<String> {
    let args = vec!["--ingress=127.0.0.1:0".into()];
    let setup = Setup { name: "failover-demo", nodes: 3, memory: "1GiB".to_owned(), args, ..Setup::default() };
    let mut mesh = LocalMesh::new(setup).await?;
    mesh.nodes.iter_mut().for_each(|node| node.env.push(("EMBERMESH_PROTOCOL_PERMIT_TTL", TENURE.into())));
    let shown = play(&mut mesh).await;
    // Its last copy would keep a node from leaving.
    mesh.abort().await;
    shown
}

async fn play(mesh: &mut LocalMesh) -> anyhow::Result<String> {
    mesh.start().await?;
    let namespace = Some("guest".to_owned());
    let service = Action { name: "counter".to_owned(), namespace, volume: Some(Moves::default()), ..Action::default() };
    traffic::put(&mesh.nodes[0].client, &service, None).await?;
    services::fetch_volume(mesh.nodes[0].client.clone(), service.clone()).await?;
    for _ in 0..WRITES {
        write(&mesh.nodes[1], &service).await.context("a write has failed")?;
    }
    let complete_copy = async || {
        let listed = mesh.nodes[1].client.get("/mesh/v1/namespaces/guest/volumes").await.ok()?;
        listed.parse::<Volumes>().ok()?.volumes.pop()?.copy.filter(|copy| copy.is_complete)
    };
    let heir = soon("the copy was not complete", complete_copy).await?.node;

    mesh.nodes[0].kill().await?;
    let killed = Instant::now();
    let count = soon("the service did not fail over", async || write(&mesh.nodes[1], &service).await).await?;
    ensure!(count == WRITES + 1, "the write after {WRITES} others was counted as {count}");
    Ok(format!(
        "{} died; {:.1} s later {heir} had won the vote and served all {WRITES} writes, with tenures of {TENURE}",
        mesh.nodes[0].id,
        killed.elapsed().as_secs_f64()
    ))
}

/// Returns the service's count, if it has answered.
async fn write(at: &LocalNode, service: &Action) -> Option<u64> {
    let (_, said) = services::call(&at.client, service, Script { n: 0, ms: 0, reader: Reader::Reads }).await;
    Acknowledgement::parse(&said).map(|it| it.count)
}
