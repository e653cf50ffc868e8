//! Hosts on which someone has tried an open agent, before they come to a mesh.

use super::{Host, Hosts, all_live, join};
use crate::support::expect_words;

fn try_out(host: &Host, script: &str) {
    host.start();
    host.sh(script);
    host.stop();
}

#[test]
#[ignore = "needs root"]
fn what_was_tried_out_on_a_host_replaces_nothing_in_the_mesh_that_it_joins() {
    let hosts = Hosts::new(3);
    let [issuer, tried, idle] = hosts.all() else { unreachable!() };
    issuer.ok(&["init"]);
    issuer.ok(&["action", "create", "site", "builtin:echo", "-p", "from", "mesh"]);
    issuer.ok(&["backup", "../identity"]);
    let line = issuer.ok(&["token"]);
    let join_args = Vec::from_iter(line.split_whitespace().skip(1));

    // Only a tombstone is left, which would delete the mesh's action.
    try_out(tried, "embermesh action create site builtin:echo; embermesh action delete site");
    for args in [&join_args[..], &["restore", "../identity", "--yes"]] {
        expect_words(&tried.fails(1, args), &["would replace", "embermesh export", "--data-dir"]);
    }
    tried.sh("mv embermesh aside");
    tried.ok(&join_args);

    try_out(idle, "embermesh action list");
    join(issuer, idle);
    all_live(hosts.all());
    for host in hosts.all() {
        assert_eq!(host.json(&["invoke", "site", "--result"])["echo"]["from"], "mesh");
    }
}
