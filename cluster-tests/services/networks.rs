//! Whom a container of the process engine reaches, and who reaches it. All addresses are those of the test's own hosts.

use std::fs;
use std::net::TcpListener;

use serde_json::{Value, json};

use super::{DEPLOY, HOST, SERVER};
use crate::support::{Host, Hosts, expect_words, until};

/// Prints which of its arguments take a connection.
const CONNECT: &str = "import socket, sys
print(*[ip for ip in sys.argv[1:] if socket.socket().connect_ex((ip, 53 if '.53.' in ip else 5432)) == 0])";

/// Starts a secured mesh, and returns the command that calls `web` with a key. A test may wrap the agent in `bin`.
fn set_up(node: &Host) -> String {
    let key =
        node.sh("mkdir web; PATH=bin:$PATH embermesh init --ingress 127.0.0.1:8000 >&2; embermesh key create guest");
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
    format!("curl -sSf -m 60 -H 'X-Embermesh-Key: {}' http://{HOST}:8000", key.trim())
}

#[test]
#[ignore = "needs root"]
fn on_a_port_of_the_host_a_private_service_needs_the_operators_consent() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    node.sh(r#"mkdir bin; printf '#!/bin/sh\nexec setpriv --bounding-set -net_admin %s "$@"' $(command -v embermesh) > bin/embermesh
               chmod +x bin/embermesh"#);
    let call = set_up(node);
    expect_words(&node.sh(&format!("! {DEPLOY} 2>&1")), &["network namespace", "services.host_network"]);
    expect_words(&node.sh("embermesh doctor || true"), &["no network of their own"]);
    node.sh(&format!("{DEPLOY} --name open --public"));
    node.stop();
    node.start_with("EMBERMESH_SERVICES_HOST_NETWORK=true bin/embermesh agent");
    node.sh(&format!("{DEPLOY}; {call}"));
}

