//! The demo's steps. Each verifies what it says from the actions' responses, and fails if that does not hold.
//! A mesh has at least two nodes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use embermesh_engine::docker::Baseline;
use embermesh_node::config::DockerSection;
use embermesh_types::mesh_api::IntentOutcome;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::figures::{Burst, Figures, Turns};
use super::service;
use crate::lab::local_mesh::interpreter::PYTHON;
use crate::lab::local_mesh::requests::{Proof, Ran, containers};
use crate::lab::local_mesh::{LocalMesh, LocalNode};
use crate::lab::samples::Samples;

const SAMPLES: usize = 300;
/// The number of consecutive samples of one call type.
const TURN: usize = 30;
const COLD_SAMPLES: usize = 20;
const BURST: usize = 200;
/// The pause lengths between round-robin calls. Each length gets `ROUND_ROBIN_CALLS` calls.
const PAUSES_MS: [u64; 3] = [0, 20, 100];
const ROUND_ROBIN_CALLS: u64 = 24;
const STREAM_PIECES: u64 = 100;
const HELD_SLOTS: usize = 8;
/// Attempts for a step that may fail on a busy machine.
const TRIES: usize = 3;
/// How long the action loads whose container a veto or an offer saves.
pub(super) const LOAD_MS: u64 = 2_000;
/// How many times a container is paused. Each pause first waits for its one-second veto window.
pub(super) const PAUSES: usize = 10;
/// The timeout for calls that wait until all of them run concurrently.
const TOGETHER_WITHIN_MS: u64 = 10_000;
/// How long gossip may take to bring an advert.
const ADVERT_TIMEOUT: Duration = Duration::from_secs(5);

/// On a busy machine, the peer's forecast may be stale by the time the intent arrives, or the window may be missed.
#[derive(Debug, thiserror::Error)]
#[error("the removal of a wanted container ended as {outcome}: {reason}")]
struct MissedVeto {
    outcome: String,
    reason: String,
}

/// Shows that one container serves the calls of every node.
pub(super) async fn reuse(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let mut calls = Vec::new();
    let (cold, reused) = with_retries(mesh, "hello", async || call_everywhere(mesh, &mut calls).await).await?;
    figures.reused_remotely = reused;
    figures.cold_starts = containers(&calls);
    Ok(format!(
        "calls at {} other nodes answered by {} (pid {}), after {} cold start(s)",
        figures.reused_remotely, cold.proof.container, cold.proof.pid, figures.cold_starts
    ))
}

/// Cold-starts a container at the first node, then calls it through each other node. Returns the cold activation and
/// the number of remote reuses. Appends every call to `calls`.
async fn call_everywhere(mesh: &LocalMesh, calls: &mut Vec<Ran>) -> anyhow::Result<(Ran, u64)> {
    let first = &mesh.nodes[0];
    first.create("hello", "echo", 16).await?;
    let cold = first.invoke("hello", &json!({"from": first.id})).await?;
    calls.push(cold.clone());
    ensure!(cold.served == "cold", "the first call was served as {}, not by a cold start", cold.served);
    let mut reused = 0;
    for node in &mesh.nodes[1..] {
        node.await_action("hello").await?;
        let ran = until_remote(node, "hello", calls).await?;
        let (Proof { container, pid, .. }, warm) = (&ran.proof, &cold.proof.container);
        ensure!(
            container == warm && *pid == cold.proof.pid,
            "{} was served by {container} (pid {pid}), not by {}'s container {warm}",
            node.id,
            first.id
        );
        reused += 1;
    }
    Ok((cold, reused))
}

/// Compares the latencies of local warm calls, remote calls on new and held leases, and cold starts.
pub(super) async fn latencies(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let first = &mesh.nodes[0];
    let [local, held, fresh, echo] = warm_samples(mesh).await?;
    let mut cold = Samples::default();
    let mut bare = Samples::default();
    let mut baseline = match mesh.docker {
        true => Some(Baseline::new(&DockerSection::default().socket, "/proc/self/exe", &mesh.cluster).await?),
        false => None,
    };
    for n in 0..COLD_SAMPLES {
        if let Some(baseline) = &mut baseline {
            bare.add(baseline.create_and_start().await?);
        }
        cold_sample(first, n, &mut cold).await?;
    }
    figures.samples = local.len().min(held.len()).min(fresh.len());
    figures.cold_samples = cold.len();
    ensure!(figures.samples >= 200, "only {} samples could be taken", figures.samples);
    figures.local_warm_us = local.in_us();
    figures.remote_held_lease_us = held.in_us();
    figures.remote_new_lease_us = fresh.in_us();
    figures.cold_start_ms = cold.in_ms();
    figures.grpc_echo_us = echo.in_us();
    figures.bare_start_ms = baseline.map(|_| bare.in_ms());
    Ok(format!(
        "p50: local {:.0} µs, held lease {:.0} µs, new lease {:.0} µs, cold start {:.1} ms",
        figures.local_warm_us.p50,
        figures.remote_held_lease_us.p50,
        figures.remote_new_lease_us.p50,
        figures.cold_start_ms.p50
    ))
}

