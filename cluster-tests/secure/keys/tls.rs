//! TLS for users, and connections without a key.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::{Site, curl};
use crate::secure::{Hosts, until};
use crate::support::allow_all_files;

#[test]
#[ignore = "needs root"]
fn another_machine_needs_tls_and_trusts_the_mesh_by_pin_or_file() {
    let site = Site::secure(Hosts::ipv6(2));
    let (user, api) = (site.user(), site.node().api_addr().to_string());
    let (status, text) = curl(user, &["-u", &site.admin, &format!("http://{api}/mesh/v1/status")]);
    assert!(status == 400 && text.contains("https://"), "{status} {text}");
    assert_eq!(site.refusals("plaintext"), 1);
    assert_eq!(curl(user, &["--tls-max", "1.2", "--cacert", "ca.pem", &format!("https://{api}/livez")]).0, 200);

    let members = ["members", "--api", &api, "--auth", &site.admin];
    let (with_ca, other_pin) = (|ca| [&members[..], &["--ca", ca]].concat(), "0".repeat(64));
    user.ok(&with_ca(&site.pin));
    user.ok(&with_ca("ca.pem"));
    user.sh(&format!("SSL_CERT_FILE=ca.pem embermesh {}", members.join(" ")));
    assert!(user.fails(6, &members).contains("--ca"));
    assert!(user.fails(6, &with_ca(&other_pin)).contains("another mesh"));
    assert!(user.fails(2, &with_ca("missing.pem")).contains("missing.pem"));
    assert!(user.fails(6, &["members", "--api", &api, "--ca", &site.pin]).contains("EMBERMESH_AUTH"));
    assert!(user.fails(5, &["members", "--ca", &site.pin]).contains("https://127.0.0.1"));
    // Each command asks for the node's version before its own request.
    until("the handshakes of both commands are counted", || site.refusals("handshake") == 4);
    let with_curve = |curve| curl(user, &["--curves", curve, "--cacert", "ca.pem", &format!("https://{api}/livez")]).0;
    assert_eq!(["X25519", "P-256", "P-384"].map(with_curve), [200, 200, 0]);
}

#[test]
#[ignore = "needs root"]
fn a_command_sends_a_key_in_plain_text_only_to_its_users_own_node() {
    let site = Site::new(1);
    let (node, user) = (site.node(), site.user());
    for (listening, api) in [(user, "http://10.9.0.2:3233"), (node, "127.0.0.1:3233"), (node, "10.9.0.1:3234")] {
        let listener = listening.inside(|| TcpListener::bind(api.trim_start_matches("http://"))).unwrap();
        node.fails(5, &["members", "--api", api, "--auth", &site.admin, "--request-timeout", "1s"]);
        listener.set_nonblocking(true).unwrap();
        for request in ["GET / ", "GET /mesh"] {
            let sent = std::io::read_to_string(listener.accept().unwrap().0).unwrap();
            assert!(sent.starts_with(request) && !sent.contains("authorization"), "{sent}");
        }
    }
    node.ok(&["members", "--auth", &site.admin]);
    node.fails(6, &["members", "--auth", "wrong:key"]);
}

#[test]
#[ignore = "needs root"]
fn the_operators_certificate_is_served_and_renewed_without_a_restart() {
    let site = Site::new(1);
    let node = site.node();
    node.sh("for name in old new; do openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$name \
             -addext subjectAltName=IP:10.9.0.1 -keyout $name.key -out $name.pem; done; cp old.pem api.pem; cp new.key api.key");
    node.stop();
    let agent = "EMBERMESH_LISTEN_TLS_CERT=api.pem EMBERMESH_LISTEN_TLS_KEY=api.key embermesh agent";
    assert!(node.sh(&format!("! timeout 30 env {agent} 2>&1")).contains("api.pem can't be used"));
    node.sh("cp old.key api.key");
    node.start_with(agent);
    let serves = |certificate| curl(node, &["--cacert", certificate, "https://10.9.0.1:3233/livez"]).0 == 200;
    assert!(node.json(&["key", "create"])["ca_pin"].is_null());
    node.sh("cp new.pem api.pem");
    until("half a renewal is reported", || node.log().contains("keeps its previous certificate"));
    assert!(serves("old.pem") && !serves("new.pem"));
    node.sh("cp new.key api.key");
    until("the new certificate is served", || serves("new.pem"));
}

