//! Two-way and one-way partitions: both sides serve, nothing runs twice, and the mesh recovers.

use super::breakable;
use super::traffic::Traffic;
use crate::support::closed_loop::ClosedLoop;
use crate::support::faults::{cut_one_way, heal, isolate_first};
use crate::support::{Mesh, until};

#[test]
fn both_sides_of_a_partition_serve_and_nothing_runs_twice() {
    under_traffic(isolate_first);
}

#[test]
fn a_link_that_is_cut_one_way_does_no_harm() {
    under_traffic(cut_one_way);
}

fn under_traffic(cuts: fn(&Mesh, &ClosedLoop)) {
    let mesh = breakable(3);
    let traffic = Traffic::new(&mesh);
    let outcome = traffic.run(|| {
        traffic.goes_on(60);
        cuts(&mesh, &traffic.calls);
        heal(&mesh);
        mesh.heals("a partition");
        traffic.goes_on(60);
    });
    outcome.check();
    assert!(outcome.succeeded() >= 180, "{} succeeded, {} did not", outcome.succeeded(), outcome.failed());
    expect_no_slot_kept(&mesh);
}

#[test]
fn slow_and_lossy_links_lose_nothing() {
    let mesh = breakable(3);
    let traffic = Traffic::new(&mesh);
    let outcome = traffic.run(|| {
        for agent in &mesh.agents {
            for peer in ["n1", "n2", "n3"].into_iter().filter(|peer| *peer != agent.id()) {
                let worse = serde_json::json!({"delay_ms": 40, "loss": 0.2, "duplicate": 0.3});
                let link = serde_json::json!({"peer": peer, "send": worse, "receive": {"loss": 0.2}});
                super::faults(agent, &serde_json::json!({"links": [link]}));
            }
        }
        traffic.goes_on(200);
        heal(&mesh);
        mesh.heals("slow and lossy links");
    });
    outcome.check();
    assert_eq!(outcome.failed(), 0, "a link that is only bad fails no call");
    expect_no_slot_kept(&mesh);
}

/// L7: without new requests all leases end by themselves.
#[track_caller]
fn expect_no_slot_kept(mesh: &Mesh) {
    until("L7_no_slot_leak: all leases have ended", || mesh.agents.iter().all(|a| a.granted_leases().is_empty()));
    for agent in &mesh.agents {
        for container in agent.containers() {
            assert_eq!(container["busy"], 0, "{container}");
        }
    }
}