/// Samples the first call of the `n`th new action.
pub(crate) async fn cold_sample(node: &LocalNode, n: usize, samples: &mut Samples) -> anyhow::Result<()> {
    let name = format!("cold-{n}");
    node.create(&name, "echo", 1).await?;
    add_sample(samples, node.invoke(&name, &json!({})).await?, "cold")?;
    node.delete(&name).await
}

pub(super) async fn python(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let samples = PYTHON.first_calls(&mesh.nodes[0], 5).await?.context("Python is no longer installed")?;
    let [first, bare] = samples.map(|samples| samples.in_ms());
    figures.python_first_call_ms = Some(first);
    Ok(format!("p50: a new function's first call {:.1} ms, `python3 -c pass` {:.1} ms", first.p50, bare.p50))
}

/// Samples calls to one container of the first node: local, on a held lease and on a new lease. Also samples a bare
/// gRPC echo.
pub(crate) async fn warm_samples(mesh: &LocalMesh) -> anyhow::Result<[Samples; 4]> {
    with_retries(mesh, "warm", || sample_one_container(mesh)).await
}

async fn sample_one_container(mesh: &LocalMesh) -> anyhow::Result<[Samples; 4]> {
    let (first, second) = (&mesh.nodes[0], &mesh.nodes[1]);
    let params = json!({});
    first.create("warm", "echo", 16).await?;
    let warm = first.invoke("warm", &params).await?.proof.container;
    second.await_action("warm").await?;
    until_remote(second, "warm", &mut Vec::new()).await?;
    let [mut local, mut held, mut fresh, mut echo] = <[Samples; 4]>::default();
    let mut bare_echo = super::echo::Baseline::start().await?;
    // Interleave the call types, so that background load affects them equally.
    for _ in 0..SAMPLES / TURN {
        for _ in 0..TURN {
            add_sample(&mut local, first.invoke("warm", &params).await?.served_by(&warm)?, "local")?;
        }
        for _ in 0..TURN {
            // A lease is occasionally replaced. The call that acquires the new lease is not a held-lease sample.
            let ran = second.invoke("warm", &params).await?.served_by(&warm)?;
            if ran.served != "leased_new" {
                add_sample(&mut held, ran, "leased")?;
            }
        }
        for _ in 0..TURN {
            second.release("warm").await?;
            // These unmeasured calls give the release time to reach the owner.
            for _ in 0..2 {
                first.invoke("warm", &params).await?;
            }
            let ran = until_remote(second, "warm", &mut Vec::new()).await?;
            add_sample(&mut fresh, ran.served_by(&warm)?, "leased_new")?;
        }
        bare_echo.measure(TURN, &mut echo).await?;
    }
    bare_echo.stop().await?;
    Ok([local, held, fresh, echo])
}

/// Shows that one container is enough for a client that calls the nodes round-robin.
pub(super) async fn turns(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    for pause_ms in PAUSES_MS {
        let turns = with_retries(mesh, "turns", || round_robin(mesh, pause_ms)).await?;
        figures.turns.push(turns);
        mesh.nodes[0].delete("turns").await?;
        mesh.await_no_containers("turns").await?;
    }
    let slowest = figures.turns.iter().map(|turns| turns.slowest_ms).fold(0.0, f64::max);
    Ok(format!(
        "{ROUND_ROBIN_CALLS} calls at {} nodes took one container; the slowest {slowest:.1} ms",
        mesh.nodes.len()
    ))
}

