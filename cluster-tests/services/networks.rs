//! Whom a service's command reaches, and who reaches it. All addresses are those of the test's own hosts.

use std::fs;
use std::net::TcpListener;

use super::{DEPLOY, HOST, SERVER};
use crate::support::{Host, Hosts, expect_words, until};

/// Prints which of its arguments take a connection.
const CONNECT: &str = "import socket, sys
print(*[ip for ip in sys.argv[1:] if socket.socket().connect_ex((ip, 53 if '.53.' in ip else 5432)) == 0])";

/// Starts a secured mesh, and returns the command that calls `web` with a key.
fn set_up(node: &Host) -> String {
    let key = node.sh("mkdir web; embermesh init --ingress 127.0.0.1:8000 >&2; embermesh key create guest");
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
    format!("curl -sSf -m 60 -H 'X-Embermesh-Key: {}' http://{HOST}:8000", key.trim())
}

#[test]
#[ignore = "needs root"]
fn on_a_port_of_the_host_a_private_service_needs_the_operators_consent() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    node.sh("! [ -d /dev/net ] || mount -t tmpfs none /dev/net");
    let call = set_up(node);
    expect_words(&node.sh(&format!("! {DEPLOY} 2>&1")), &["pasta", "services.host_network"]);
    node.sh(&format!("{DEPLOY} --name open --public"));
    node.stop();
    node.start_with("EMBERMESH_SERVICES_HOST_NETWORK=true embermesh agent");
    node.sh(&format!("{DEPLOY}; {call}"));
}

#[test]
#[ignore = "needs root"]
fn with_pasta_a_command_opens_no_port_of_the_host_and_reaches_that_and_link_local_addresses_only_where_allowed() {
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

    let has_pasta = || node.sh("cat /proc/[0-9]*/cmdline || true").contains("--config-net");
    assert!(has_pasta());
    node.signal("KILL");
    node.wait_for_exit();
    until("pasta has ended with the agent", || !has_pasta());
    node.start_with("EMBERMESH_SERVICES_REACH=10.9.0.1/32,169.254.9.0/24,127.0.0.1/32 embermesh agent");
    expect_words(&node.sh(&call), &[&format!(r#""greeting": "{all}""#)]);
}
