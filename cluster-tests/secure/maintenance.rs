//! Rotation, renewal, issuers, backup and restore.

use super::load::{CREATE, Caller, under_load};
use super::{Hosts, all_live, join, secured, trust_of, until};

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
    let pin = restored.json(&["eject", "host1"])["new_ca_pin"].clone();
    until("the member follows the new CA", || trust_of(member)["ca_pin"] == pin);
    assert!(restored.fails(4, &["eject", "host2"]).contains("itself"));
    restored.ok(&["trust", "add-issuer", "host3"]);
    restored.stop();
    assert!(restored.fails(1, &["restore", "../identity"]).contains("newer backup"));

    join(member, newcomer);
    all_live(&hosts.all()[2..]);
    Caller::on(newcomer).lease_from(member);
}
