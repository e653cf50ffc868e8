//! Failed calls, logs of a run that goes on, and cancelling.

use std::thread;

use serde_json::json;

use super::{accept, builtin, create, says, with_front_door};
use crate::support::{expect_words, until};

#[test]
fn failed_calls_of_all_nodes_are_listed_and_counted_without_the_others() {
    let mesh = with_front_door().start();
    ["echo", "fail"].into_iter().for_each(|name| create(&mesh, name, builtin(name)));
    let [first, good, second] =
        [(1, "fail"), (2, "echo"), (2, "fail")].map(|(at, name)| mesh[at].invoke(name, &json!({})).activation_id);
    let listed = says(&mesh[1], 0, "activation list --failed");
    assert!(listed.contains(&first) && listed.contains(&second) && !listed.contains(&good), "{listed}");
    let count = |name| {
        mesh[1].get(&format!("/api/v1/namespaces/_/activations?failed=true&count=true&name={name}")).expect(200)["activations"].clone()
    };
    assert_eq!(["fail", "echo"].map(count), [2, 0]);
}

#[test]
fn a_backlog_is_cancelled_at_all_nodes_and_a_leased_run_only_by_its_id_and_namespace() {
    let mesh = with_front_door().start();
    create(&mesh, "slow", builtin("sleep"));
    let running = accept(&mesh[2], "slow", json!({"ms": 59_000}));
    until("it runs", || mesh[1].status()["running"] == 1);
    let waiting = [1, 1, 2, 2].map(|at| accept(&mesh[at], "slow", json!({})));
    expect_words(&says(&mesh[2], 0, &format!("activation cancel {}", waiting[0])), &["1 waiting, 0 running"]);
    expect_words(&says(&mesh[1], 0, "activation cancel --name slow"), &["0 running"]);
    let error = |id: &str| mesh[1].record(id)["response"]["result"]["error"].to_string();
    waiting.iter().for_each(|id| expect_words(&error(id), &["cancelled before it ran"]));

    assert_eq!(
        mesh[1].post("/mesh/v1/namespaces/shop/cancel", &json!({"activation": running})).expect(200)["running"],
        0
    );
    let cancel = format!("activation cancel {running}");
    expect_words(&says(&mesh[2], 0, &cancel), &["0 waiting, 1 running"]);
    expect_words(&error(&running), &["cancelled while it ran"]);
    until("its container is gone", || mesh[1].containers().is_empty());
    expect_words(&says(&mesh[1], 4, &cancel), &["has ended already"]);
    says(&mesh[1], 3, "activation cancel --name typo");
    says(&mesh[1], 3, &format!("activation cancel {:032}", 7));
    mesh[2].run("slow", &json!({"ms": 1}));
}

#[test]
fn a_backlog_with_two_copies_is_cancelled_whole_after_a_restart() {
    let mut mesh =
        with_front_door().set("EMBERMESH_JOURNAL_COPIES", "2").set("EMBERMESH_PROTOCOL_QUEUE_PER_ACTION", "8").start();
    create(&mesh, "slow", builtin("sleep"));
    let running = accept(&mesh[1], "slow", json!({"ms": 59_000}));
    until("it runs", || mesh[1].status()["running"] == 1);
    // A Reserve does not carry so large a body, so none is in doubt after the restart.
    let waiting = [(); 7].map(|()| accept(&mesh[2], "slow", json!({"pad": "x".repeat(100_000)})));
    mesh.agent(2).kill_and_restart();
    mesh.await_all_live();
    until("the first are queued again", || mesh.agents.iter().any(|agent| agent.status()["queued"] == 2));
    expect_words(&says(&mesh[2], 0, "activation cancel --name slow"), &["7 waiting"]);
    waiting.iter().for_each(|id| expect_words(&mesh[2].record(id).to_string(), &["cancelled before it ran"]));
    says(&mesh[2], 0, &format!("activation cancel {running}"));
}

#[test]
#[ignore = "needs Python and Node.js"]
fn the_lines_of_a_leased_run_are_read_while_it_runs_and_printed_once() {
    let mesh = with_front_door().start();
    for (name, kind, code) in [
        (
            "py",
            "python:3",
            "import time\ndef main(a):\n  print('first')\n  time.sleep(a['s'])\n  print('last')\n  return {}",
        ),
        (
            "js",
            "nodejs:20",
            "async function main(a) { console.log('first'); await new Promise(r => setTimeout(r, a.s * 1e3)); console.log('last'); return {} }",
        ),
    ] {
        create(&mesh, name, json!({"kind": kind, "code": code}));
        let said = says(&mesh[2], 0, &format!("invoke {name} --logs --result -p s=1"));
        assert_eq!(["stdout: first", "stdout: last"].map(|line| said.matches(line).count()), [1, 1], "{said}");

        let id = accept(&mesh[2], name, json!({"s": 59}));
        let tail = |namespace| mesh[2].get(&format!("/mesh/v1/namespaces/{namespace}/logs/{id}")).json();
        thread::scope(|scope| {
            let followed = scope.spawn(|| says(&mesh[1], 0, &format!("activation logs --follow {id}")));
            until("its first line is there", || tail("_")["logs"][0].is_string());
            assert!(tail("_")["runs_at"] == "n1" && tail("shop")["logs"][0].is_null());
            says(&mesh[1], 0, &format!("activation cancel {id}"));
            assert_eq!(followed.join().unwrap().matches("stdout: ").count(), 1);
        });
    }
}
