//! A service in real swap.

use std::io::Write as _;
use std::net::TcpListener;

use super::{SERVER, Site, read_until};
use crate::support::swap::{Swap, put_to_sleep};
use crate::support::{Plan, SOON, Settings};

/// Makes the server large and slow to start. It sends a database the first bytes that it gets from there.
const PROLOGUE: &str = "import os, socket, threading, time
time.sleep(2)
held = os.urandom(200 << 20)
database = socket.create_connection(('169.254.77.1', DATABASE))
threading.Thread(target=lambda: database.sendall(database.recv(5))).start()
";

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn a_sleeping_service_keeps_its_connections() {
    let _swap = Swap::of(1024);
    let plan = Plan::nodes(1).each(|node| Settings { memory: "400MiB".to_owned(), ..node });
    let plan = plan.set("EMBERMESH_ENGINE_SWAP", "1GiB").set("EMBERMESH_SERVICES_REACH", "127.0.0.1/32");
    let plan = plan.set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s");
    let (site, listener) = (Site::start(plan), TcpListener::bind("127.0.0.1:0").unwrap());
    let port = listener.local_addr().unwrap().port().to_string();
    site.user.saves("web/server.py", &(PROLOGUE.replace("DATABASE", &port) + SERVER));
    site.deploy("--memory 320");
    let first = site.about(1, "/");
    let (mut database, _) = listener.accept().unwrap();
    database.set_read_timeout(Some(SOON)).unwrap();

    put_to_sleep(&site.mesh[1], &["web"]);

    database.write_all(&b"news\n".repeat(10_000)).unwrap();
    assert_eq!(site.about(1, "/")["instance"], first["instance"], "{}", site.mesh[1].log());
    assert_eq!(read_until(&mut database, "\n"), "news\n");
}
