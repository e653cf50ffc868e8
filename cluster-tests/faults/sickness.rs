//! Half-alive nodes in secured meshes, made sick by real firewalls, signals and files.

use crate::secure::members;
use crate::support::{Host, Hosts, SOON, expect_words, until, within};

/// One container in the mesh, and limits far above what the tests use.
fn deploy_single(at: &Host) {
    at.ok(&["limits", "set", "guest", "--invocations-per-minute", "100000", "--containers", "20"]);
    at.ok(&["action", "create", "single", "builtin:echo", "--instances", "1"]);
}

/// Returns the host that has the action's container, and the two others.
fn owner_first(mut hosts: [&Host; 3]) -> [&Host; 3] {
    hosts.iter().for_each(|host| serves(host, "single"));
    hosts.sort_by_key(|host| !host.ok(&["containers"]).contains("single"));
    hosts
}

/// Waits for one call to succeed, and expects the next ones to.
#[track_caller]
fn serves(host: &Host, action: &str) {
    until(&format!("{} serves {action}", host.name), || host.run(&["invoke", action]).status.success());
    (0..10).for_each(|_| drop(host.ok(&["invoke", action])));
}

fn get(host: &Host, path: &str) -> String {
    host.sh(&format!(
        "curl -s -w ' status %{{http_code}}' -u \"$(cat embermesh/trust/host.key)\" {}{path}",
        host.api_addr()
    ))
}

#[track_caller]
fn finds(at: &Host, node: &Host, cause: &str) {
    let series = format!("embermesh_ailments{{node=\"{}\",cause=\"{cause}\"}} 1", node.name);
    // A starved node has to report itself, and other tests take part of the little time that it gets.
    let limit = if cause == "starved" { 3 * SOON } else { SOON };
    within(limit, &format!("{} has {series}", at.name), || get(at, "/metrics").contains(&series).then_some(()));
}

#[track_caller]
fn all_recover(hosts: [&Host; 3], action: &str) {
    for host in hosts {
        hosts.iter().for_each(|other| host.wait_for_member(&other.name, "live"));
    }
    for host in hosts {
        until("no ailment is left", || !host.ok(&["members", "-o", "json"]).contains("ailments"));
        until("it is ready", || get(host, "/readyz").ends_with("status 200"));
        serves(host, action);
    }
}

#[test]
#[ignore = "needs root"]
fn the_peers_of_a_node_with_a_closed_port_serve_and_it_is_not_ready() {
    let hosts = Hosts::new(3);
    let all = members(&hosts);
    deploy_single(all[0]);
    let [sick, healthy @ ..] = owner_first(all);
    sick.sh("iptables -A INPUT -p tcp --dport 7411 -j DROP");
    for host in healthy {
        host.wait_for_member(&sick.name, "sick");
        finds(host, sick, "unreachable");
        serves(host, "single");
        assert!(get(host, "/readyz").ends_with("status 200"));
    }
    expect_words(&healthy[0].sh("embermesh members 2>&1"), &["sick", "TCP to it fails"]);
    finds(sick, sick, "cut-off");
    expect_words(&get(sick, "/readyz"), &["is cut off", "status 503"]);
    sick.sh("iptables -F");
    all_recover(all, "single");
}

#[test]
#[ignore = "needs root"]
fn the_peers_of_a_node_that_receives_nothing_serve_its_single_instance() {
    let hosts = Hosts::new(3);
    let all = members(&hosts);
    deploy_single(all[0]);
    let [sick, healthy @ ..] = owner_first(all);
    sick.sh("iptables -A INPUT -i eth0 -j DROP");
    for host in healthy {
        until("it counts no longer", || host.member_state(&sick.name).is_some_and(|state| state != "live"));
        serves(host, "single");
    }
    sick.sh("iptables -F");
    all_recover(all, "single");
}

