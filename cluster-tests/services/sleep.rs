//! A service in real swap.

use std::io::Write as _;
use std::net::TcpListener;

use super::stops::SAVES;
use super::{SERVER, Site, read_until};
use crate::support::swap::{Swap, put_to_sleep, sleepers};
use crate::support::{Plan, SOON, Settings, until};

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

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn a_sleeping_service_is_adopted_asleep_and_gets_its_stop_timeout() {
    let _swap = Swap::of(1024);
    let plan = Plan::nodes(1).memory_of(1, "400MiB").set("EMBERMESH_ENGINE_SWAP", "1GiB");
    let mut site = Site::start(plan.set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s"));
    let program = SAVES.replace("SECONDS", "12") + "held = os.urandom(200 << 20)\n" + SERVER;
    site.user.saves("web/server.py", &program);
    site.deploy("--volume --memory 320 --stop-timeout 1m");
    let count = site.count_file();
    put_to_sleep(&site.mesh[1], &["web"]);

    site.mesh[1].restart_in_place();

    until("it is adopted asleep", || sleepers(&site.mesh[1]).iter().any(|container| container["action"] == "web"));
    site.mesh.agent(1).stop();
    assert_eq!(std::fs::read(count).unwrap(), b"x");
}

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn what_a_server_loads_at_its_first_request_is_paged_out_like_what_its_start_has_left() {
    let program = "import http.server, os, socketserver
loaded = []
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == '/page' and not loaded:
            loaded.append(os.urandom(150 << 20))
        self.wfile.write(b'HTTP/1.0 200 OK\\r\\n\\r\\n')
socketserver.TCPServer(('', int(os.environ['PORT'])), Handler).serve_forever()";
    let _swap = Swap::of(1024);
    let site = Site::start(Plan::nodes(1).memory_of(1, "400MiB").set("EMBERMESH_ENGINE_SWAP", "1GiB"));
    site.user.saves("web/server.py", program);
    site.deploy("");
    for _ in 0..2 {
        site.curl(1, 0, "/page");
    }
    // The kernel has to page out only some 30 MB for this.
    site.user.types(0, "embermesh action create large builtin:echo -m 320 --env hold_mb 260 && embermesh invoke large");
    until("the loaded memory is in swap", || {
        site.mesh[1].containers().iter().any(|it| it["action"] == "web" && it["swap_mb"].as_u64() >= Some(130))
    });
}

mod deep {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::support::expect_words;
    use crate::support::swap::SWEEPS;

    #[test]
    #[ignore = "needs root, Python, and a host without swap"]
    fn a_node_that_keeps_paging_gives_its_idle_apps_to_a_peer_with_their_volumes() {
        let _swap = Swap::of(2048);
        let plan = Plan::nodes(2).memory_of(1, "400MiB").memory_of(2, "2GiB").set("EMBERMESH_ENGINE_SWAP", "2GiB");
        let site = Site::start(plan.set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s"));
        site.user.saves("sweeps.py", &SWEEPS.replace("MB", "220"));
        site.user.types(0, "embermesh drain --node n2");
        until("n1 knows of the drain", || site.mesh.sees(1, "n2", "draining"));
        for (name, options) in [("kept", "--volume"), ("plain", "")] {
            site.user.saves(&format!("{name}/index.html"), name);
            let run = "sleep 3; cd ${EMBERMESH_VOLUME:-.}; echo >> starts; exec python3 -m http.server $PORT";
            site.user.types(0, &format!("embermesh deploy {name} --run '{run}' {options}"));
        }
        let starts = |name: &str| {
            let line = format!("curl -sf -m 60 -H 'Host: {name}.guest.localhost' {}/starts", site.ingress(1));
            site.user.types(0, &line).lines().count()
        };
        assert_eq!(["kept", "plain"].map(starts), [1, 1]);
        site.user.types(0, "embermesh undrain --node n2");
        site.user.types(0, "for name in a b; do embermesh action create $name sweeps.py --require node=n1; done");

        let has = |node: usize, name: &str| site.mesh[node].containers().iter().any(|it| it["action"] == name);
        let began = Instant::now();
        while !["kept", "plain"].iter().all(|name| has(2, name) && !has(1, name)) {
            assert!(began.elapsed() < Duration::from_secs(180), "{}", site.mesh[1].log());
            site.user.types(0, "embermesh invoke a && embermesh invoke b");
        }
        assert!(began.elapsed() > Duration::from_secs(50), "an app has moved soon after its last visitor");
        assert_eq!(["kept", "plain"].map(starts), [2, 1]);
        expect_words(&site.user.types(0, "embermesh doctor || true"), &["keep waiting for the swap"]);
    }
}
