//! Ordinary troubles of real hosts. With each, a secured mesh works or says what is wrong.

use super::{join, join_unchecked, members};
use crate::support::network::ip;
use crate::support::{Host, Hosts, expect_words, until};

/// Each host runs an action that was made on the other.
#[track_caller]
pub(super) fn expect_one_mesh(a: &Host, b: &Host) {
    for (maker, caller) in [(a, b), (b, a)] {
        maker.wait_for_member(&caller.name, "live");
        maker.ok(&["action", "create", &maker.name, "builtin:echo"]);
        until("the action runs on the other host", || caller.run(&["invoke", &maker.name]).status.success());
        assert_eq!(maker.json(&["status", "--node", &caller.name])["node_id"], caller.name);
        until("no problem is left", || maker.json(&["status"])["problems"].is_null());
    }
}

/// Waits until `status` and the log tell a problem with these words.
#[track_caller]
fn expect_problem(host: &Host, words: &[&str]) {
    let tells = |text: String| text.lines().any(|line| words.iter().all(|word| line.contains(word)));
    until(&format!("{} tells of {words:?}", host.name), || tells(host.log()) && tells(host.ok(&["status"])));
}

#[test]
#[ignore = "needs root"]
fn a_node_keeps_its_id_and_its_mesh_when_its_host_gets_another_name() {
    let hosts = Hosts::new(2);
    let [first, second] = members(&hosts);
    second.sh("echo renamed.example > /proc/sys/kernel/hostname");
    second.stop();
    second.start();
    expect_one_mesh(first, second);
    assert_eq!(first.member_state("renamed"), None);
}

#[test]
#[ignore = "needs root and faketime"]
fn hosts_whose_clocks_are_a_day_off_join_and_work_and_doctor_tells_the_offsets() {
    let hosts = Hosts::new(3);
    let [first, behind, ahead] = [1, 2, 3].map(|n| hosts.host(n));
    let library = first.sh("faketime -m -f +0 printenv LD_PRELOAD || true");
    assert!(!library.is_empty(), "a wrong clock needs the package faketime");
    first.ok(&["init"]);
    for (host, offset) in [(behind, "-1450m"), (ahead, "+1450m")] {
        let clock = format!("LD_PRELOAD='{}' FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1", library.trim());
        host.sh(&format!(
            "export {clock}; embermesh join 10.9.0.1 {}; embermesh status",
            first.ok(&["token", "--quiet"]).trim()
        ));
        first.wait_for_member(&host.name, "live");
    }
    expect_one_mesh(behind, ahead);
    expect_words(&first.ok(&["doctor"]), &["host2 is 24h", "m behind", "host3 is 24h", "m ahead", "timedatectl"]);
    // The later change wins, although its node's clock is two days earlier.
    behind.ok(&["action", "update", "host3", "-p", "by", "the-late-clock"]);
    until("the change arrives", || ahead.ok(&["action", "get", "host3", "-o", "json"]).contains("the-late-clock"));
    // A node is still a member after its clock was set back.
    ahead.stop();
    first.wait_for_member("host3", "left");
    ahead.start();
    first.wait_for_member("host3", "live");
}

#[test]
#[ignore = "needs root"]
fn hosts_with_ipv6_only_form_a_mesh() {
    let hosts = Hosts::ipv6(2);
    // The kernel prefers a temporary address, which would be gone after a reboot.
    hosts.host(2).sh("cd /proc/sys/net/ipv6/conf/eth0; echo 2 > use_tempaddr; echo 0 > accept_dad");
    hosts.host(2).sh("ip addr change fd09::2/64 dev eth0 nodad mngtmpaddr; ip addr | grep temporary");
    let [first, second] = members(&hosts);
    assert_eq!(second.json(&["status"])["mesh_addr"], "[fd09::2]:7411");
    expect_one_mesh(first, second);
    second.ok(&["doctor"]);
}

/// Closes the mesh port of one of two hosts, from before the join.
fn both_sides_name_the_closed_port(protocol: &str, walled: usize) {
    let hosts = Hosts::new(2);
    let (first, second, walled) = (hosts.host(1), hosts.host(2), hosts.host(walled));
    walled.sh(&format!("iptables -A INPUT -p {protocol} --dport 7411 -j DROP"));
    first.ok(&["init"]);
    join_unchecked(first, second);
    let port = format!("{protocol} port 7411 at {}", walled.ip);
    for host in [first, second] {
        expect_problem(host, &[&port]);
        assert!(!host.ok(&["status"]).contains(if protocol == "UDP" { "TCP port" } else { "UDP port" }));
    }
    expect_words(&second.sh("! embermesh doctor"), &["FAILED", &port]);
    walled.sh("iptables -F");
    expect_one_mesh(first, second);
}

