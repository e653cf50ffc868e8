//! Shows a service that moves with its data, while its requests wait.

use std::time::{Duration, Instant};

use anyhow::ensure;
use embermesh_chaos::counter::Acknowledgement;
use embermesh_chaos::scenario::{Action, Moves};
use embermesh_chaos::stream::{Reader, Script};

use crate::lab::chaos::{services, traffic};
use crate::lab::local_mesh::LocalMesh;

const NAME: &str = "counter";

pub(super) async fn show(mesh: &LocalMesh) -> anyhow::Result<String> {
    let [first, second] = [&mesh.nodes[0], &mesh.nodes[1]];
    let namespace = Some("guest".to_owned());
    let service = Action { name: NAME.to_owned(), namespace, volume: Some(Moves::default()), ..Action::default() };
    traffic::put(&first.client, &service, None).await?;
    services::fetch_volume(first.client.clone(), service.clone()).await?;

    let mut writes = 0;
    let mut longest = Duration::ZERO;
    let mut write = async || {
        let began = Instant::now();
        let (_, said) = services::call(&first.client, &service, Script { n: 0, ms: 0, reader: Reader::Reads }).await;
        writes += 1;
        longest = longest.max(began.elapsed());
        ensure!(Acknowledgement::parse(&said).is_some_and(|it| it.count == writes), "write {writes} got: {said}");
        Ok(())
    };
    write().await?;
    let moving = tokio::spawn(services::fetch_volume(second.client.clone(), service.clone()));
    while !moving.is_finished() {
        write().await?;
    }
    moving.await??;
    write().await?;
    let has_moved = second.containers().await?.iter().any(|container| container.action == NAME);
    ensure!(has_moved, "{} does not run the service", second.id);
    services::delete_with_volume(&first.client, &service).await?;
    Ok(format!(
        "a server moved from {} to {} with its folder; none of {writes} writes failed or was lost, and the slowest took {} ms",
        first.id,
        second.id,
        longest.as_millis()
    ))
}
