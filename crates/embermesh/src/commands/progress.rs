//! Shows how far the successors of a drain or a deployment have come, while its request is open.

use std::pin::pin;
use std::time::Duration;

use embermesh_types::mesh_api::Container;
use serde::Deserialize;
use tokio::time::sleep;

use crate::client::Client;
use crate::output::Output;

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
    describe: impl Fn(&[Container]) -> Option<String>,
) -> T {
    let (mut work, mut shown) = (pin!(work), None);
    loop {
        let look = async {
            sleep(LOOK_EVERY).await;
            let answer = client.get(path).await.ok()?;
            describe(&answer.parse::<Listing>().ok()?.containers)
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
pub(super) fn of_trial(containers: &[Container], name: &str) -> Option<String> {
    let prefix = format!("{name} (trial ");
    let tried = containers.iter().filter(|c| c.action.starts_with(&prefix));
    let (ready, all) = (tried.clone().filter(|c| matches!(&*c.state, "warm" | "paused")).count(), tried.count());
    (ready < all).then(|| format!("{ready} of {all} container(s) of the new revision are ready"))
}
