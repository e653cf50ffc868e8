//! Watches the agents after the last call, until they are idle or the run gives up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use embermesh_chaos::evidence::{Run, Stage};
use embermesh_chaos::rest::{Wait, Work};
use embermesh_chaos::scenario::Scenario;
use embermesh_types::mesh_api::{Containers, Leases, Status};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::progress::Progress;
use super::run::{query, since};
use super::traffic::{self, TrafficHandle};
use crate::lab::local_mesh::{LocalMesh, LocalNode};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Listing all records costs a node more than telling its state.
const RECORDS_INTERVAL: Duration = Duration::from_secs(1);
const TELL_EVERY_MS: u64 = 10_000;

pub(super) async fn wait(
    mesh: &mut LocalMesh,
    scenario: &Scenario,
    caller: &TrafficHandle,
    run: &mut Run,
    began: Instant,
    progress: &Progress,
) {
    let mut wait = Wait::new(scenario, run);
    let mut told_ms = run.calls_ended_ms;
    let is_shared = run.stage == Stage::RunningMesh;
    let mut unrecorded = if is_shared { caller.unrecorded() } else { BTreeSet::new() };
    let mut last_known = BTreeMap::<String, Work>::new();
    loop {
        let nodes =
            Vec::from_iter(mesh.nodes.iter_mut().filter_map(|node| node.exit_status().is_none().then_some(&*node)));
        let answers = join_all(nodes.iter().map(|node| work_at(node, scenario))).await;
        let of_nodes = nodes.iter().zip(answers).map(|(node, answer)| {
            // A node that does not answer keeps its last counts, so its calls look neither done nor lost.
            let last = last_known.entry(node.id.clone()).or_default();
            match answer {
                Ok(work) => *last = work,
                Err(error) => last.says = vec![format!("{} did not report its state: {error:#}", node.id)],
            }
            last.clone()
        });
        let mut work: Work = of_nodes.sum();
        if is_shared {
            // The nodes count other people's calls too.
            forget_recorded(&mut unrecorded, &nodes, scenario).await;
            work.owed = work.owed.min(unrecorded.len() as u64);
            work.waiting = work.owed.min(work.waiting + work.running);
            work.running = 0;
        }
        let counts =
            format!("{} calls wait, {} run, and {} 202s have no record", work.waiting, work.running, work.owed);
        if work.waiting + work.running + work.owed > 0 {
            work.says.insert(0, counts);
        }
        let now_ms = since(began);
        if !wait.goes_on(now_ms, work, run) {
            return;
        }
        if now_ms >= told_ms + TELL_EVERY_MS
            && let Some(first) = run.not_at_rest.first()
        {
            progress.say(&format!("waiting for the mesh to rest: {first}"));
            told_ms = now_ms;
        }
        sleep(if unrecorded.is_empty() { POLL_INTERVAL } else { RECORDS_INTERVAL }).await;
    }
}

async fn forget_recorded(activations: &mut BTreeSet<String>, nodes: &[&LocalNode], scenario: &Scenario) {
    for node in nodes {
        if activations.is_empty() {
            return;
        }
        for record in traffic::records(node, scenario).await.unwrap_or_default() {
            activations.remove(&record.activation_id);
        }
    }
}

/// Counts all calls of the node, and names the leases and slots of the scenario's namespaces.
async fn work_at(node: &LocalNode, scenario: &Scenario) -> anyhow::Result<Work> {
    let actions = scenario.actions();
    let is_own = |namespace: &str| actions.iter().any(|action| action.namespace() == namespace);
    let status: Status = query(node, "/mesh/v1/status").await?;
    let leases: Leases = query(node, "/mesh/v1/leases").await?;
    let Containers { containers, .. } = query(node, "/mesh/v1/containers").await?;
    let leases = leases.granted.iter().chain(&leases.held).filter(|lease| is_own(&lease.namespace));
    let mut says = Vec::from_iter(leases.map(|lease| format!("lease {} at {}", lease.lease_id, node.id)));
    let taken = containers.iter().filter(|c| c.busy + c.leased > 0 && is_own(&c.namespace));
    says.extend(taken.map(|c| format!("{} with {} busy and {} leased", c.container_id, c.busy, c.leased)));
    let takes_slots = !says.is_empty();
    Ok(Work { waiting: status.queued, running: status.running, owed: status.owed, takes_slots, says })
}
