//! Shows how far the successors of a drain or a deployment have come, while its request is open.

use std::pin::pin;
use std::time::Duration;

use embermesh_engine::service::NOT_READY;
use embermesh_types::mesh_api::{Container, ServiceLog};
use serde::Deserialize;
use tokio::time::sleep;

use super::service_logs;
use crate::commands::cli::values::ActionName;
use crate::commands::client::Client;
use crate::commands::output::Output;

const LOOK_EVERY: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Listing {
    containers: Vec<Container>,
}

/// Awaits `work`, and prints what `describe` says of the containers at `path` whenever that changes.
pub(super) async fn showing<T>(
    work: impl Future<Output = T>,
    client: &Client,
    path: &str,
    output: &mut Output<'_>,
    describe: impl AsyncFn(&[Container]) -> Option<String>,
) -> T {
    let (mut work, mut shown) = (pin!(work), None);
    loop {
        let look = async {
            sleep(LOOK_EVERY).await;
            let answer = client.get(path).await.ok()?;
            describe(&answer.parse::<Listing>().ok()?.containers).await
        };
        let line = tokio::select! {
            done = &mut work => return done,
            line = look => line,
        };
        if let Some(line) = line.filter(|line| Some(line) != shown.as_ref()) {
            output.remark(shown.insert(line));
        }
    }
}

pub(super) fn of_drain(containers: &[Container], node: Option<&str>) -> Option<String> {
    let waiting = containers.iter().filter(|c| c.awaits_successor && node.is_none_or(|node| c.node_id == node)).count();
    (waiting > 0).then(|| format!("{waiting} container(s) serve until their successors are warm"))
}

/// A trial's action is called `NAME (trial REVISION)`.
pub(super) async fn of_trial(
    containers: &[Container],
    client: &Client,
    name: &ActionName,
    is_service: bool,
) -> Option<String> {
    let prefix = format!("{} (trial ", name.name);
    let tried = containers.iter().filter(|c| c.action.starts_with(&prefix));
    let (ready, late): (Vec<_>, Vec<_>) = tried.partition(|c| matches!(&*c.state, "warm" | "paused"));
    let first = late.first()?;
    let why = if is_service { obstacle(first, client, name).await } else { None };
    let why = why.map(|why| format!("; so far, {why}")).unwrap_or_default();
    Some(format!("{} of {} container(s) of the new revision are ready{why}", ready.len(), ready.len() + late.len()))
}

/// What the start of a service's container is waiting for.
async fn obstacle(container: &Container, client: &Client, name: &ActionName) -> Option<String> {
    let log: ServiceLog = client.get(&service_logs::path(name)).await.ok()?.parse().ok()?;
    let mut own = log.lines.iter().rev().filter(|line| line.container == container.container_id);
    own.find_map(|line| line.text.strip_prefix(NOT_READY)).map(str::to_owned)
}
