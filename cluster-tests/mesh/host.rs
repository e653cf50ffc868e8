//! Agents on a bare host: defaults, how commands find them, signals, and the host's memory.

use crate::support::{Host, Hosts, expect_words, until};

/// Starts the further node `nN`, with the API on port 300N.
fn start_another(host: &Host, n: u32, flags: &str) {
    let addresses = format!("--mesh 127.0.0.1:700{n} --api 127.0.0.1:300{n}");
    host.start_with(&format!("embermesh agent --node-id n{n} --data-dir n{n} {addresses} {flags}"));
}

#[test]
#[ignore = "needs root"]
fn an_agent_needs_no_flag_and_another_joins_it_without_a_port() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.start();
    assert!(host.data_dir().join("node.toml").exists());
    start_another(host, 2, "--join 127.0.0.1");
    host.wait_for_member("n2", "live");
    assert_eq!(host.json(&["status"])["node_id"], "host1");
}

#[test]
#[ignore = "needs root"]
fn commands_find_the_hosts_node_wherever_it_listens_and_do_not_guess_among_several() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    start_another(host, 2, "");
    assert_eq!(host.json(&["status"])["node_id"], "n2");
    expect_words(&host.fails(2, &["leave"]), &["--api 127.0.0.1:3002 for n2"]);
    start_another(host, 3, "");
    host.start_with("embermesh agent --api 10.9.0.1:0 --insecure");
    assert_eq!(host.json(&["status"])["node_id"], "host1", "the standard data folder decides");
    host.signal("KILL");
    host.wait_for_exit();
    expect_words(&host.fails(2, &["status"]), &["give --api 127.0.0.1:3002 for n2, --api 127.0.0.1:3003 for n3"]);
}

#[test]
#[ignore = "needs root"]
fn sighup_ends_an_agent_cleanly_unless_it_runs_under_nohup() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.start_with("env --default-signal=HUP embermesh agent");
    start_another(host, 2, "--join 127.0.0.1");
    let n2_lists = |state| host.json(&["members", "--api", "127.0.0.1:3002"])["members"][0]["state"] == state;
    host.wait_for_member("n2", "live");
    until("n2 knows host1", || host.ok(&["members", "--api", "127.0.0.1:3002"]).contains("host1"));
    host.signal("HUP");
    host.wait_for_exit();
    until("host1 has said goodbye", || n2_lists("left"));

    host.start_with("nohup embermesh agent");
    host.signal("HUP");
    until("host1 is back", || n2_lists("live"));
    assert_eq!(host.json(&["status", "--api", "127.0.0.1"])["ready"], true);
}

#[test]
#[ignore = "needs root"]
fn agents_of_one_host_share_its_memory_and_warn_when_they_are_given_too_much() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.sh("echo 'MemTotal: 16777216 kB' > meminfo; mount --bind meminfo /proc/meminfo");
    host.start();
    start_another(host, 2, "");
    let memory_mb = |api| host.json(&["status", "--api", api])["memory_mb"].as_u64().unwrap();
    assert_eq!(["127.0.0.1", "127.0.0.1:3002"].map(memory_mb), [12 << 10, 3 << 10]);
    expect_words(&host.log(), &["2 agents share this host"]);
    start_another(host, 3, "--memory 8GiB");
    expect_words(&host.log(), &["can run out of memory", "n3 has 8", "--memory 4096MiB"]);
}
