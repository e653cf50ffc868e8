//! Hosts that get another address. One that was detected is detected again, and one that was given is not.

use std::fs;

use super::troubles::expect_one_mesh;
use super::{all_live, members};
use crate::support::network::ip;
use crate::support::{Host, Hosts, expect_words, until};

fn readdress(host: &Host, address: &str) {
    host.sh(&format!("ip addr flush dev eth0; ip addr add {address}/24 dev eth0"));
}

/// Waits until the host's commands reach its node, and that has this address for peers and users.
#[track_caller]
fn expect_at(host: &Host, ip: &str) {
    until(&format!("{} serves at {ip}", host.name), || {
        let status = host.run(&["status", "-o", "json"]).stdout;
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap_or_default();
        status["mesh_addr"] == format!("{ip}:7411") && status["api_addr"] == format!("{ip}:3233")
    });
}

#[track_caller]
fn expect_seen_at(host: &Host, ip: &str) {
    let is_live = |line: &str| line.contains(&format!("{ip}:7411")) && line.contains("live");
    until(&format!("{} has a live member at {ip}", host.name), || host.ok(&["members"]).lines().any(is_live));
}

fn wait_until_saved(host: &Host, peer: &str) {
    let saved = || fs::read_to_string(host.data_dir().join("peers")).unwrap_or_default();
    until("the peer's address is saved", || saved().contains(&format!("{peer}:7411")));
}

#[test]
#[ignore = "needs root"]
fn a_member_starts_at_the_hosts_new_address_and_gets_a_certificate_for_it() {
    let hosts = Hosts::new(2);
    let (first, second) = (hosts.host(1), hosts.host(2));
    let key = first.json(&["init"])["api_key"].as_str().unwrap().to_owned();
    super::join(first, second);
    second.stop();
    readdress(second, "10.9.0.22");
    assert!(!String::from_utf8_lossy(&second.run(&["doctor"]).stdout).contains("at 10.9.0.2:"));
    second.start_with("embermesh agent --secured");
    expect_at(second, "10.9.0.22");
    expect_one_mesh(first, second);
    // Unlike a pin, a CA's file makes the client check the address.
    let call = ["status", "--api", "https://10.9.0.22:3233", "--ca", "embermesh/trust/ca.pem", "--auth", &key];
    until("the certificate has the new address", || first.run(&call).status.success());
}

#[test]
#[ignore = "needs root"]
fn the_running_node_that_all_joined_by_follows_its_address_and_is_found_also_after_their_restarts() {
    let hosts = Hosts::new(3);
    let [first, second] = members(&hosts);
    wait_until_saved(first, "10.9.0.2");
    readdress(first, "10.9.0.11");
    expect_at(first, "10.9.0.11");
    expect_seen_at(second, "10.9.0.11");
    expect_one_mesh(first, second);
    wait_until_saved(second, "10.9.0.11");
    second.stop();
    second.start();
    super::join(first, hosts.host(3));
    all_live(hosts.all());
}

#[test]
#[ignore = "needs root"]
fn a_node_that_boots_before_its_network_serves_on_loopback_and_settles_on_no_other_interface() {
    let hosts = Hosts::new(2);
    let [first, second] = members(&hosts);
    ip("link add elsewhere up type bridge");
    second.plug("elsewhere", "docker0", "172.17.0.1/16");
    for (line, address) in [("agent", "10.9.0.22"), ("join 10.9.0.1 --foreground", "10.9.0.2")] {
        second.stop();
        second.sh("ip addr flush dev eth0");
        second.start_with(&format!("nohup embermesh {line}"));
        expect_at(second, "127.0.0.1");
        second.sh("ip addr add 10.7.0.2/24 dev eth0");
        expect_at(second, "10.7.0.2");
        second.signal("HUP");
        second.sh(&format!("ip addr add {address}/24 dev eth0"));
        expect_at(second, address);
        expect_seen_at(first, address);
        second.sh("grep '^mesh = \"10.9.0.2:7411\"' embermesh/agent.toml");
    }
}

#[test]
#[ignore = "needs root"]
fn a_mesh_that_was_made_without_a_network_leaves_loopback_once_there_is_one() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.sh("ip addr flush dev eth0");
    expect_words(&host.sh("embermesh init 2>&1"), &["on loopback until"]);
    readdress(host, "10.9.0.1");
    expect_at(host, "10.9.0.1");
}

#[test]
#[ignore = "needs root"]
fn an_agent_with_a_watchdog_leaves_its_start_at_the_new_address_to_the_service_manager() {
    let hosts = Hosts::new(1);
    let [host] = members(&hosts);
    host.stop();
    host.start_with("(sh -c 'WATCHDOG_USEC=30000000 WATCHDOG_PID=$$ exec embermesh agent' || echo exit code $?)");
    readdress(host, "10.9.0.11");
    until("the agent fails", || host.log().contains("exit code 1"));
    host.start();
    expect_at(host, "10.9.0.11");
}

#[test]
#[ignore = "needs root"]
fn a_given_address_that_is_gone_is_an_error_until_init_is_repeated_without_it() {
    let hosts = Hosts::new(2);
    for (host, flag, new) in [(hosts.host(1), "--mesh", "10.9.0.11"), (hosts.host(2), "--api", "10.9.0.22")] {
        let old = host.ip.to_string();
        host.ok(&["init", flag, &old]);
        host.stop();
        // It stays given.
        host.ok(&["init"]);
        host.stop();
        readdress(host, new);
        expect_words(&host.fails(1, &["agent"]), &[&format!("{old} is not an address of this host"), flag, "`join`"]);
        host.ok(&["init"]);
        expect_at(host, new);
        readdress(host, &old);
        expect_at(host, &old);
    }
}

#[test]
#[ignore = "needs root"]
fn a_saved_address_that_is_not_noted_as_detected_is_replaced_only_by_another_init() {
    let hosts = Hosts::new(1);
    let [host] = members(&hosts);
    host.stop();
    host.sh("grep '^# Detected' embermesh/agent.toml; sed -i '/^# Detected/d' embermesh/agent.toml");
    readdress(host, "10.9.0.11");
    expect_words(&host.fails(1, &["agent"]), &["10.9.0.1 is not an address of this host"]);
    host.ok(&["init"]);
    expect_at(host, "10.9.0.11");
}
