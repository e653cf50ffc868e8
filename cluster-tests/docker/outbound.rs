//! Functions that are given a network.

use std::net::TcpListener;
use std::process::Command;

use serde_json::json;

use super::engine::{DockerMesh, Image, docker};
use super::stock::StockImage;
use crate::support::user::User;
use crate::support::{expect_words, until};

const CONNECTS: &str = "import os, socket
def main(args):
    if args: socket.create_connection((args['ip'], args['port']), 30).close()
    return {'at': os.environ['__EMBERMESH_CONTAINER']}
";

#[test]
#[ignore = "needs Docker and Python"]
fn a_function_reaches_its_database_only_while_the_operator_allows_it_and_is_told_what_it_lacks() {
    let python = Image::build("python.sh", "outbound", &[]);
    let images = format!("{{python = \"{}\"}}", python.0);
    let mut mesh = DockerMesh::with(1, |node| {
        node.set("EMBERMESH_DOCKER_IMAGES", &images).set("EMBERMESH_DOCKER_OUTBOUND", "guest")
    });
    let restart = |mesh: &mut DockerMesh, key: &'static str, value: &str| {
        mesh.agent(1).settings = mesh[1].settings.clone().set(key, value);
        mesh.agent(1).kill_and_restart();
        until("adoption is over", || mesh[1].containers().iter().all(|container| container["state"] == "warm"));
    };
    for (name, asks) in [("plain", false), ("asks", true)] {
        let annotations = json!([{"key": "outbound", "value": asks}]);
        mesh[1].create(name, &json!({"exec": {"kind": "python:3", "code": CONNECTS}, "annotations": annotations}));
    }
    until("a cell without a network is ready", || mesh[1].status()["cells"] == 1);
    mesh[1].run("asks", &json!({}));
    let host = docker(&["network", "inspect", "-f", "{{(index .IPAM.Config 0).Gateway}}", &mesh.place.cluster]);
    let listener = TcpListener::bind((host.as_str(), 0)).unwrap();
    let database = json!({"ip": host, "port": listener.local_addr().unwrap().port()});
    expect_words(mesh[1].invoke("plain", &database).error(), &["unreachable", "-a outbound=true"]);
    expect_words(mesh[1].invoke("asks", &database).error(), &["services.reach"]);

    restart(&mut mesh, "EMBERMESH_SERVICES_REACH", &host);
    let connected = mesh[1].run("asks", &database).result;
    restart(&mut mesh, "EMBERMESH_DOCKER_OUTBOUND", "*");
    assert_eq!(mesh[1].run("asks", &database).result, connected, "it is adopted with its network");
    restart(&mut mesh, "EMBERMESH_DOCKER_OUTBOUND", "other");
    expect_words(mesh[1].invoke("asks", &database).error(), &["docker.outbound"]);
    let user = User::of(&mesh);
    user.saves("asks.py", CONNECTS);
    expect_words(&user.types(0, "embermesh deploy asks.py"), &["gets no network"]);
}

/// Runs in a new network, and links it to that of the process `$0`. Prints which of its two addresses that process reaches.
const NEIGHBOUR: &str = r#"ip link add far up type veth peer name near netns $0
for net in 169.254.9 192.0.2; do
    ip addr add $net.9/24 dev far
    nsenter -t $0 -n ip addr add $net.1/24 dev near
done
nsenter -t $0 -n ip link set near up
python3 -c 'import socket, subprocess, sys
server = socket.create_server(("", 5432))
subprocess.run(sys.argv[1:])' nsenter -t $0 -n python3 -c 'import socket
print(*[ip for ip in ["169.254.9.9", "192.0.2.9"] if socket.socket().connect_ex((ip, 5432)) == 0])'"#;

#[test]
#[ignore = "needs Docker, Python and root"]
fn a_blackbox_function_of_an_open_mesh_reaches_link_local_addresses_only_where_allowed() {
    let image = StockImage::serving("link-local");
    for (reach, reached) in [("10.0.0.5/32", "192.0.2.9\n"), ("169.254.9.9/32", "169.254.9.9 192.0.2.9\n")] {
        let mesh = DockerMesh::with(1, |node| node.set("EMBERMESH_SERVICES_REACH", reach));
        mesh[1].create("own", &json!({"exec": {"kind": "blackbox", "image": image.name()}}));
        mesh[1].run("own", &json!({}));
        let name = mesh.docker.name(mesh[1].containers()[0]["container_id"].as_str().unwrap());
        let pid = docker(&["inspect", "-f", "{{.State.Pid}}", &name]);
        let ran = Command::new("unshare").args(["--net", "sh", "-ec", NEIGHBOUR, &pid]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&ran.stdout), reached, "{ran:?}");
    }
}