#[test]
#[ignore = "needs root"]
fn a_command_opens_no_port_of_the_host_and_reaches_that_and_link_local_addresses_only_where_allowed() {
    let hosts = Hosts::new(2);
    let (node, other) = (hosts.host(1), hosts.host(2));
    let _databases = [node, other].map(|host| host.inside(|| TcpListener::bind("0.0.0.0:5432").unwrap()));
    let _resolver = other.inside(|| TcpListener::bind("0.0.0.0:53").unwrap());
    other.sh("for ip in 9.9 53.1 53.2; do ip addr add 169.254.$ip/32 dev eth0; done");
    node.sh("ip route add default via 10.9.0.2; mkdir -p /run/systemd/resolve
             echo nameserver 169.254.53.1 > /run/systemd/resolve/resolv.conf");
    let call = set_up(node);
    fs::write(node.home.join("web/connect.py"), CONNECT).unwrap();
    let (ports, all) = (node.sh("ss -Hltn | wc -l"), "10.9.0.2 169.254.53.1 10.9.0.1 169.254.9.9 169.254.77.1");
    node.sh(&format!(
        "embermesh deploy web --port 80 --run 'GREETING=$(python3 connect.py {all} 127.0.0.1 169.254.53.2) python3 server.py'"
    ));
    expect_words(&node.sh(&call), &[r#""greeting": "10.9.0.2 169.254.53.1""#]);
    assert_eq!(node.sh("ss -Hltn | wc -l"), ports);

    node.stop();
    node.start_with("EMBERMESH_SERVICES_REACH=10.9.0.1/32,169.254.9.0/24,127.0.0.1/32 embermesh agent");
    expect_words(&node.sh(&call), &[&format!(r#""greeting": "{all}""#)]);
}

#[test]
#[ignore = "needs root"]
fn a_function_in_its_own_network_sees_another_machine_as_the_host_does() {
    let hosts = Hosts::new(2);
    let (node, other) = (hosts.host(1), hosts.host(2));
    for (host, n, udp_port) in [(node, 1, 53), (other, 2, 7000)] {
        fs::write(host.home.join("far.py"), include_str!("far.py")).unwrap();
        host.sh(&format!("ip addr add fd09::{n}/64 dev eth0 nodad; python3 far.py {udp_port} > log 2>&1 &"));
        until("the server listens", || !host.sh("ss -Hlun").is_empty());
    }
    other.sh("for tool in iptables ip6tables; do $tool -A INPUT -p tcp --dport 7003 -j DROP; done");
    node.sh("echo 0 0 > /proc/sys/net/ipv4/ping_group_range; mkdir -p /run/systemd/resolve
             echo nameserver 127.0.0.1 > /run/systemd/resolve/resolv.conf; embermesh init; embermesh deploy far.py");
    let expected = json!({
        "half closed": true, "many": true, "reset": "ECONNRESET", "unused": "ECONNREFUSED", "silent": "waits",
        "datagram": true, "unused datagram": "ECONNREFUSED", "ping": true, "resolver": true, "same port": true,
    });
    for ip in ["10.9.0.2", "fd09::2"] {
        assert_eq!(result(node, &format!("far -p ip={ip}")), expected, "{ip}");
    }
}

const GUARDED: &str = "import ctypes, os, socket
kept = socket.create_server(('127.0.0.1', 9000))
def main(args):
    ips = '10.9.0.2 10.9.0.1 127.0.0.1 169.254.9.9 172.17.0.2'.split()
    return {'reaches': sum(socket.socket().connect_ex((ip, 5432)) == 0 for ip in ips), 'unshares': ctypes.CDLL(None).unshare(0) == 0}
";

#[test]
#[ignore = "needs root"]
fn a_function_of_a_secured_mesh_has_its_own_network_and_a_filter_for_system_calls() {
    let hosts = Hosts::new(3);
    let node = hosts.host(1);
    let _databases =
        Vec::from_iter(hosts.all().iter().map(|host| host.inside(|| TcpListener::bind("0.0.0.0:5432").unwrap())));
    hosts.host(2).sh("ip addr add 169.254.9.9/32 dev eth0");
    hosts.host(3).sh("ip addr add 172.17.0.2/16 dev eth0");
    node.plug("hub", "guests", "172.17.0.1/16");
    fs::write(node.home.join("one.py"), GUARDED).unwrap();
    node.sh("ip route add default via 10.9.0.2; embermesh init; embermesh deploy one.py; embermesh deploy one.py --name two");
    let guarded = json!({"reaches": 1, "unshares": false});
    assert_eq!([&result(node, "one"), &result(node, "two")], [&guarded; 2], "each has the port to itself");
}

#[test]
#[ignore = "needs root"]
fn a_private_service_answers_its_own_namespace_without_a_key_and_takes_nobody_for_localhost() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    let call = set_up(node);
    fs::write(node.home.join("ask.py"), super::siblings::ASKS).unwrap();
    node.sh(&format!("{DEPLOY}; embermesh deploy ask.py; embermesh deploy ask.py --name /lab/ask"));
    expect_words(&node.sh(&call), &[r#""client": "169.254.77.3""#]);
    assert_eq!(
        ["ask", "/lab/ask"].map(|name| result(node, &format!("{name} -p path=/web"))["status"].clone()),
        [200, 404]
    );
    node.sh("embermesh deploy web --name front --run 'curl -f $EMBERMESH_SERVICES/web && exec python3 server.py'");
}

#[test]
#[ignore = "needs root"]
fn a_service_finds_its_address_on_an_interface_that_has_a_carrier() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    let call = set_up(node);
    node.sh("embermesh deploy web --run 'GREETING=$(hostname -I; ip link show eth0) python3 server.py'");
    expect_words(&node.sh(&call), &["192.0.0.2", "LOWER_UP"]);
}

#[track_caller]
fn result(node: &Host, arguments: &str) -> Value {
    serde_json::from_str(&node.sh(&format!("embermesh invoke --result {arguments}"))).unwrap()
}
