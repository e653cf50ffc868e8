//! The Kubernetes manifest's command lines, on hosts that stand in for pods.

use super::all_live;
use crate::support::{Hosts, expect_words};

const MANIFEST: &str = include_str!("../../deploy/kubernetes/embermesh.yaml");

#[test]
#[ignore = "needs root"]
fn the_manifests_commands_form_a_mesh_on_ipv6_only_and_again_when_all_pods_have_new_addresses() {
    let hosts = Hosts::ipv6(2);
    let args = MANIFEST.lines().filter_map(|line| line.trim().strip_circumfix("- args: [", ']'));
    let args: Vec<_> = args.map(|args| args.replace(',', "").replace("/invite", "..")).collect();
    let join = MANIFEST.split_once("EMBERMESH_JOIN, value: ").unwrap().1.split(' ').next().unwrap();
    let start = |n: usize| hosts.host(n).start_with(&format!("EMBERMESH_JOIN={join} embermesh {}", args[n - 1]));
    for prefix in ["fd09::1:", "fd09::2:"] {
        let names = format!("{prefix}1 first.embermesh.svc.cluster.local\n{prefix}1 {join}\n{prefix}2 {join}");
        for (n, pod) in (1..).zip(hosts.all()) {
            pod.sh(&format!("ip addr flush dev eth0; ip addr add {prefix}{n}/64 dev eth0 nodad"));
            // Only in the pod's own mount namespace.
            pod.sh(&format!("echo '{names}' > names; mount --bind names /etc/hosts"));
        }
        start(1);
        hosts.host(1).sh("[ -e ../token ] || embermesh token create --quiet > ../token");
        start(2);
        all_live(hosts.all());
        let (first, member) = (hosts.host(1), hosts.host(2));
        assert_eq!(first.json(&["status", "--node", "host2"])["mesh_addr"], format!("[{prefix}2]:7411"));
        first.stop();
        member.stop();
    }
}

#[test]
#[ignore = "needs root"]
fn the_log_of_the_first_container_has_neither_a_key_nor_a_token() {
    let hosts = Hosts::new(2);
    let pod = hosts.host(1);
    pod.start_with("unshare --pid --fork --mount-proc embermesh init --foreground");
    let log = pod.log();
    expect_words(&log, &["CA pin:", "embermesh token", "embermesh key create guest --rights administer"]);
    assert!(!log.contains("API key:") && !log.contains("EMBER1-"), "{log}");

    let pod = hosts.host(2);
    pod.start_with("unshare --pid --fork --mount-proc embermesh init --foreground --output json");
    let log = pod.log();
    assert!(log.contains("ca_pin") && !log.contains("api_key") && !log.contains("EMBER1-"), "{log}");
}
