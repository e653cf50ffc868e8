//! Rotation, renewal, issuers, backup and restore.

use super::load::{CREATE, Caller, under_load};
use super::{Hosts, all_live, join, secured, trust_of, until};
use crate::support::expect_words;

#[test]
#[ignore = "needs root"]
fn no_call_fails_while_keys_rotate_and_all_certificates_renew() {
    let hosts = Hosts::new(5);
    secured(hosts.all());
    hosts.host(1).ok(&CREATE);
    hosts.all()[1..].iter().for_each(|host| Caller::on(host).lease_from(hosts.host(1)));
    under_load(hosts.all(), || {
        for rotating in &hosts.all()[..3] {
            let before: Vec<_> = hosts.all().iter().map(trust_of).collect();
            rotating.ok(&["rotate", "--certificates"]);
            for (host, before) in hosts.all().iter().zip(before) {
                until("the node has a new key and certificate", || {
                    let now = trust_of(host);
                    ["gossip_key_id", "certificate_serial"].iter().all(|field| now[field] != before[field])
                });
            }
        }
    });
    all_live(hosts.all());
}

#[test]
#[ignore = "needs root"]
fn a_lost_issuer_is_replaced_from_a_backup_and_then_by_a_second_issuer() {
    let hosts = Hosts::new(4);
    let [lost, restored, member, newcomer] = hosts.all() else { unreachable!() };
    lost.ok(&["init"]);
    join(lost, member);
    lost.wait_for_member("host3", "live");
    lost.ok(&CREATE);
    assert!(member.fails(4, &["backup", "identity"]).contains("no issuer"));
    lost.ok(&["backup", "../identity"]);
    assert!(lost.fails(4, &["backup", "../identity"]).contains("--overwrite"));
    lost.ok(&["rotate"]);
    lost.signal("KILL");

    restored.ok(&["restore", "../identity"]);
    all_live(&hosts.all()[1..3]);
    let before = trust_of(restored)["ca_pin"].clone();
    expect_words(&restored.fails(4, &["eject", "host1"]), &["replaces the mesh's CA", "--yes"]);
    expect_words(&restored.sh("! echo n | script -qec 'embermesh eject host1' /dev/null"), &["Go on?"]);
    assert_eq!(trust_of(restored)["ca_pin"], before, "the CA is replaced only after a yes");
    let pin = restored.json(&["eject", "host1", "--yes"])["new_ca_pin"].clone();
    until("the member follows the new CA", || trust_of(member)["ca_pin"] == pin);
    assert!(restored.fails(4, &["eject", "host2"]).contains("itself"));
    restored.ok(&["trust", "add-issuer", "host3"]);
    restored.stop();
    assert!(restored.fails(1, &["restore", "../identity"]).contains("newer backup"));

    join(member, newcomer);
    all_live(&hosts.all()[2..]);
    Caller::on(newcomer).lease_from(member);
}

#[test]
#[ignore = "needs root"]
fn a_restore_names_the_keys_that_it_may_revive_asks_first_and_drops_the_lost_issuers_address() {
    let hosts = Hosts::new(2);
    let [lost, restored] = hosts.all() else { unreachable!() };
    let key = lost.json(&["init"])["api_key"].as_str().unwrap().split(':').next().unwrap().to_owned();
    lost.ok(&["backup", "../identity"]);
    lost.ok(&["key", "revoke", &key]);
    lost.stop();
    let refused = restored.sh("! echo n | script -qec 'embermesh restore ../identity' /dev/null");
    expect_words(&refused, &["Go on?", "nothing was restored"]);
    assert!(!restored.data_dir().exists());
    expect_words(&restored.sh("embermesh restore ../identity 2>&1"), &["revoked", &key, "left out: 10.9.0.1:7411"]);
    restored.sh("! grep 10.9.0.1 embermesh/agent.toml");
    expect_words(
        &restored.sh("echo y | script -qec 'embermesh eject host1' /dev/null"),
        &["host1 is ejected", "new CA"],
    );
}

#[test]
#[ignore = "needs root"]
fn a_member_restarts_by_its_init_line_on_a_full_disk() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    host.sh("mkdir embermesh; mount -n -t tmpfs -o size=16m,mode=700 none embermesh; embermesh init");
    host.ok(&CREATE);
    host.sh("kill $(tr -dc 0-9 < embermesh/agent.lock); flock embermesh/agent.lock true");
    host.sh("! cat /dev/zero > embermesh/ballast");
    host.sh("embermesh init; embermesh members");
}

#[test]
#[ignore = "needs root and Python"]
fn a_script_ejects_a_live_node_with_a_volume_only_with_yes() {
    let hosts = Hosts::new(2);
    let [issuer, member] = hosts.all() else { unreachable!() };
    issuer.ok(&["init"]);
    join(issuer, member);
    issuer.wait_for_member("host2", "live");
    issuer.sh("mkdir web; touch web/a; embermesh deploy web --volume --require node=host2 --run 'python3 -m http.server $PORT'");
    expect_words(&issuer.fails(4, &["eject", "host2"]), &["the volume of guest/web", "--yes"]);
    issuer.ok(&["eject", "host2", "--yes"]);
}
