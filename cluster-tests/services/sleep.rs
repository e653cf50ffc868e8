//! A service in real swap, with the processes that hold its network.

use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;

use serde_json::{Value, json};

use super::{SERVER, Site, read_until};
use crate::support::swap::Swap;
use crate::support::{Plan, SOON, Settings, until};

/// Makes the server large and slow to start. It sends a database its own cgroups, and then the first bytes that it gets from there.
const PROLOGUE: &str = "import os, socket, threading, time
time.sleep(2)
held = os.urandom(200 << 20)
database = socket.create_connection(('169.254.77.1', DATABASE))
database.sendall(open('/proc/self/cgroup', 'rb').read() + b'\\n')
threading.Thread(target=lambda: database.sendall(database.recv(5))).start()
";

fn networks_cgroup(database: &mut TcpStream) -> PathBuf {
    let cgroups = read_until(database, "\n\n");
    let path_after = |mark| cgroups.lines().find_map(|line| Some(line.split_once(mark)?.1));
    match path_after(":memory:") {
        Some(path) => format!("/sys/fs/cgroup/memory{path}-network").into(),
        None => format!("/sys/fs/cgroup{}-network", path_after("0::").unwrap()).into(),
    }
}

#[test]
#[ignore = "needs root, Python, pasta, and a host without swap"]
fn a_service_sleeps_with_its_network_keeps_its_connections_and_leaves_no_cgroup() {
    let swap = Swap::of(1024);
    let plan = Plan::nodes(1).each(|node| Settings { memory: "400MiB".to_owned(), ..node });
    let plan = plan.set("EMBERMESH_ENGINE_SWAP", "1GiB").set("EMBERMESH_SERVICES_REACH", "127.0.0.1/32");
    let (mut site, listener) = (Site::start(plan), TcpListener::bind("127.0.0.1:0").unwrap());
    let port = listener.local_addr().unwrap().port().to_string();
    site.user.saves("web/server.py", &(PROLOGUE.replace("DATABASE", &port) + SERVER));
    // The timeout decides how slow a swap may be, and other tests share the disk.
    site.deploy("--memory 320 --timeout 30m");
    let first = site.about(1, "/");
    let (mut database, _) = listener.accept().unwrap();
    database.set_read_timeout(Some(SOON)).unwrap();
    let cgroup = networks_cgroup(&mut database);
    assert_eq!(fs::read_to_string(cgroup.join("cgroup.procs")).unwrap().lines().count(), 2, "the warden and pasta");

    site.mesh[1].create("large", &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 320}}));
    site.mesh[1].run("large", &json!({}));
    let containers = site.mesh[1].containers();
    let mb = |container: &Value, field: &str| container[field].as_u64().unwrap();
    assert!(
        containers.iter().any(|it| it["asleep"] == true && mb(it, "charged_mb") < 16 && mb(it, "swap_mb") > 200),
        "{containers:?}"
    );

    database.write_all(&b"news\n".repeat(10_000)).unwrap();
    swap.read_ahead(cgroup.to_str().unwrap());
    assert_eq!(site.about(1, "/")["instance"], first["instance"], "{}", site.mesh[1].log());
    assert_eq!(read_until(&mut database, "\n"), "news\n");

    site.mesh.agent(1).kill();
    until("the network's cgroup has gone with the agent", || !cgroup.exists());
}
