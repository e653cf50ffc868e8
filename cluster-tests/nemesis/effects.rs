//! Verifies that a fault on a node took effect. Each check returns its observation for the report.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use embermesh::lab::chaos::TrafficHandle;
use embermesh::lab::harness::eventually;
use embermesh::lab::harness::processes::state;
use embermesh::lab::local_mesh::LocalNode;
use nix::time::{ClockId, clock_gettime};
use serde_json::Value;

/// How long a signal may take to change the state of a process.
pub(crate) const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A store may have free pages inside its file, so a full disk may still take some large calls.
const MAX_LARGE_CALLS: usize = 12;
/// A node accepts at most 1 MiB.
const LARGE_CALL_BYTES: usize = 900 << 10;

pub(crate) async fn is_stopped(node: &LocalNode) -> anyhow::Result<String> {
    let pid = node.pid().context("the agent is not running")?.try_into()?;
    ensure!(eventually(SIGNAL_TIMEOUT, async || state(pid) == Some('T')).await, "the agent was never seen stopped");
    Ok("the agent was seen stopped".to_owned())
}

pub(crate) async fn disk_is_full(traffic: &TrafficHandle, node: usize) -> anyhow::Result<String> {
    for _ in 0..MAX_LARGE_CALLS {
        if traffic.send_padded(node, LARGE_CALL_BYTES).await.is_some_and(|error| error.contains("can't promise")) {
            return Ok("the node refused a large asynchronous call".to_owned());
        }
    }
    bail!("the node found room for {MAX_LARGE_CALLS} large calls")
}

/// Compares the node's clock with the host's, by the sync points in its history after `since_us`.
pub(crate) fn clock_drifted(history: &Path, since_us: u64, ppm: i64) -> anyhow::Result<String> {
    let history = fs::read_to_string(history)?;
    let points = history.lines().filter(|line| line.contains("\"embermesh_history\"")).filter_map(|line| {
        let point: Value = serde_json::from_str(line).ok()?;
        Some((point["steady_us"].as_u64().filter(|host_us| *host_us > since_us)?, point["at"].as_u64()?))
    });
    let [first, .., last] = points.collect::<Vec<_>>()[..] else { bail!("the node wrote no history during the fault") };
    let (host, node) = ((last.0 - first.0) as f64, (last.1 - first.1) as f64);
    let measured = ((node / host - 1.0) * 1e6).round();
    let observed = format!("the history shows {measured:+} ppm");
    // The two clocks are read some microseconds apart.
    ensure!((measured - ppm as f64).abs() < ppm.abs() as f64 / 4.0, observed);
    Ok(observed)
}

/// The epoch of the last record in a history.
pub(crate) fn last_epoch(history: &Path) -> anyhow::Result<u64> {
    let epoch = |line| serde_json::from_str::<Value>(line).ok()?["epoch"].as_u64();
    let history = fs::read_to_string(history)?;
    history.lines().rev().find_map(epoch).context("the history has no record")
}

/// The host's monotonic clock, as histories record it.
pub(crate) fn steady_us() -> u64 {
    Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_micros() as u64
}
