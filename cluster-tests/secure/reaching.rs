//! `join` checks that the issuer and the new host reach each other, before the token is spent.

use std::net::{TcpListener, UdpSocket};

use super::troubles::expect_one_mesh;
use super::{members, trust_of};
use crate::support::{Host, Hosts, expect_words, until};

fn token_of(issuer: &Host) -> String {
    issuer.ok(&["token", "--quiet"]).trim().to_owned()
}

#[test]
#[ignore = "needs root"]
fn join_names_each_closed_port_and_leaves_no_member_and_the_same_token_works_once_they_are_open() {
    let hosts = Hosts::new(2);
    let ([first], second) = (members(&hosts), hosts.host(2));
    let (token, before) = (token_of(first), trust_of(first));
    let join = ["join", "10.9.0.1", &token];
    for (walled, rule, words) in [
        (second, "-p tcp --dport 7411 -j DROP", ["at 10.9.0.2:7411", "Open TCP port 7411 at 10.9.0.2"]),
        (second, "-p udp --dport 7411 -j DROP", ["at 10.9.0.2:7411", "Open UDP port 7411 at 10.9.0.2"]),
        // The usual firewall, which lets only answers in.
        (second, "-m conntrack --ctstate NEW -j REJECT", ["refused", "Open TCP and UDP port 7411"]),
        (first, "-p udp --dport 7411 -j DROP", ["do not reach the issuer at 10.9.0.1:7411", "UDP port"]),
    ] {
        walled.sh(&format!("iptables -A INPUT {rule}"));
        expect_words(&second.fails(5, &join), &words);
        walled.sh("iptables -F");
        assert_eq!(trust_of(first), before);
        second.sh("! ls embermesh/agent.toml && ! ls embermesh/member && ! ls embermesh/trust/credentials.json");
    }
    let taken = second.inside(|| UdpSocket::bind(second.mesh_addr())).unwrap();
    expect_words(&second.fails(1, &join), &["can't listen on 10.9.0.2:7411", "--mesh"]);
    drop(taken);

    // Nothing but the mesh port has to be open.
    for host in [first, second] {
        host.sh("iptables -A INPUT -p udp ! --dport 7411 -j DROP");
    }
    second.ok(&join);
    expect_one_mesh(first, second);
}

#[test]
#[ignore = "needs root"]
fn a_host_behind_nat_joins_only_with_its_outer_address_and_waits_for_its_port_to_be_forwarded() {
    let hosts = Hosts::new(3);
    let ([first], inner, router) = (members(&hosts), hosts.host(2), hosts.host(3));
    inner.move_behind(router);
    let token = token_of(first);
    let said = inner.fails(5, &["join", "10.9.0.1", &token]);
    expect_words(&said, &["at 10.8.0.2:7411", "NAT", "--advertise", "sees it as 10.9.0.3"]);
    router.forward("tcp", 17411);
    let line = format!("embermesh join 10.9.0.1 {token} --advertise 10.9.0.3:17411 --foreground --wait 1m");
    std::thread::scope(|scope| {
        scope.spawn(|| inner.start_with(&line));
        until("the joiner waits", || inner.log().contains("Open UDP port 17411 at 10.9.0.3"));
        router.forward("udp", 17411);
    });
    expect_one_mesh(first, inner);
}

#[test]
#[ignore = "needs root"]
fn an_issuer_with_both_families_admits_only_an_address_of_the_family_that_its_peers_use() {
    let hosts = Hosts::new(2);
    let (first, second) = (hosts.host(1), hosts.host(2));
    first.sh("ip addr add fd09::1/64 dev eth0 nodad");
    second.sh("ip addr add fd09::2/64 dev eth0 nodad");
    first.ok(&["init", "--mesh", "[::]:7411", "--advertise", "10.9.0.1"]);
    let token = token_of(first);
    let said = second.fails(2, &["join", "[fd09::1]", &token]);
    expect_words(&said, &["at [fd09::2]:7411", "family", "10.9.0.1:7411"]);
    // Of a name with both families, the address counts that the members can use.
    second.sh("printf 'fd09::1 issuer\\n10.9.0.1 issuer\\n' > names; mount --bind names /etc/hosts");
    second.ok(&["join", "issuer", &token]);
    assert_eq!(second.json(&["status"])["mesh_addr"], "10.9.0.2:7411");
    first.wait_for_member("host2", "live");
}

#[test]
#[ignore = "needs root"]
fn an_issuer_dials_back_only_for_a_valid_token_and_takes_no_other_listener_for_the_joiner() {
    let hosts = Hosts::new(3);
    let ([first], second, other) = (members(&hosts), hosts.host(2), hosts.host(3));
    let tcp = other.inside(|| TcpListener::bind(other.mesh_addr())).unwrap();
    let udp = other.inside(|| UdpSocket::bind(other.mesh_addr())).unwrap();
    tcp.set_nonblocking(true).and(udp.set_nonblocking(true)).unwrap();
    let was_dialled = || [tcp.accept().is_ok(), udp.recv(&mut [0]).is_ok()];
    let (valid, expired) = (token_of(first), first.ok(&["token", "-q", "--ttl", "1ms"]));
    second.fails(6, &["join", "10.9.0.1", &expired, "--advertise", "10.9.0.3"]);
    assert_eq!(was_dialled(), [false; 2]);
    expect_words(&second.fails(5, &["join", "10.9.0.1", &valid, "--advertise", "10.9.0.3"]), &["TCP and UDP port"]);
    assert_eq!(was_dialled(), [true; 2]);
}

#[test]
#[ignore = "needs root"]
fn a_member_starts_by_its_join_line_although_nobody_reaches_it() {
    let hosts = Hosts::new(2);
    let [first, second] = members(&hosts);
    second.stop();
    second.sh("iptables -A INPUT -p udp -j DROP");
    second.ok(&["join", "10.9.0.1"]);
    second.stop();
    second.ok(&["join", "10.9.0.1", &token_of(first)]);
}
