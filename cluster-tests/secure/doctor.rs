//! `embermesh doctor` on healthy hosts and on broken ones.

use std::net::TcpListener;

use serde_json::Value;

use super::members;
use crate::support::{Host, Hosts, expect_words, program, until};

/// Runs a line that ends in `doctor …`. Returns the findings of one check at one level, with their mends.
#[track_caller]
fn findings(host: &Host, line: &str) -> impl Fn(&str, &str) -> String + use<> {
    let ran = host.command("sh").args(["-c", &format!("{line} --json")]).output().unwrap();
    let report: Value = serde_json::from_slice(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"));
    let all = report["findings"].as_array().unwrap().clone();
    let ok = all.iter().all(|finding| finding["level"] != "failed");
    assert_eq!((report["ok"].as_bool(), ran.status.code()), (Some(ok), Some(i32::from(!ok))), "{report}");
    assert!(all.iter().all(|finding| (finding["level"] == "ok") == finding["mend"].is_null()), "{report}");
    println!("{report:#}");
    move |check, level| {
        all.iter().filter(|it| it["check"] == check && it["level"] == level).map(Value::to_string).collect()
    }
}

#[test]
#[ignore = "needs root"]
fn a_healthy_host_passes_every_check_with_and_without_a_node() {
    let hosts = Hosts::new(3);
    let ([member, _], bare) = (members(&hosts), hosts.host(3));
    let (running, absent) = (findings(member, "embermesh doctor"), findings(bare, "embermesh doctor --join 10.9.0.1"));
    for check in ["ports", "clocks", "engine", "rights", "mtu", "disk"] {
        for found in [&running, &absent] {
            assert!(!found(check, "ok").is_empty() && found(check, "failed").is_empty(), "{check}");
        }
    }
    expect_words(&running("mtu", "ok"), &["full-sized packets reach"]);
    expect_words(&running("trust", "ok"), &["valid until"]);
    expect_words(&running("trust", "warning"), &["host1 is the only issuer", "add-issuer", "backup"]);
    member.ok(&["trust", "add-issuer", "host2"]);
    assert_eq!(findings(member, "embermesh doctor")("trust", "warning"), "");
    expect_words(&absent("node", "warning"), &["no node runs", "embermesh init"]);
    assert_eq!(bare.sh("ls -A"), "", "doctor leaves nothing");
}

#[test]
#[ignore = "needs root"]
fn each_fault_of_a_host_is_told_with_its_mend() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.start();
    host.sh("ip link set eth0 mtu 900; mkdir full; mount -t tmpfs -o size=64k,mode=755 none full
             head -c 65536 /dev/zero > full/filler; touch -d '+25 hours' full");
    let line = "DOCKER_HOST=$HOME/no.sock embermesh doctor --data-dir full --engine docker --join 10.9.0.1:9";
    let found = findings(host, line);
    expect_words(&found("ports", "failed"), &["TCP port 7411", "UDP port 7411", "TCP port 3233", "ss -", "10.9.0.1:9"]);
    expect_words(&found("clocks", "warning"), &["before the node's files", "timedatectl"]);
    expect_words(&found("engine", "failed"), &["no.sock", "systemctl start docker"]);
    expect_words(&found("rights", "warning"), &["chmod 700"]);
    expect_words(&found("mtu", "warning"), &["MTU of 900", "ip link set eth0"]);
    expect_words(&found("disk", "failed"), &["No space", "store.retention_bytes"]);
    expect_words(
        &findings(host, "EMBERMESH_NODE_IDD=x embermesh doctor")("settings", "failed"),
        &["EMBERMESH_NODE_ID"],
    );

    program::copy_to(&host.home.join("program"));
    host.sh("chmod 755 .. .; touch root.sock");
    let nobody = "DOCKER_HOST=$HOME/root.sock setpriv --reuid 65534 --regid 65534 --clear-groups ./program";
    let found = findings(host, &format!("{nobody} doctor --data-dir new --engine docker"));
    expect_words(&found("rights", "failed"), &["user 65534 can't write", "--data-dir", "usermod -aG docker"]);
    host.sh("mkdir own; touch own/store.redb; chown 65534 own");
    let found = findings(host, &format!("{nobody} doctor --data-dir own --engine docker"));
    expect_words(&found("rights", "warning"), &["store.redb", "chown -R 65534"]);
}

#[test]
#[ignore = "needs root"]
fn what_would_stop_init_is_told_before() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    let _taken = ["10.9.0.1:7411", "127.0.0.1:3233"].map(|at| host.inside(|| TcpListener::bind(at)).unwrap());
    let found = findings(host, "EMBERMESH_NODE_ID='N 1' embermesh doctor --request-timeout 100ms");
    expect_words(&found("ports", "failed"), &["TCP port 7411 at 10.9.0.1", "TCP port 3233 at 127.0.0.1"]);
    expect_words(&found("settings", "failed"), &["N 1"]);
}

#[test]
#[ignore = "needs root"]
fn a_path_that_loses_full_sized_packets_is_found() {
    let hosts = Hosts::new(2);
    let [first, second] = members(&hosts);
    // Like a tunnel that drops large packets silently.
    second.sh("iptables -A INPUT -i eth0 -m length --length 1401:65535 -j DROP");
    expect_words(
        &findings(first, "embermesh doctor")("mtu", "failed"),
        &["host2", "full-sized ones are lost", "mtu 1400"],
    );
}

#[test]
#[ignore = "needs root"]
fn a_seed_that_is_gone_is_no_failure_of_a_node_with_peers() {
    let hosts = Hosts::new(2);
    let [_, second] = members(&hosts);
    second.stop();
    second.start_with("embermesh agent --join 10.9.0.1:9");
    until("doctor warns", || findings(second, "embermesh doctor")("ports", "warning").contains("10.9.0.1:9"));
}