async fn round_robin(mesh: &LocalMesh, pause_ms: u64) -> anyhow::Result<Turns> {
    let first = &mesh.nodes[0];
    first.create("turns", "echo", 1).await?;
    mesh.await_action("turns").await?;
    let mut ran = Vec::new();
    for node in mesh.nodes.iter().cycle().take(ROUND_ROBIN_CALLS as usize) {
        if !ran.is_empty() {
            sleep(Duration::from_millis(pause_ms)).await;
        }
        ran.push(node.invoke("turns", &json!({})).await?);
    }
    let containers = containers(&ran);
    ensure!(containers == 1, "{ROUND_ROBIN_CALLS} calls, one after the other, took {containers} containers");
    let slowest = ran.iter().skip(1).map(|ran| ran.took).max().unwrap_or_default();
    let slowest_ms = (slowest.as_secs_f64() * 1e4).round() / 10.0;
    Ok(Turns { pause_ms, calls: ROUND_ROBIN_CALLS, containers, slowest_ms })
}

/// Measures calls to paused containers.
pub(super) async fn resumed(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let took = with_retries(mesh, "paused", || resumed_samples(mesh)).await?.in_ms();
    figures.resumed_ms = Some(took);
    Ok(format!("p50 {:.1} ms from the call to the answer of a paused container", took.p50))
}

async fn resumed_samples(mesh: &LocalMesh) -> anyhow::Result<Samples> {
    let first = &mesh.nodes[0];
    first.create("paused", "echo", 1).await?;
    let warm = first.invoke("paused", &json!({})).await?.proof.container;
    let mut samples = Samples::default();
    for _ in 0..PAUSES {
        first.pause(&warm).await?;
        add_sample(&mut samples, first.invoke("paused", &json!({})).await?.served_by(&warm)?, "resumed")?;
    }
    Ok(samples)
}

/// Sends a burst of calls to an action that allows concurrency, and to one that doesn't.
pub(super) async fn concurrency(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let first = &mesh.nodes[0];
    let params = json!({"ms": 50});
    first.create("alone", "sleep", 1).await?;
    first.invoke("alone", &params).await?;
    figures.concurrent = with_retries(mesh, "together", || burst_in_one_container(first, &params)).await?;
    figures.sequential = burst(first, "alone", &params).await?;
    ensure!(figures.sequential.peak == 1, "{} at once in a container that allows one", figures.sequential.peak);
    first.delete("alone").await?;
    // Wait for the removals, because a busy engine would start the next step's container late.
    first.await_no_containers("alone").await?;
    Ok(format!(
        "{BURST} at once: {:.0} ms in 1 container ({} together); one at a time: {:.0} ms in {} containers",
        figures.concurrent.took_ms, figures.concurrent.peak, figures.sequential.took_ms, figures.sequential.containers
    ))
}

async fn burst_in_one_container(node: &LocalNode, params: &Value) -> anyhow::Result<Burst> {
    node.create("together", "sleep", BURST as u32).await?;
    node.invoke("together", params).await?;
    // The first burst measures the duration. In the second, calls wait for one another to prove that all fit at once.
    let timed = burst(node, "together", params).await?;
    let together = burst(node, "together", &json!({"ms": TOGETHER_WITHIN_MS, "until": BURST})).await?;
    ensure!(
        timed.containers == 1 && together.containers == 1 && together.peak == BURST as u64,
        "{BURST} activations took {} containers with at most {} at once",
        timed.containers.max(together.containers),
        together.peak
    );
    Ok(Burst { took_ms: timed.took_ms, ..together })
}

/// Thundering herd: sends an action's first calls to all nodes at once.
pub(super) async fn herd(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let mut failed_tries = 0;
    let taken =
        with_retries(mesh, "herd", async || call_at_once(mesh).await.inspect_err(|_| failed_tries += 1)).await?;
    figures.herd_cold_starts = taken;
    let before = if failed_tries > 0 { format!(", after {failed_tries} failed attempt(s)") } else { String::new() };
    Ok(format!("{} first calls at once took {taken} container(s){before}", mesh.nodes.len()))
}

/// Returns the number of containers started, which must be less than the number of nodes.
async fn call_at_once(mesh: &LocalMesh) -> anyhow::Result<u64> {
    let first = &mesh.nodes[0];
    first.create("herd", "echo", 1).await?;
    mesh.await_action("herd").await?;
    let params = json!({});
    let ran = try_join_all(mesh.nodes.iter().map(|node| node.invoke("herd", &params))).await?;
    let taken = containers(&ran).max(mesh.containers_of("herd").await?);
    ensure!(taken < mesh.nodes.len() as u64, "each of the {} nodes started a container of its own", mesh.nodes.len());
    Ok(taken)
}

