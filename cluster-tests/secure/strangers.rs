//! What somebody on the network can see and do.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};

use serde_json::Value;

use super::capture::{Capture, TCP, UDP};
use super::load::{ACTION, CREATE, Caller, PAYLOAD};
use super::{Hosts, all_live, join, secured, trust_of, until};

#[test]
#[ignore = "needs root and tcpdump"]
fn the_bridge_shows_no_payload_name_or_key_and_its_recording_is_refused() {
    let hosts = Hosts::new(5);
    let capture = Capture::start(&hosts);
    let first = hosts.host(1);
    let made = first.json(&["init", "--cluster", "confidential-mesh", "--uses", "4"]);
    let (token, api_key) = (made["token"].as_str().unwrap(), made["api_key"].as_str().unwrap());
    for host in &hosts.all()[1..] {
        host.ok(&["join", "10.9.0.1", token]);
    }
    all_live(hosts.all());
    first.ok(&CREATE);
    hosts.all()[1..].iter().for_each(|host| Caller::on(host).lease_from(first));
    let recording = capture.finish(&hosts);

    let stored: Value =
        serde_json::from_slice(&fs::read(first.data_dir().join("trust/credentials.json")).unwrap()).unwrap();
    let gossip_key = &stored["state"]["gossip_key"]["secret"];
    assert!(!recording.shows(serde_json::from_value::<[u8; 32]>(gossip_key.clone()).unwrap()));
    let secrets =
        [PAYLOAD, ACTION, "confidential", "embermesh", "BEGIN ", &token[85..], api_key, &gossip_key.to_string()];
    for secret in hosts.all().iter().map(|host| host.name.as_str()).chain(secrets) {
        assert!(!recording.shows(secret), "the capture shows `{secret}`");
    }

    let (at, mut node) = (first.mesh_addr(), Caller::on(first));
    let (conversations, before) = (recording.sent_to(at, TCP), node.refusals("handshake"));
    assert!(conversations.len() >= 12, "each peer has joined and called");
    for segments in conversations.values().take(50) {
        let mut stream = TcpStream::connect(at).unwrap();
        stream.write_all(&segments.concat()).and_then(|()| stream.read_to_end(&mut Vec::new())).ok();
    }
    until("each conversation is refused", || node.refusals("handshake") >= before + conversations.len().min(50));
    let (senders, socket) = (recording.sent_to(at, UDP), UdpSocket::bind("0.0.0.0:0").unwrap());
    assert_eq!(senders.len(), 4);
    for datagram in senders.values().flat_map(|datagrams| datagrams.iter().rev().take(5)) {
        let before = node.refusals("datagram_replayed");
        socket.send_to(datagram, at).unwrap();
        until("the datagram is refused", || node.refusals("datagram_replayed") > before);
    }
    Caller::on(hosts.host(2)).invoke();
}

#[test]
#[ignore = "needs root"]
fn no_token_an_old_token_and_an_ejected_certificate_are_refused_and_counted() {
    let hosts = Hosts::new(5);
    let [first, second, third, ejected, stranger] = hosts.all() else { unreachable!() };
    let used = secured(&hosts.all()[..3])["token"].as_str().unwrap().to_owned();
    ejected.ok(&["join", "10.9.0.1", &used]);
    let refusals = |host, reason| Caller::on(host).refusals(reason);

    let (expired, revoked) = (first.ok(&["token", "-q", "--ttl", "1ms"]), first.ok(&["token", "create", "-q"]));
    let guessed = format!("{}{}", &revoked[..85], "0".repeat(32));
    assert!(stranger.fails(6, &["join", "10.9.0.1", &guessed]).contains("unknown"));
    assert_eq!(first.json(&["token", "list"])["tokens"].as_array().unwrap().len(), 1);
    first.ok(&["token", "revoke", &revoked]);
    for (token, why) in [(&used, "has been used"), (&expired, "has expired"), (&revoked, "revoked")] {
        assert!(stranger.fails(6, &["join", "10.9.0.1", token]).contains(why));
    }
    let foreign = stranger.json(&["init", "--join", "10.9.0.1"]);
    until("another mesh's gossip is refused", || refusals(first, "datagram_key") > 0);
    let told = stranger.fails(6, &["join", "10.9.0.1", foreign["token"].as_str().unwrap(), "--data-dir", "other"]);
    assert!(told.contains("another mesh"), "{told}");
    assert_eq!(refusals(first, "token"), 4, "a token's secret is not sent to another CA's node");

    all_live(&hosts.all()[..4]);
    first.ok(&CREATE);
    Caller::on(ejected).lease_from(second);
    assert!(second.fails(4, &["eject", "host4"]).contains("host1"));
    assert!(first.fails(3, &["eject", "host9"]).contains("no member"));
    first.ok(&["eject", "host4"]);
    ejected.stop();
    ejected.start_with("embermesh agent --join 10.9.0.2,10.9.0.3");
    for member in [first, second, third] {
        member.wait_for_member("host4", "left");
        until("the certificate is refused", || refusals(member, "ejected") > 0);
        assert_ne!(trust_of(member)["gossip_key_id"], trust_of(ejected)["gossip_key_id"]);
        assert_eq!(member.member_state("host5"), None);
    }
    assert!(ejected.log().contains("was ejected from the mesh"));
    assert_eq!(ejected.json(&["status"])["ready"], false);

    ejected.stop();
    ejected.fails(5, &["join", "10.9.0.1:7", &expired]);
    ejected.fails(2, &["join", "10.9.0.1", "EMBER1-cut"]);
    join(first, ejected);
    all_live(&hosts.all()[..4]);
}

#[test]
#[ignore = "needs root"]
fn gossip_alone_can_not_stop_a_node_by_using_its_id() {
    let hosts = Hosts::new(3);
    let [_, original, copy] = hosts.all() else { unreachable!() };
    secured(&hosts.all()[..2]);
    copy.sh("mkdir embermesh; cp -a ../host2/embermesh/trust ../host2/embermesh/node.toml embermesh");
    copy.sh("iptables -A INPUT -p tcp -j DROP");
    copy.start_with("embermesh agent --mesh 10.9.0.3:7411 --join 10.9.0.1");
    until("the node doubts the gossip", || original.log().contains("shows no certificate"));
    trust_of(original);
    copy.sh("iptables -F INPUT");
    original.wait_for_exit();
}
