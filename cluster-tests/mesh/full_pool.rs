//! A mesh with more functions than memory. Every function here has the default limit of 256 MB.

use std::time::{Duration, Instant};

use embermesh_host::rng::Rng;
use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::{Api, Gate, Mesh, Plan, Ran, at_once, distinct, expect_words, until};

/// A Python function that calls `f0`, and returns the status and the body of the answer.
const CALLER: &str = "
import base64, http.client, json, os
def main(args):
    api = http.client.HTTPConnection(os.environ['__OW_API_HOST'].split('//')[1])
    headers = {'Authorization': b'Basic ' + base64.b64encode(os.environ['__OW_API_KEY'].encode())}
    api.request('POST', '/api/v1/namespaces/_/actions/f0?blocking=true&result=true', headers=headers)
    answer = api.getresponse()
    return {'status': answer.status, 'body': json.load(answer)}
";

#[test]
fn ten_functions_that_are_called_in_turn_all_run_on_a_node_for_four() {
    ten_in_turn(1);
}

#[test]
fn ten_concurrent_functions_that_are_called_in_turn_all_run_on_a_node_for_four() {
    ten_in_turn(4);
}

#[test]
fn thirty_functions_in_steady_use_all_run_on_three_nodes_for_twenty_four() {
    let mesh = plan(3, "2GiB").start();
    let names = functions(&mesh, 30, 1);
    at_once(3, |client| {
        for name in names.iter().skip(client).step_by(3).cycle().take(30) {
            mesh.agents[client].run(name, &json!({}));
        }
    });
}

#[test]
fn sixty_functions_that_are_called_with_a_skew_all_run_and_seldom_start_again() {
    let mesh = plan(3, "1GiB").start();
    let names = functions(&mesh, 60, 1);
    let calls = at_once(3, |client| {
        let mut random = Rng::new(client as u64);
        let call = |_| {
            // The n-th function gets about 1/n of the calls of the first.
            let name = &names[61_f64.powf(random.fraction()) as usize - 1];
            (name, mesh.agents[random.below(3)].run(name, &json!({})))
        };
        (0..70).map(call).collect::<Vec<_>>()
    });
    let used = distinct(calls.iter().flatten().map(|(name, _)| name));
    let containers = distinct(calls.iter().flatten().map(|(_, ran)| ran.container()));
    // Calls that overlap may start a second container.
    assert!(2 * containers <= 3 * used, "{containers} containers for {used} functions");
}

#[test]
fn a_peer_finds_all_sixty_four_functions_that_are_warm_on_a_node() {
    let mesh = plan(2, "32GiB").start();
    let names = functions(&mesh, 64, 1);
    let first: Vec<Ran> = names.iter().map(|name| mesh[1].run(name, &json!({}))).collect();
    // No API shows what a peer has heard. This is twice the time within which the protocol expects news to arrive.
    until("gossip has had its time", || mesh[1].containers().iter().all(|c| c["idle_ms"].as_u64() >= Some(1_800)));
    let again = names.iter().map(|name| mesh[2].run(name, &json!({})));
    let cold = again.zip(&first).filter(|(again, first)| again.container() != first.container()).count();
    assert_eq!(cold, 0, "calls at the peer that started a container");
}

#[test]
fn a_peer_full_of_paused_containers_takes_the_work_of_a_busy_node() {
    peer_takes_work(plan(2, "512MiB").set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "200ms"), &["paused"]);
}

#[test]
fn a_peer_full_of_containers_within_their_grace_takes_the_work_of_a_busy_node() {
    peer_takes_work(plan(2, "512MiB"), &["warm", "paused"]);
}

#[test]
fn another_namespace_is_served_before_a_backlog_of_slow_calls_ends() {
    let mesh = plan(1, "512MiB").start();
    let (api, slow, quick) =
        (&mesh[1], "/api/v1/namespaces/batch/actions/slow", "/api/v1/namespaces/shop/actions/quick");
    api.put(slow, &builtin("sleep", 1)).expect(200);
    api.put(quick, &builtin("echo", 1)).expect(200);
    for _ in 0..12 {
        api.post(slow, &json!({"ms": 1_500})).expect(202);
    }
    until("the backlog fills the node", || api.status()["running"] == 2);
    api.post(&format!("{quick}?blocking=true"), &json!({})).expect(200);
    assert_ne!(api.status()["queued"], 0, "the whole backlog came first");
    api.delete(slow).expect(200);
    await_no_work(api);
}

