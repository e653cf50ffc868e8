//! Limits on containers. At the end of each test, `P1_containers_within_limits` is judged over all histories.

use serde_json::json;

use super::{counts, home, in_use, limit, number, plan, says};
use crate::support::api::{blocking, revision_counter};
use crate::support::faults::{cut, heal};
use crate::support::{Gate, Mesh, Plan, at_once, distinct, expect_words, until};

const FIVE: [usize; 5] = [1, 2, 3, 4, 5];

/// How many containers serve a herd of calls at these nodes.
#[track_caller]
fn herd(mesh: &Mesh, nodes: &[usize], action: &str) -> usize {
    let runs = at_once(3 * nodes.len(), |n| mesh[nodes[n % nodes.len()]].run(action, &json!({"ms": 100})));
    distinct(runs.iter().map(|ran| ran.container()))
}

#[test]
fn five_nodes_share_one_instance_while_its_home_dies_and_comes_back_and_it_is_updated() {
    let mut mesh = Plan::nodes(5).start();
    says(&mesh[1], 0, "action create guard builtin:sleep --instances 1");
    assert_eq!(herd(&mesh, &FIVE, "guard"), 1);

    let home = home(&mesh[1]);
    let others: Vec<_> = FIVE.into_iter().filter(|n| *n != home).collect();
    mesh.agent(home).kill();
    until("the home is missed", || others.iter().all(|n| mesh.sees(*n, &format!("n{home}"), "dead")));
    assert_eq!(herd(&mesh, &others, "guard"), 1);
    mesh.rejoin(home);
    mesh.await_all_live();
    assert_eq!(herd(&mesh, &FIVE, "guard"), 1);

    says(&mesh[2], 0, "action update guard --timeout 30s");
    assert_eq!(herd(&mesh, &FIVE, "guard"), 1);
    assert_eq!(counts(&mesh, &FIVE).iter().sum::<usize>(), 1);
}

#[test]
fn each_side_of_a_partition_gets_an_instance_unless_it_needs_a_majority_and_the_excess_goes_after_healing() {
    let mesh = plan(5).arg("--enable-fault-injection").start();
    says(&mesh[1], 0, "action create either builtin:sleep --instances 1");
    says(&mesh[1], 0, "action create strict builtin:sleep --instances 1 -a needs-majority=true");
    for action in ["either", "strict"] {
        // Each side needs the action, and the minority has its container.
        mesh.await_action(action);
        mesh[1].run(action, &json!({"ms": 0}));
    }
    let (few, most) = FIVE.split_at(2);
    let pairs: Vec<_> = few.iter().flat_map(|a| most.iter().flat_map(move |b| [(*a, *b), (*b, *a)])).collect();
    pairs.iter().for_each(|(at, peer)| cut(&mesh[*at], &format!("n{peer}"), true, true));
    until("the sides miss each other", || pairs.iter().all(|(at, peer)| mesh.sees(*at, &format!("n{peer}"), "dead")));

    expect_words(&mesh[1].post(&blocking("strict"), &json!({})).refusal(503), &["`needs-majority`"]);
    assert_eq!([herd(&mesh, few, "either"), herd(&mesh, most, "either"), herd(&mesh, most, "strict")], [1; 3]);
    assert_eq!([few, most].map(|side| counts(&mesh, side).iter().sum::<usize>()), [1, 2]);

    heal(&mesh);
    mesh.await_all_live();
    until("the excess has gone", || counts(&mesh, &FIVE).iter().sum::<usize>() <= 2);
    assert_eq!([herd(&mesh, &FIVE, "either"), herd(&mesh, &FIVE, "strict")], [1; 2]);
}

#[test]
#[ignore = "needs Python and Node.js"]
fn more_functions_than_a_namespaces_limits_hold_take_turns_without_a_refusal() {
    let mesh = plan(3).start();
    let kinds = [("python:3", "def main(args): return args"), ("nodejs:20", "function main(args) { return args; }")];
    for (n, (kind, code)) in kinds.iter().cycle().take(6).enumerate() {
        mesh[1].create(&format!("f{n}"), &json!({"exec": {"kind": kind, "code": code}}));
    }
    limit(&mesh, "--containers 4 --memory 512");
    at_once(6, |n| {
        (0..3).for_each(|at| assert_eq!(mesh[(n + at) % 3 + 1].run(&format!("f{n}"), &json!({"n": n})).result["n"], n))
    });
    let used = in_use(&mesh[2])["used"].take();
    assert!(used["containers"].as_u64() <= Some(4) && used["memory_mb"].as_u64() <= Some(512), "{used}");

    limit(&mesh, "--containers 0");
    until("a lowered limit is reached", || counts(&mesh, &[1, 2, 3]) == [0; 3]);
    expect_words(&mesh[3].post(&blocking("f0"), &json!({})).refusal(429), &["`containers` of 0"]);
}

#[test]
fn an_update_at_the_limit_waits_for_the_old_containers_run() {
    let mesh = plan(2).start();
    let gate = Gate::of(&mesh, "guard", json!({"limits": {"instances": 1}}));
    let owner = number(mesh[1].run("guard", &json!({})).node());
    gate.shut();
    let call = |n: usize| says(&mesh[n], 0, "invoke guard --async -o json");
    call(owner);
    until("it runs", || mesh[owner].containers()[0]["busy"] == 1);
    says(&mesh[1], 0, "action update guard --timeout 50s");
    call(3 - owner);
    assert_eq!(counts(&mesh, &[owner, 3 - owner]), [1, 0]);
    gate.open();
    let owner = number(mesh[2].run("guard", &json!({})).node());
    assert_eq!(counts(&mesh, &[owner, 3 - owner]), [1, 0]);
}

#[test]
fn min_warm_containers_are_spread_and_started_ahead_also_after_an_update_and_a_nodes_loss() {
    let mut mesh = plan(3).start();
    says(&mesh[1], 0, "action create ready builtin:echo --min-warm 3");
    until("each node has one", || counts(&mesh, &[1, 2, 3]) == [1; 3]);
    let first = revision_counter(&mesh[1].containers()[0]);
    says(&mesh[1], 0, "action update ready --timeout 30s");
    let is_renewed = |n: usize| matches!(&mesh[n].containers()[..], [one] if revision_counter(one) > first);
    until("each has a new one", || (1..=3).all(is_renewed));
    mesh.agent(3).kill();
    until("the others have three", || matches!(counts(&mesh, &[1, 2])[..], [1, 2] | [2, 1]));
}

#[test]
fn a_majority_is_of_the_members_that_have_not_left_for_good() {
    let mut mesh = plan(3).start();
    says(&mesh[1], 0, "action create strict builtin:echo -a needs-majority=true");
    says(&mesh[3], 0, "leave");
    mesh.agent(3).expect_clean_end();
    mesh.agent(2).stop();
    until("both are gone", || mesh.sees(1, "n2", "left") && mesh.sees(1, "n3", "left"));
    mesh[1].post(&blocking("strict"), &json!({})).refusal(503);
    says(&mesh[1], 0, "forget n2");
    mesh[1].run("strict", &json!({}));
}