/// Shows that a node without a container of a service streams a request to a peer's, and the response back.
pub(super) async fn stream(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let (first, second) = (&mesh.nodes[0], &mesh.nodes[1]);
    let through_peer = async || {
        first.put(service::NAME, &service::action()?).await?;
        service::converse(first, 1).await?;
        second.await_action(service::NAME).await?;
        let round_trips = service::converse(second, STREAM_PIECES).await?;
        let is_at_first = first.containers().await?.iter().any(|container| container.action == service::NAME);
        ensure!(
            is_at_first && mesh.containers_of(service::NAME).await? == 1,
            "a node other than {} ran the service",
            first.id
        );
        anyhow::Ok(round_trips.in_us())
    };
    let took = *figures.stream_piece_us.insert(with_retries(mesh, service::NAME, through_peer).await?);
    Ok(format!(
        "{STREAM_PIECES} pieces of one request went through {} to {}'s HTTP server and back, one by one; p50 {:.0} µs",
        second.id, first.id, took.p50
    ))
}

/// Shows one removal that is vetoed by a peer with a coming tick, and one that commits.
pub(super) async fn intents(mesh: &LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let first = &mesh.nodes[0];
    let params = json!({});
    first.create("unwanted", "echo", 1).await?;
    let unwanted = first.invoke("unwanted", &params).await?.proof.container;
    let mut ends = Vec::new();
    let reason = with_retries(mesh, "wanted", async || remove_wanted(mesh, &mut ends).await).await?;
    let IntentOutcome { outcome, reason: why, .. } = first.remove(&unwanted).await?;
    ends.push(outcome.clone());
    ensure!(outcome == "committed", "the removal of an unwanted container ended as {outcome}: {why}");
    let again = first.invoke("unwanted", &params).await?;
    ensure!(again.proof.container != unwanted, "the removed container still answers");
    let ended = |outcome: &str| ends.iter().filter(|end| *end == outcome).count() as u64;
    (figures.vetoed, figures.committed) = (ended("vetoed"), ended("committed"));
    Ok(format!("{reason} before a tick, and saved a start of {LOAD_MS} ms; the other removal committed"))
}

/// Tries to remove a container that is slow to start, while a peer has a schedule for it. Returns the veto's reason,
/// and appends each removal's outcome to `ends`.
async fn remove_wanted(mesh: &LocalMesh, ends: &mut Vec<String>) -> anyhow::Result<String> {
    let (first, second) = (&mesh.nodes[0], &mesh.nodes[1]);
    let params = json!({});
    create_slow(first, "wanted").await?;
    let wanted = first.invoke("wanted", &params).await?.proof.container;
    second.await_action("wanted").await?;
    // Only the second node knows of the coming tick.
    second.schedule("wanted", "20s").await?;
    let IntentOutcome { outcome, reason, .. } = first.remove(&wanted).await?;
    second.unschedule("wanted").await?;
    ends.push(outcome.clone());
    ensure!(outcome == "vetoed", MissedVeto { outcome, reason });
    let after = second.invoke("wanted", &params).await?;
    ensure!(after.proof.container == wanted, "the vetoed container was gone: {} answered", after.proof.container);
    Ok(reason)
}

pub(super) async fn create_slow(node: &LocalNode, name: &str) -> anyhow::Result<()> {
    let slow = json!([{"key": "load_ms", "value": LOAD_MS.to_string(), "init": true}]);
    let action = json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 128}, "parameters": slow});
    node.put(name, &action).await
}

/// Kills a holder that has leased all slots of a container, and shows that the slots become usable again.
pub(super) async fn recovery(mesh: &mut LocalMesh, figures: &mut Figures) -> anyhow::Result<String> {
    let last = mesh.nodes.len() - 1;
    let (held, lost) = with_retries(mesh, "slots", async || hold_slots(mesh).await).await?;
    let killed = Instant::now();
    mesh.nodes[last].kill().await?;
    let first = &mesh.nodes[0];
    loop {
        let left = leased(first, "slots").await?;
        if left == 0 {
            break;
        }
        ensure!(killed.elapsed() < Duration::from_secs(15), "{left} slots are still leased to a dead node");
        sleep(Duration::from_millis(20)).await;
    }
    figures.recovered_after_ms = u64::try_from(killed.elapsed().as_millis()).unwrap_or(u64::MAX);
    let params = json!({"ms": TOGETHER_WITHIN_MS, "until": HELD_SLOTS});
    let ran = try_join_all((0..HELD_SLOTS).map(|_| first.invoke("slots", &params))).await?;
    let together = ran.iter().map(|r| r.proof.running).max().unwrap_or(0);
    ensure!(
        ran.iter().all(|r| r.proof.container == held) && together == HELD_SLOTS as u64,
        "{HELD_SLOTS} at once took {} containers, at most {together} together; {held} had the slots",
        containers(&ran)
    );
    figures.slots_recovered = together.min(lost);
    Ok(format!(
        "{} slots of a killed holder usable again after {} ms",
        figures.slots_recovered, figures.recovered_after_ms
    ))
}