#[test]
fn sequences_that_are_longer_than_the_pool_is_large_finish() {
    let mesh = plan(1, "512MiB").start();
    let components: Vec<String> = functions(&mesh, 5, 1).iter().map(|name| format!("/_/{name}")).collect();
    mesh[1].create("all", &json!({"exec": {"kind": "sequence", "components": components}}));
    at_once(3, |_| mesh[1].run("all", &json!({})));
}

#[test]
#[ignore = "needs Python"]
fn a_function_calls_another_in_a_pool_full_of_idle_containers() {
    let mesh = node_with_caller("512MiB");
    for name in ["f1", "f2"] {
        mesh[1].run(name, &json!({}));
    }
    let ran = mesh[1].run("caller", &json!({}));
    assert_eq!(ran.number("status"), 200, "{}", ran.result);
}

#[test]
#[ignore = "needs Python"]
fn a_function_that_fills_the_pool_and_calls_another_is_soon_told_that_memory_is_short() {
    let mesh = node_with_caller("256MiB");
    let began = Instant::now();
    let ran = mesh[1].run("caller", &json!({}));
    // The caller's timeout is a minute, and a call may be queued for longer.
    assert!(began.elapsed() < Duration::from_secs(30), "it took {:?}", began.elapsed());
    assert_eq!(ran.number("status"), 503, "{}", ran.result);
    expect_words(&ran.result["body"]["error"].to_string(), &["f0", "memory"]);
}

/// No grace ends during a test, so a call that is answered has not waited for one.
fn plan(nodes: usize, memory: &str) -> Plan {
    let plan = Plan::nodes(nodes).memory(memory).charging_limits();
    plan.set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "5m").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "5m")
}

fn builtin(main: &str, concurrency: u32) -> Value {
    json!({"exec": {"kind": "builtin:1", "main": main}, "limits": {"concurrency": concurrency}})
}

/// Creates `f0`, `f1` and so on, and waits until all nodes know them.
fn functions(mesh: &Mesh, count: usize, concurrency: u32) -> Vec<String> {
    let names: Vec<String> = (0..count).map(|n| format!("f{n}")).collect();
    names.iter().for_each(|name| mesh[1].create(name, &builtin("echo", concurrency)));
    names.iter().for_each(|name| mesh.await_action(name));
    names
}

fn ten_in_turn(concurrency: u32) {
    let mesh = plan(1, "1GiB").start();
    for name in functions(&mesh, 10, concurrency) {
        mesh[1].run(&name, &json!({}));
    }
}

/// Fills n2 with idle containers in one of these states and n1 with runs, and then calls another function at n1.
fn peer_takes_work(plan: Plan, states: &[&str]) {
    let mesh = plan.start();
    let names = functions(&mesh, 3, 1);
    for name in &names[..2] {
        assert_eq!(mesh[2].run(name, &json!({})).node(), "n2");
    }
    let gates = ["busy1", "busy2"].map(|name| {
        let gate = Gate::of(&mesh, name, json!({}));
        gate.shut();
        mesh[1].post(&action_path(name), &json!({})).expect(202);
        gate
    });
    until("runs fill n1", || mesh[1].status()["running"] == 2);
    until("n2 is idle", || mesh[2].containers().iter().all(|c| states.iter().any(|state| c["state"] == *state)));
    assert_eq!(mesh[1].run(&names[2], &json!({})).node(), "n2");
    gates.iter().for_each(Gate::open);
    await_no_work(&mesh[1]);
}

/// One node with `f0` to `f2`, and `caller`, which calls `f0`.
fn node_with_caller(memory: &str) -> Mesh {
    let mesh = plan(1, memory).start();
    functions(&mesh, 3, 1);
    let exec = json!({"kind": "python:3", "code": CALLER, "binary": false});
    mesh[1].create("caller", &json!({"exec": exec, "annotations": [{"key": "provide-api-key", "value": true}]}));
    mesh
}

fn await_no_work(api: &Api) {
    until("all accepted calls have ended", || api.status()["owed"] == 0);
}
