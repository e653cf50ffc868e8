//! Partitions under traffic at all nodes: both sides serve, nothing runs twice, and the mesh recovers.

use serde_json::json;

use super::engine::DockerMesh;
use super::notes::{self, Notes};
use crate::support::closed_loop::ClosedLoop;
use crate::support::faults::{cut_one_way, heal, isolate_first};
use crate::support::{Mesh, silence, until};

const ACTION: &str = "noted";
const SLOTS: u64 = 2;

#[test]
#[ignore = "needs Docker"]
fn both_sides_of_a_partition_serve_and_the_action_says_that_nothing_ran_twice() {
    silence::listen();
    under_traffic(isolate_first);
}

#[test]
#[ignore = "needs Docker"]
fn a_link_that_is_cut_one_way_does_no_harm_and_the_action_says_so() {
    silence::listen();
    under_traffic(cut_one_way);
}

/// Runs `cuts` under traffic at all nodes, restores the links, and checks the responses and the action's notes.
fn under_traffic(cuts: impl FnOnce(&Mesh, &ClosedLoop)) {
    let mesh = DockerMesh::with(3, |node| node.arg("--enable-fault-injection"));
    notes::create(&mesh, ACTION, SLOTS);
    // Each node has as many callers as a container has slots.
    let traffic = ClosedLoop::new(&mesh, &[ACTION; SLOTS as usize], notes::params(5));
    let ran = traffic.run(|| {
        traffic.goes_on(60);
        cuts(&mesh, &traffic);
        heal(&mesh);
        mesh.heals("its links were cut");
        traffic.goes_on(60);
    });
    until("L7_no_slot_leak: all leases have ended", || mesh.agents.iter().all(|a| a.granted_leases().is_empty()));
    let notes = Notes::of(&mesh.agents);
    notes.expect_each_once_within(SLOTS);
    let begun = notes.begun();
    for (ran, _) in &ran {
        let has_run = begun.contains_key(ran.activation_id.as_str());
        match ran.status {
            200 => {
                assert!(has_run, "A3: {} succeeded and has not run", ran.activation_id);
                assert_eq!(ran.text("activation_id"), ran.activation_id, "A3_success_is_that_runs_result");
            }
            500 if ran.annotation("indeterminate") == json!(true) => {}
            429 | 500 | 503 => assert!(!has_run, "A2: it is said not to have run: {}", ran.record),
            status => panic!("a call ended with {status}: {}", ran.record),
        }
    }
}