#[test]
#[ignore = "needs root"]
fn a_node_whose_gossip_does_not_leave_is_the_only_one_that_is_not_ready() {
    let hosts = Hosts::new(3);
    let all = members(&hosts);
    deploy_single(all[0]);
    let [sick, healthy @ ..] = owner_first(all);
    healthy.iter().for_each(|host| drop(host.sh(&format!("iptables -A INPUT -p udp -s {} -j DROP", sick.ip))));
    finds(sick, sick, "cut-off");
    for host in healthy {
        serves(host, "single");
        assert!(get(host, "/readyz").ends_with("status 200"));
    }
    healthy.iter().for_each(|host| drop(host.sh("iptables -F")));
    all_recover(all, "single");
}

#[test]
#[ignore = "needs root"]
fn with_one_broken_link_all_nodes_share_one_instance_through_a_peer() {
    let hosts = Hosts::new(3);
    let all = members(&hosts);
    deploy_single(all[0]);
    let [owner, far, relay] = owner_first(all);
    owner.sh(&format!("iptables -A INPUT -s {0} -j DROP; iptables -A OUTPUT -d {0} -j DROP", far.ip));
    finds(far, owner, "relayed");
    finds(owner, far, "relayed");
    expect_words(&far.sh("embermesh members 2>&1"), &[&format!("{} relays", relay.name)]);
    for host in all {
        serves(host, "single");
        assert!(get(host, "/readyz").ends_with("status 200"));
    }
    assert!(!far.ok(&["containers"]).contains("single"));
    owner.sh("iptables -F");
    all_recover(all, "single");
}

#[test]
#[ignore = "needs root"]
fn a_starved_node_is_named_and_its_peers_do_without_it() {
    // A starved agent can't keep up with the tests' quicker gossip, so its report would come very late.
    let hosts = Hosts::new(3).with_default_times();
    let all = members(&hosts);
    deploy_single(all[0]);
    let [sick, healthy @ ..] = owner_first(all);
    let hold = "embermesh __hold $(cut -d' ' -f2 embermesh/agent.lock) starve";
    sick.sh(&format!("touch starves; (while [ -e starves ]; do sleep 0.1; done | {hold}) > /dev/null 2>&1 &"));
    for host in healthy {
        finds(host, sick, "starved");
        serves(host, "single");
    }
    until("the instance has moved", || {
        healthy
            .iter()
            .any(|host| host.run(&["invoke", "single"]).status.success() && host.ok(&["containers"]).contains("single"))
    });
    // A starved node may miss heartbeats, and counts as dead until its next one.
    let finding = format!("{} gets less than 5 % of a processor", sick.name);
    within(3 * SOON, "doctor fails and names it", || {
        let doctor = healthy[0].run(&["doctor"]);
        (!doctor.status.success() && String::from_utf8_lossy(&doctor.stdout).contains(&finding)).then_some(())
    });
    sick.sh("rm starves");
    all_recover(all, "single");
}

#[test]
#[ignore = "needs root"]
fn a_broken_interpreter_costs_no_call_and_a_broken_function_makes_no_node_sick() {
    let hosts = Hosts::new(3);
    let all @ [sick, healthy, _] = members(&hosts);
    sick.sh("printf 'def main(args):\\n    return {}\\n' > good.py; echo 'import os; os._exit(1)' > bad.py");
    sick.ok(&["action", "create", "bad", "bad.py"]);
    (0..5).for_each(|_| assert!(!sick.run(&["invoke", "bad"]).status.success()));
    assert!(!sick.ok(&["members", "-o", "json"]).contains("ailments"));

    // Each host has mounts of its own.
    let path = "import os, sys; print(os.path.realpath(sys.executable))";
    sick.sh(&format!("for python in $(which -a python3 python); do $python -c '{path}'; done | sort -u > pythons"));
    sick.sh("xargs -n 1 mount --bind /bin/false < pythons");
    for name in ["one", "two", "three", "four", "five", "six"] {
        sick.ok(&["action", "create", name, "good.py"]);
        sick.ok(&["invoke", name]);
    }
    finds(healthy, sick, "runtime");
    expect_words(&healthy.sh("! embermesh doctor"), &["the python interpreter of host1 does not start"]);
    sick.sh("xargs -n 1 umount --lazy < pythons");
    all_recover(all, "one");
}
