//! Faults that agents with `--enable-fault-injection` apply themselves.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::{Value, json};

use super::closed_loop::ClosedLoop;
use super::{Agent, Mesh, until};

/// Cuts the link to a peer at this end.
#[track_caller]
pub(crate) fn cut(at: &Agent, peer: &str, send: bool, receive: bool) {
    let link = json!({"peer": peer, "send": {"cut": send}, "receive": {"cut": receive}});
    faults(at, &json!({"links": [link]}));
}

#[track_caller]
pub(crate) fn faults(at: &Agent, change: &Value) {
    at.has_wrong_clock.fetch_or(change["clock_drift_ppm"].as_i64().is_some_and(|ppm| ppm.abs() > 10_000), Relaxed);
    at.post("/mesh/v1/faults", change).expect(200);
}

#[track_caller]
pub(crate) fn heal(mesh: &Mesh) {
    for agent in &mesh.agents {
        agent.delete("/mesh/v1/faults").expect(204);
    }
}

/// Cuts `n1` off from `n2` and `n3`, and expects both sides to serve.
pub(crate) fn isolate_first(mesh: &Mesh, traffic: &ClosedLoop) {
    for (at, peer) in [(1, "n2"), (1, "n3"), (2, "n1"), (3, "n1")] {
        cut(&mesh[at], peer, true, true);
    }
    until("each side counts the other as dead", || {
        mesh.sees(1, "n2", "dead") && mesh.sees(1, "n3", "dead") && mesh.sees(2, "n1", "dead")
    });
    until("n2 still sees n3", || mesh.sees(2, "n3", "live"));
    traffic.all_serve(mesh);
    traffic.goes_on(60);
}

/// Drops the traffic from `n2` to `n1`, whichever node opened the connection, and expects all nodes to serve.
pub(crate) fn cut_one_way(mesh: &Mesh, traffic: &ClosedLoop) {
    cut(&mesh[2], "n1", true, false);
    cut(&mesh[1], "n2", false, true);
    // Gossip through `n3` keeps both nodes live, so only calls notice the cut.
    traffic.goes_on(200);
    traffic.all_serve(mesh);
}