/// Makes the last node lease all slots of a container on the first node and use them concurrently. Returns the
/// container's id and the number of slots.
async fn hold_slots(mesh: &LocalMesh) -> anyhow::Result<(String, u64)> {
    let (first, holder) = (&mesh.nodes[0], &mesh.nodes[mesh.nodes.len() - 1]);
    first.create("slots", "sleep", HELD_SLOTS as u32).await?;
    let warm = first.invoke("slots", &json!({})).await?;
    holder.await_action("slots").await?;
    until_remote(holder, "slots", &mut Vec::new()).await?;
    // Each call waits briefly for the others. Retry, because gossip may be slow to advertise the remaining slots.
    let params = json!({"ms": 1000, "until": HELD_SLOTS});
    let deadline = Instant::now() + ADVERT_TIMEOUT;
    loop {
        let ran = try_join_all((0..HELD_SLOTS).map(|_| holder.invoke("slots", &params))).await?;
        let there = ran.iter().filter(|r| r.proof.container == warm.proof.container);
        let together = there.map(|r| r.proof.running).max().unwrap_or(0);
        let leased = leased(first, "slots").await?;
        if together == HELD_SLOTS as u64 && u64::from(leased) == together {
            return Ok((warm.proof.container, together));
        }
        ensure!(
            Instant::now() < deadline,
            "the holder has {leased} slots on lease; of its calls {together} at once were served by {}",
            warm.proof.container
        );
    }
}

/// Slots of an action that a node has granted to peers.
async fn leased(node: &LocalNode, name: &str) -> anyhow::Result<u32> {
    let granted = node.leases().await?.granted;
    Ok(granted.iter().filter(|lease| lease.action == name).map(|lease| lease.slots).sum())
}

/// Tries a step up to `TRIES` times, each time with a new container, but only after what the protocol allows on a busy
/// machine: a node did not wait for its slow peer and started a second container, or a veto came too late.
async fn with_retries<T>(
    mesh: &LocalMesh,
    action: &str,
    mut step: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let first = &mesh.nodes[0];
    for _ in 1..TRIES {
        let failed = match step().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let was_slow = failed.is::<MissedVeto>() || mesh.containers_of(action).await.is_ok_and(|count| count > 1);
        if !was_slow || first.delete(action).await.is_err() {
            return Err(failed);
        }
        tracing::info!(action, error = %failed, "retrying a step of the demo");
        mesh.await_no_containers(action).await?;
    }
    step().await
}

/// Invokes until a peer serves the call. The advert of a free slot takes time to arrive.
/// Appends every call to `calls`.
async fn until_remote(node: &LocalNode, name: &str, calls: &mut Vec<Ran>) -> anyhow::Result<Ran> {
    let began = Instant::now();
    loop {
        let ran = node.invoke(name, &json!({})).await?;
        calls.push(ran.clone());
        if ran.served.starts_with("leased") {
            return Ok(ran);
        }
        ensure!(began.elapsed() < ADVERT_TIMEOUT, "{} never served {name} by a lease, but as {}", node.id, ran.served);
        sleep(Duration::from_millis(50)).await;
    }
}

fn add_sample(samples: &mut Samples, ran: Ran, served: &str) -> anyhow::Result<()> {
    ensure!(ran.served == served, "a call was served as `{}` instead of `{served}`", ran.served);
    samples.add(ran.took);
    Ok(())
}

async fn burst(node: &LocalNode, name: &str, params: &Value) -> anyhow::Result<Burst> {
    let began = Instant::now();
    let ran = try_join_all((0..BURST).map(|_| node.invoke(name, params))).await?;
    Ok(Burst {
        activations: ran.len() as u64,
        containers: containers(&ran),
        peak: ran.iter().map(|r| r.proof.running).max().unwrap_or(0),
        took_ms: (began.elapsed().as_secs_f64() * 1e4).round() / 10.0,
    })
}
