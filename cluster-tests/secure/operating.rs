//! Commands for other nodes, in a secured mesh and in an open one.

use std::fs;

use serde_json::Value;

use super::{all_live, members};
use crate::support::{Host, Hosts, expect_words, until};

/// One field of each node's result.
fn of_all(host: &Host, command: &str, field: &str) -> Vec<Value> {
    let answer = host.json(&[command, "--all-nodes"]);
    answer["nodes"].as_array().unwrap().iter().map(|node| node["result"][field].clone()).collect()
}

fn one_host_operates_all([first, second, third]: [&Host; 3]) {
    assert_eq!(of_all(first, "status", "node_id"), ["host1", "host2", "host3"]);
    expect_words(&first.fails(3, &["drain", "--node", "host9"]), &["host9", "embermesh members"]);

    second.ok(&["action", "create", "hello", "builtin:echo"]);
    second.ok(&["invoke", "hello"]);
    assert_eq!(first.json(&["drain", "--node", "host2"])["drained"], true);
    assert_eq!(of_all(first, "status", "draining"), [false, true, false]);
    second.fails(5, &["invoke", "hello"]);
    third.wait_for_member("host2", "draining");
    second.ok(&["undrain"]);
    second.ok(&["invoke", "hello"]);
    third.wait_for_member("host2", "live");

    first.sh("embermesh watch --all-nodes > all 2>&1 & embermesh watch --node host3 > one 2>&1 &");
    let saw = |file: &str, host: &Host| {
        let events = fs::read_to_string(first.home.join(file)).unwrap_or_default();
        events.lines().any(|event| event.contains(&host.name) && event.contains("undrained"))
    };
    until("the watchers see their nodes", || {
        assert_eq!(of_all(first, "drain", "drained"), [true; 3]);
        first.ok(&["undrain", "--all-nodes"]);
        [first, second, third].iter().all(|host| saw("all", host)) && saw("one", third)
    });
    assert!(!saw("one", first) && !saw("one", second));

    first.ok(&["leave", "--node", "host3"]);
    third.wait_for_exit();
    first.wait_for_member("host3", "left");
    first.ok(&["leave", "--all-nodes"]);
    second.wait_for_exit();
    first.wait_for_exit();
}

#[test]
#[ignore = "needs root"]
fn one_host_drains_watches_and_ends_the_nodes_of_a_secured_mesh() {
    let hosts = Hosts::new(3);
    one_host_operates_all(members(&hosts));
}

#[test]
#[ignore = "needs root"]
fn one_host_drains_watches_and_ends_the_nodes_of_an_open_mesh() {
    let hosts = Hosts::new(3);
    // Their APIs are on loopback, out of each other's reach.
    for host in hosts.all() {
        host.start_with(&format!("embermesh agent --insecure --mesh {} --join 10.9.0.1", host.ip));
    }
    all_live(hosts.all());
    one_host_operates_all([1, 2, 3].map(|n| hosts.host(n)));
}

#[test]
#[ignore = "needs root"]
fn a_dead_node_is_forgotten_everywhere_and_may_come_back() {
    let hosts = Hosts::new(3);
    let [first, second, third] = members(&hosts);
    let keeps_address = || fs::read_to_string(second.data_dir().join("peers")).is_ok_and(|it| it.contains("10.9.0.3"));
    until("the address is saved", keeps_address);
    for live in ["host1", "host3"] {
        expect_words(&first.fails(4, &["forget", live]), &["is live", "leave --node"]);
    }
    third.signal("KILL");
    first.wait_for_member("host3", "dead");
    second.wait_for_member("host3", "dead");
    expect_words(&first.fails(5, &["status", "--all-nodes"]), &["host3 did not answer"]);
    first.ok(&["forget", "host3"]);
    until("the address is dropped", || !keeps_address());
    assert_eq!(of_all(second, "status", "node_id"), ["host1", "host2"]);
    first.fails(3, &["forget", "host3"]);
    third.start();
    second.wait_for_member("host3", "live");
}

#[test]
#[ignore = "needs root"]
fn a_leave_whose_hand_over_keeps_failing_is_given_up_with_its_cause() {
    let hosts = Hosts::new(2);
    let [with_records, with_code] = members(&hosts);
    for host in hosts.all() {
        host.sh("iptables -A INPUT -p tcp --dport 7411 -j REJECT --reject-with tcp-reset");
    }
    with_records.sh("embermesh action create hello builtin:echo; embermesh invoke hello; embermesh leave");
    with_code.sh("echo 'def main(args): return args' > a.py; embermesh action create a a.py; embermesh leave");
    assert_eq!(with_code.json(&["status"])["ready"], false);
    with_code.ok(&["undrain"]);
    assert_eq!(with_code.json(&["status"])["ready"], true, "undrain calls a leave off");
    with_code.ok(&["leave"]);
    for (host, what) in [(with_records, "its activation records in 5 tries"), (with_code, "its code in 5 tries")] {
        until("the leave is given up", || host.log().contains(what));
        expect_words(&host.ok(&["status"]), &["`leave` failed", what, "--force"]);
        until("the node serves again", || host.json(&["status"])["ready"] == true);
    }
    for host in hosts.all() {
        host.sh("iptables -F");
    }
    with_records.ok(&["leave"]);
    with_records.wait_for_exit();
    expect_words(&with_code.ok(&["activation", "list"]), &["hello"]);
}
