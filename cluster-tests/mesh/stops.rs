//! Runs that outlast the deadline of a clean stop. They fare no worse than in a crash.

use std::thread;

use serde_json::{Value, json};

use crate::support::api::{action_path, annotation, text};
use crate::support::user::User;
use crate::support::{Agent, Gate, Mesh, Plan, expect_words, until};

fn impatient(nodes: usize) -> Plan {
    Plan::nodes(nodes).set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "300ms")
}

/// The actions `again`, which is idempotent, and `once`. Their runs wait for the gates.
fn held_actions(mesh: &Mesh) -> [Gate; 2] {
    [("again", true), ("once", false)].map(|(name, is_idempotent)| {
        let gate = Gate::of(mesh, name, json!({"annotations": [{"key": "idempotent", "value": is_idempotent}]}));
        mesh[1].run(name, &json!({}));
        gate.shut();
        gate
    })
}

fn arrivals(gates: &[Gate]) -> u64 {
    gates.iter().map(Gate::arrivals).sum()
}

fn accept(agent: &Agent, action: &str) -> String {
    text(&agent.post(&action_path(action), &json!({})).expect(202), "activationId")
}

#[track_caller]
fn expect_indeterminate(record: &Value) {
    assert!(record["response"]["status"] == "whisk internal error", "{record}");
    assert!(annotation(record, "indeterminate") == true, "{record}");
}

#[test]
fn the_next_start_runs_an_interrupted_202_again_if_it_is_idempotent_and_else_calls_its_handler() {
    let mut mesh = impatient(1).memory("2GiB").start();
    let gates = held_actions(&mesh);
    User::of(&mesh).types(
        0,
        "set -e; for line in 'create alert builtin:echo' 'update once --on-failure alert' \
         'create chain --sequence again,again -a idempotent true' 'create single --sequence once'; do embermesh action $line; done",
    );
    let ids = ["again", "chain", "once", "single"].map(|action| accept(&mesh[1], action));
    until("all run", || arrivals(&gates) == 4);
    mesh.agent(1).stop();
    gates.iter().for_each(Gate::open);
    mesh.agent(1).restart();
    let [again, chain, once, single] = ids.map(|id| mesh[1].record(&id));
    assert!(again["response"]["success"] == true && chain["response"]["success"] == true, "{again} {chain}");
    [&once, &single].into_iter().for_each(expect_indeterminate);
    assert_eq!(mesh[1].record(annotation(&once, "onFailure").as_str().unwrap())["response"]["success"], true);
}

#[test]
fn the_origin_of_a_run_whose_owner_stops_runs_it_elsewhere_if_it_is_idempotent() {
    let mut mesh = impatient(2).memory_of(2, "0").start();
    let gates = held_actions(&mesh);
    let ids = ["again", "once"].map(|action| accept(&mesh[2], action));
    until("both run at the peer", || arrivals(&gates) == 2);
    mesh.agent(1).stop();
    expect_indeterminate(&mesh[2].record(&ids[1]));
    gates.iter().for_each(Gate::open);
    mesh.rejoin(1);
    let again = mesh[2].record(&ids[0]);
    assert!(again["response"]["success"] == true, "{again}");
}

#[test]
fn the_backup_of_a_stopped_node_goes_on_with_the_runs_that_the_stop_has_interrupted() {
    let plan = impatient(3).set("EMBERMESH_JOURNAL_COPIES", "2").set("EMBERMESH_JOURNAL_TAKEOVER_AFTER", "3s");
    let mut mesh = plan.start();
    let gates = held_actions(&mesh);
    let ids = ["again", "once"].map(|action| accept(&mesh[1], action));
    until("both run", || arrivals(&gates) == 2);
    mesh.agent(1).stop();
    gates.iter().for_each(Gate::open);
    let [again, once] = ids.map(|id| mesh[2].record(&id));
    assert!(again["response"]["success"] == true, "{again}");
    expect_indeterminate(&once);
}

#[test]
fn a_caller_who_waits_is_told_of_the_stop() {
    let mut mesh = impatient(1).start();
    let gates = held_actions(&mesh);
    let api = *mesh[1];
    let caller = thread::spawn(move || api.invoke("once", &json!({})));
    until("it runs", || arrivals(&gates) == 1);
    mesh.agent(1).stop();
    let ran = caller.join().unwrap();
    expect_indeterminate(&ran.record);
    expect_words(ran.error(), &["was stopped"]);
}

#[test]
fn a_forced_leave_records_the_202_that_it_interrupts() {
    let mut mesh = impatient(1).start();
    let gates = held_actions(&mesh);
    let id = accept(&mesh[1], "again");
    until("it runs", || arrivals(&gates) == 1);
    mesh[1].cli(&["leave", "--force"]);
    mesh.agent(1).expect_clean_end();
    mesh.agent(1).restart();
    expect_indeterminate(&mesh[1].record(&id));
}