#[test]
#[ignore = "needs root"]
fn both_sides_name_the_udp_port_that_the_first_host_has_closed() {
    both_sides_name_the_closed_port("UDP", 1);
}

#[test]
#[ignore = "needs root"]
fn both_sides_name_the_udp_port_that_the_joining_host_has_closed() {
    both_sides_name_the_closed_port("UDP", 2);
}

#[test]
#[ignore = "needs root"]
fn both_sides_name_the_tcp_port_that_the_joining_host_has_closed() {
    both_sides_name_the_closed_port("TCP", 2);
}

#[test]
#[ignore = "needs root"]
fn join_names_the_tcp_port_that_the_first_host_has_closed() {
    let hosts = Hosts::new(2);
    let [first] = members(&hosts);
    first.sh("iptables -A INPUT -p tcp --dport 7411 -j REJECT");
    let said = hosts.host(2).sh(&format!("! embermesh join 10.9.0.1 {} 2>&1", first.ok(&["token", "--quiet"]).trim()));
    expect_words(&said, &["TCP port 7411", "10.9.0.1"]);
}

#[test]
#[ignore = "needs root"]
fn each_kind_of_wrong_join_is_told_in_the_log_and_in_status() {
    let hosts = Hosts::new(2);
    let ([first], stranger) = (members(&hosts), hosts.host(2));
    stranger.start_with("embermesh agent --insecure --mesh 10.9.0.2 --join 10.9.0.1");
    first.stop();
    // A closed port, no host, a node of another mesh, and the other address family.
    let seeds = ["10.9.0.2:7412", "10.9.0.99:7411", "10.9.0.2:7411", "[fd09::2]:7411"];
    first.start_with(&format!("embermesh agent --join '{}'", seeds.join(",")));
    for (seed, cause) in seeds.into_iter().zip(["refused", "reaches no node", "reaches no node", "family"]) {
        expect_problem(first, &[&format!("--join {seed}"), cause]);
    }
    expect_problem(stranger, &["--join 10.9.0.1:7411", "reaches no node of this mesh"]);
}

#[test]
#[ignore = "needs root"]
fn with_two_interfaces_init_names_the_other_and_join_takes_the_one_towards_its_peer() {
    let hosts = Hosts::new(2);
    let (first, second) = (hosts.host(1), hosts.host(2));
    // Each host's default route leads to a network that the other is not on.
    for (n, host) in [(1, first), (2, second)] {
        ip(&format!("link add uplink{n} up type bridge"));
        host.plug(&format!("uplink{n}"), "eth1", &format!("10.{n}.0.1/24"));
        host.sh("ip route add default dev eth1");
    }
    expect_words(&first.sh("embermesh init 2>&1"), &["uses 10.1.0.1 (eth1)", "--mesh 10.9.0.1:7411"]);
    first.stop();
    first.ok(&["init", "--mesh", "10.9.0.1:7411"]);
    assert_eq!(first.json(&["status"])["api_addr"], "10.9.0.1:3233");
    join(first, second);
    assert_eq!(second.json(&["status"])["mesh_addr"], "10.9.0.2:7411");
    expect_one_mesh(first, second);
}

#[test]
#[ignore = "needs root"]
fn a_host_behind_nat_is_told_to_forward_its_port_and_then_works() {
    let hosts = Hosts::new(3);
    let ([first], inner, router) = (members(&hosts), hosts.host(2), hosts.host(3));
    inner.move_behind(router);
    join_unchecked(first, inner);
    for host in [first, inner] {
        expect_problem(host, &["TCP port 7411 at 10.8.0.2", "NAT", "--advertise"]);
    }
    router.forward("tcp", 17411);
    router.forward("udp", 17411);
    inner.stop();
    inner.ok(&["join", "10.9.0.1", "--advertise", "10.9.0.3:17411"]);
    until("the outer address is known", || first.ok(&["members"]).contains("10.9.0.3:17411"));
    expect_one_mesh(first, inner);
}
