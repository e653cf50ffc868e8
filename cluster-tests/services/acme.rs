//! Certificates from pebble, the ACME server that Let's Encrypt has made for tests.

use std::fs;

use serde_json::json;

use super::{DEPLOY, SERVER};
use crate::support::{Host, Hosts, expect_words, until};

/// Starts the CA, for which all names lead to `target`. It checks by TLS on `tls_port`, and by HTTP on port 443.
fn start_ca(host: &Host, target: &Host, tls_port: u16, validity_s: u32) {
    let settings = json!({"pebble": {
        "listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "ca.crt", "privateKey": "ca.key",
        "tlsPort": tls_port, "httpPort": 443, "certificateValidityPeriod": validity_s,
    }});
    fs::write(host.home.join("pebble.json"), settings.to_string()).unwrap();
    host.sh(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={} -keyout ca.key -out ca.crt
         pebble-challtestsrv -defaultIPv4 {} -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' > dns.log 2>&1 &
         PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json -dnsserver 127.0.0.1:8053 > ca.log 2>&1 &
         curl -sSk --retry 60 --retry-delay 1 --retry-connrefused https://127.0.0.1:15000/roots/0 > root.crt",
        host.ip, target.ip
    ));
}

fn enrol(node: &Host, line: &str, ca: &Host) {
    node.sh(&format!(
        "SSL_CERT_FILE={}/ca.crt {line} --acme https://{}:14000/dir; mkdir web",
        ca.home.display(),
        ca.ip
    ));
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
}

/// Whether a client that trusts the CA gets the node's answer for a private service.
fn serves(node: &Host, name: &str, ca: &Host) -> bool {
    ca.sh(&format!("curl -s -m 60 --cacert root.crt --connect-to ::{}: https://{name} || true", node.ip))
        .contains("is private")
}

fn logged(ca: &Host, words: &str) -> usize {
    fs::read_to_string(ca.home.join("ca.log")).unwrap().matches(words).count()
}

#[test]
#[ignore = "needs root, Python and pebble"]
fn one_node_orders_what_all_serve_and_another_takes_over_when_it_is_killed_during_an_order() {
    let hosts = Hosts::new(4);
    let [first, second, front, ca] = hosts.all() else { panic!() };
    start_ca(ca, front, 443, 90 * 86_400);
    enrol(first, "embermesh init", ca);
    let join = || first.sh("embermesh token | head -n 1").trim().to_owned();
    enrol(second, &join(), ca);
    front.sh(&format!("{} --ingress 0.0.0.0:443", join()));
    first.wait_for_member("host3", "live");
    second.wait_for_member("host1", "live");
    let said = second.sh(&format!("embermesh limits set guest --domains example; {DEPLOY} --host a.example 2>&1"));
    assert!(said.contains("https://a.example\n") && serves(second, "a.example", ca), "{said}");
    until("all serve it", || serves(first, "a.example", ca) && serves(front, "a.example", ca));
    assert_eq!(logged(ca, "Issued certificate"), 1);
    let plain = ca.sh(&format!("curl -si -m 60 --connect-to ::{}: http://a.example/b", first.ip));
    expect_words(&plain, &["location: https://a.example/b"]);
    let shown = front.sh("embermesh secret list; embermesh export");
    assert!(!shown.contains("certificate.") && !shown.contains("PRIVATE KEY"), "{shown}");
    let stored = || String::from_utf8_lossy(&fs::read(front.data_dir().join("store.redb")).unwrap()).into_owned();
    until("it is stored", || stored().contains(".secret.certificate."));
    assert!(!stored().contains("PRIVATE KEY"));

    // The CA's check hangs, which holds the order open.
    ca.sh("iptables -A OUTPUT -p tcp --dport 443 -j DROP");
    second.sh(&format!("{DEPLOY} --host b.example > /dev/null 2>&1 &"));
    until("the CA checks the host", || logged(ca, "Pulled a task") == 2);
    first.signal("KILL");
    ca.sh("iptables -F");
    until("another node has ordered it", || serves(front, "b.example", ca));
    assert_eq!(logged(ca, "Issued certificate"), 2);

    second.signal("KILL");
    front.signal("KILL");
    front.wait_for_exit();
    front.start();
    assert!(serves(front, "b.example", ca));
}

#[test]
#[ignore = "needs root, Python and pebble"]
fn after_a_failed_check_the_other_challenge_serves_for_the_order_and_its_renewal() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    start_ca(node, node, 1, 20);
    enrol(node, "embermesh init", node);
    let said = node.sh(&format!("embermesh limits set guest --domains example; {DEPLOY} --host a.example 2>&1"));
    assert!(!said.contains("warning") && serves(node, "a.example", node), "{said}");
    let serial =
        || node.sh("openssl s_client -connect 127.0.0.1:443 -servername a.example | openssl x509 -noout -serial");
    let first = serial();
    until("it is renewed", || serial() != first);
    assert_eq!(logged(node, "set INVALID by completed challenge"), 1);
}

#[test]
#[ignore = "needs root, Python and pebble"]
fn deploy_and_doctor_show_why_a_host_that_leads_elsewhere_gets_no_certificate() {
    let hosts = Hosts::new(2);
    let [node, ca] = hosts.all() else { panic!() };
    start_ca(ca, ca, 443, 86_400);
    enrol(node, "embermesh init", ca);
    node.sh("embermesh limits set guest --domains example");
    for line in [&format!("{DEPLOY} --host a.example 2>&1"), "embermesh doctor || true"] {
        expect_words(&node.sh(line), &["got no certificate for a.example", "Failed to connect", "The next try is at"]);
    }
    assert_eq!(
        logged(ca, "validate w/ HTTP"),
        3,
        "only the first try falls back to HTTP, and pebble checks three times"
    );
}

#[test]
#[ignore = "needs root, Python and pebble"]
fn a_restored_mesh_serves_the_certificate_of_its_backup_and_orders_none() {
    let hosts = Hosts::new(3);
    let [lost, restored, ca] = hosts.all() else { panic!() };
    start_ca(ca, lost, 443, 90 * 86_400);
    enrol(lost, "embermesh init", ca);
    lost.sh(&format!("embermesh limits set guest --domains example; {DEPLOY} --host a.example"));
    assert!(serves(lost, "a.example", ca));
    lost.sh("embermesh backup ../saved --password-file ../password");
    lost.stop();
    // The name still leads to the lost host, so no order could succeed.
    enrol(restored, "embermesh restore ../saved --password-file ../password", ca);
    until("it serves the host", || serves(restored, "a.example", ca));
    assert_eq!(logged(ca, "Issued certificate"), 1);
}