#[test]
#[ignore = "needs root"]
fn a_command_accepts_a_self_signed_certificate_for_its_names_and_days_and_the_pin_still_works() {
    let site = Site::new(1);
    let node = site.node();
    node.sh("make='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
             $make -subj /CN=a -addext subjectAltName=DNS:a.example,IP:10.9.0.1 -keyout named.pem -out named.pem
             $make -subj /CN=b -addext subjectAltName=DNS:a.example -keyout misnamed.pem -out misnamed.pem
             $make -subj /CN=10.9.0.1 -keyout common.pem -out common.pem
             faketime 2020-01-01 $make -subj /CN=10.9.0.1 -keyout old.pem -out old.pem");
    let members = |ca| ["members", "--api", "https://10.9.0.1:3233", "--ca", ca];
    for (file, refusal) in
        [("named.pem", ""), ("common.pem", ""), ("misnamed.pem", "subjectAltName"), ("old.pem", "xpired")]
    {
        node.stop();
        node.start_with(&format!("EMBERMESH_LISTEN_TLS_CERT={file} EMBERMESH_LISTEN_TLS_KEY={file} embermesh agent"));
        match refusal {
            "" => drop(node.ok(&members(file))),
            words => assert!(node.fails(6, &members(file)).contains(words), "{file}"),
        }
    }
    assert!(node.fails(6, &members("common.pem")).contains("--ca"));
    site.shell(&site.admin, "embermesh members");
}

#[test]
#[ignore = "needs root"]
fn the_nodes_certificate_gets_the_configured_names() {
    let site = Site::new(1);
    site.node().stop();
    site.node().start_with("EMBERMESH_LISTEN_NAMES=api.example embermesh agent");
    let call = ["--cacert", "ca.pem", "--resolve", "api.example:3233:10.9.0.1", "https://api.example:3233/livez"];
    until("the name is served", || curl(site.user(), &call).0 == 200);
}

#[test]
#[ignore = "needs root"]
fn a_user_gets_in_while_more_connections_stall_than_the_server_holds() {
    const STALLED: u64 = 4_200;
    let site = Site::new(1);
    allow_all_files();
    let beginnings: [&[u8]; 3] = [b"", b"GET / HT", &[22, 3, 1]];
    let stall = |(_, beginning)| {
        let mut stream = TcpStream::connect(site.node().api_addr()).unwrap();
        stream.write_all(beginning).unwrap();
        stream
    };
    let _stalled: Vec<_> = (0..STALLED).zip(beginnings.into_iter().cycle()).map(stall).collect();
    site.shell(&site.admin, "embermesh action create hello builtin:echo; embermesh invoke hello");
    until("the surplus is closed", || site.refusals("evicted") + site.refusals("handshake") >= STALLED - 2_048);
}

#[test]
#[ignore = "needs root"]
fn a_revoked_key_does_not_keep_its_connection_by_calling_public_routes() {
    let site = Site::new(1);
    let mut stream = site.node().inside(|| TcpStream::connect("10.9.0.1:3233")).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    let key = BASE64_STANDARD.encode(&site.admin);
    write!(stream, "GET /livez HTTP/1.1\r\nHost: a\r\nAuthorization: Basic {key}\r\n\r\n").unwrap();
    stream.read_exact(&mut [0]).unwrap();
    site.node().ok(&["key", "revoke", &site.admin]);
    write!(stream, "GET /livez HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    assert_eq!(std::io::read_to_string(stream).unwrap().matches("200 OK").count(), 2);
}
