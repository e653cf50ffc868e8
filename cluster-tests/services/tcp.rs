//! TCP services, with a server whose every word the tests choose. `databases` has real ones.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Site, read_until};
use crate::support::{Background, Plan, SOON, Settings, expect_words, until};

pub(crate) const TALKER: &str = include_str!("talker.py");
const DB: &str = "embermesh deploy web --name db --tcp --port 7000 --run 'exec python3 talker.py'";
const CLIENT: &str = "embermesh deploy web --run 'exec python3 talker.py client'";

fn sleepy(nodes: usize) -> Plan {
    Plan::nodes(nodes).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s")
}

impl Site {
    /// The client runs on the first node, and the server on the last.
    fn of_talkers(plan: Plan, options: &str) -> Self {
        let site = Self::start(plan);
        site.user.saves("web/talker.py", TALKER);
        site.user.types(0, &format!("{CLIENT} --require node=n1"));
        let said = site.user.types(0, &format!("{DB} --require node=n{} {options}", site.mesh.agents.len()));
        expect_words(&said, &["db.internal:7000", "embermesh forward db"]);
        site
    }

    fn get(&self, path: &str) -> String {
        self.curl(1, 0, path)
    }

    /// Those of all nodes.
    pub(super) fn containers_of(&self, action: &str) -> Vec<Value> {
        let all = self.mesh[1].get("/mesh/v1/containers?all_nodes=true").expect(200);
        all["containers"].as_array().unwrap().iter().filter(|it| it["action"] == action).cloned().collect()
    }

    pub(super) fn await_pause_of(&self, action: &str) {
        until(&format!("{action} is paused"), || self.containers_of(action).iter().any(|it| it["state"] == "paused"));
    }

    pub(super) fn await_log(&self, service: &str, text: &str) {
        until(&format!("{service} has logged `{text}`"), || {
            self.user.types(0, &format!("embermesh action logs {service}")).contains(text)
        });
    }

    /// Returns its address too.
    pub(super) fn forward(&self, service: &str) -> (Background, String) {
        let mut forward = Background::start(&mut self.user.shell(&format!("exec embermesh forward {service} 0")));
        let address = forward.first_line().split(' ').next().unwrap().to_owned();
        (forward, address)
    }
}

fn connect(address: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let greeting = read_until(&mut stream, "\n");
    (stream, greeting)
}

#[test]
#[ignore = "needs Python and root"]
fn a_pooled_connection_outlasts_the_pauses_of_both_ends_at_one_node_and_at_two() {
    for nodes in [1, 2] {
        let plan =
            sleepy(nodes).set("EMBERMESH_PROTOCOL_STREAM_IDLE", "1s").set("EMBERMESH_PROTOCOL_STREAM_MAX_AGE", "2s");
        let site = Site::of_talkers(plan, "");
        let first = site.get("/ask/ping");
        assert!(first.starts_with("ping done by"), "{first}");
        site.await_pause_of("web");
        site.await_pause_of("db");
        expect_words(site.containers_of("db")[0]["why"].as_str().unwrap(), &["1 idle connection"]);
        assert_eq!(site.get("/ask/ping"), first);
        assert_eq!(site.get("/upload/5000000"), "5000000 closed");
    }
}

#[test]
#[ignore = "needs Python and root"]
fn a_first_connection_waits_for_the_servers_start_and_its_ready_command() {
    let site = Site::of_talkers(Plan::nodes(2), "--env DELAY=1 --ready 'test -e tried || ! touch tried'");
    let before = site.get("/once/ping");
    site.user.types(0, &format!("embermesh --api $n2 remove --force {}", site.containers_of("db")[0]["container_id"]));
    let after = site.get("/once/ping");
    assert!(after.starts_with("ping done by") && after != before, "{after}");
    let said = site.user.types(1, &format!("{DB} --ready 'exit 3' --start-timeout 3s"));
    expect_words(&said, &["its --ready command ends with status 3"]);
}

#[test]
#[ignore = "needs Python and root"]
fn a_slow_answer_outlasts_its_servers_pause_and_bytes_wake_a_paused_client() {
    let site = Site::of_talkers(sleepy(2), "");
    expect_words(&site.get("/ask/sleep%206"), &["sleep done"]);
    site.user.types(0, &format!("{DB} --no-pause"));
    site.get("/listen/10");
    site.await_pause_of("web");
    site.await_log("web", "heard news");
}

#[test]
#[ignore = "needs Python and root"]
fn a_paused_job_that_holds_a_lock_goes_on_and_frees_it() {
    let site = Site::of_talkers(sleepy(2), "");
    site.get("/job/5");
    site.await_pause_of("web");
    let (_forward, address) = site.forward("db");
    let (mut waiter, _) = connect(&address);
    waiter.write_all(b"lock\n").unwrap();
    expect_words(&read_until(&mut waiter, "\n"), &["lock done"]);
}

#[test]
#[ignore = "needs Python and root"]
fn a_paused_server_closes_a_stale_connection_before_its_clients_next_request() {
    for nodes in [1, 2] {
        let site = Site::of_talkers(Plan::nodes(nodes), "");
        site.get("/ask/expire%203");
        let expires_at = Instant::now() + Duration::from_secs(3);
        let db = &site.containers_of("db")[0]["container_id"];
        site.user.types(0, &format!("embermesh --api $n{nodes} pause --force {db}"));
        site.await_pause_of("db");
        until("the connection is overdue", || Instant::now() > expires_at);
        assert_eq!(site.get("/peek"), "closed");
    }
}

#[test]
#[ignore = "needs Python and root"]
fn a_server_sees_a_reset_when_a_forward_or_the_node_between_is_killed() {
    let mut site = Site::of_talkers(Plan::nodes(2), "");
    let (forward, address) = site.forward("db");
    let _first = connect(&address);
    drop(forward);
    site.await_log("db", "ConnectionResetError");

    let (_forward, address) = site.forward("db");
    let _second = connect(&address);
    site.mesh.agent(1).kill();
    // The command fails, since it misses a node's lines.
    let log = || site.user.types(0, "embermesh action logs db --api $n2 || true");
    until("the second is reset", || log().matches("ConnectionResetError").count() == 2);
}

#[test]
#[ignore = "needs Python and root"]
fn an_update_lets_the_server_answer_and_then_closes_its_connections_cleanly() {
    let site = Site::of_talkers(Plan::nodes(2), "");
    let old = site.get("/ask/ping");
    thread::scope(|scope| {
        let slow = scope.spawn(|| site.get("/once/sleep%203"));
        site.await_log("db", "sleeping");
        site.user.types(0, &format!("{DB} --env VERSION=2"));
        assert_eq!(slow.join().unwrap(), old.replace("ping", "sleep"));
    });
    assert_eq!(site.get("/hear"), "closed");
    assert_ne!(site.get("/once/ping"), old);
    assert_eq!(site.containers_of("db").len(), 1);
}

#[test]
#[ignore = "needs Python and root"]
fn an_update_waits_for_an_answer_that_is_under_way_and_resets_one_that_takes_too_long() {
    let site = Site::of_talkers(Plan::nodes(1), "");
    thread::scope(|scope| {
        let site = &site;
        let [short, endless] = [25, 9_999].map(|drops| scope.spawn(move || site.get(&format!("/collect/{drops}"))));
        site.await_log("db", "dripping 25");
        site.await_log("db", "dripping 9999");
        site.user.types(0, &format!("{DB} --env VERSION=2"));
        expect_words(&short.join().unwrap(), &["drip done"]);
        assert_eq!(endless.join().unwrap(), "ConnectionResetError");
    });
}

#[test]
#[ignore = "needs Python and root"]
fn a_client_keeps_its_connections_while_it_stops() {
    let site = Site::of_talkers(Plan::nodes(1), "");
    site.user.types(0, &format!("{CLIENT} --env LAST_JOB=6"));
    site.get("/ask/ping");
    site.user.types(0, &format!("{CLIENT} --env VERSION=2"));
    site.await_log("web", "the last job: sleep done");
}

#[test]
#[ignore = "needs Python and root"]
fn the_loss_of_the_servers_node_resets_its_connections() {
    let mut site = Site::of_talkers(Plan::nodes(2), "");
    site.get("/ask/ping");
    site.mesh.agent(2).kill();
    assert_eq!(site.get("/hear"), "ConnectionResetError");
}

#[test]
#[ignore = "needs Python and root"]
fn connections_beyond_the_concurrency_wait_or_get_a_further_instance() {
    let site = Site::of_talkers(Plan::nodes(2), "--concurrency 2");
    let (_forward, address) = site.forward("db");
    let [(first, greeting), (_second, _)] = [connect(&address), connect(&address)];
    let mut third = TcpStream::connect(&address).unwrap();
    third.set_read_timeout(Some(SOON / 20)).unwrap();
    assert!(third.read(&mut [0]).is_err());
    first.shutdown(Shutdown::Write).unwrap();
    third.set_read_timeout(Some(SOON)).unwrap();
    assert_eq!(read_until(&mut third, "\n"), greeting);

    site.user.types(0, &format!("{DB} --instances 2"));
    let all = [(); 4].map(|()| connect(&address));
    assert_eq!(crate::support::distinct(all.iter().map(|(_, greeting)| greeting)), 2);
}

#[test]
#[ignore = "needs Python and root"]
fn only_the_containers_of_its_namespace_reach_a_tcp_service_confined_or_not() {
    for confinement in ["off", "required"] {
        let site = Site::of_talkers(Plan::nodes(1).set("EMBERMESH_ENGINE_CONFINEMENT", confinement), "");
        let function = "import socket\ndef main(args): return {'said': socket.create_connection((args['host'], 7000), 5).recv(5).decode()}";
        site.user.saves("call.py", function);
        let address = site.user.types(0, "embermesh exec web -- getent hosts db.internal");
        let address = address.split(' ').next().unwrap();
        site.user.types(0, &DB.replace("--name db", "--name /other/own"));
        site.user.types(0, "embermesh deploy call.py && embermesh deploy call.py --name /other/call");
        expect_words(&site.user.types(0, "embermesh invoke call -p host db.internal"), &["hello"]);

        assert_eq!(
            site.user.types(0, "embermesh exec /other/own -- grep -o [a-z]*.internal /etc/hosts"),
            "own.internal\n"
        );
        expect_words(
            &site.user.types(1, &format!("embermesh invoke /other/call -p host {address}")),
            &["Connection reset"],
        );
        assert!(
            !site
                .user
                .types(0, &format!("curl -s -H 'Host: db.guest.localhost' {}", site.ingress(1)))
                .contains("hello")
        );
    }
}

#[test]
#[ignore = "needs Python and root"]
fn beside_a_tcp_service_a_function_of_an_open_mesh_still_reaches_the_hosts_localhost() {
    let site = Site::of_talkers(Plan::nodes(1), "");
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    let function = "import socket
def main(args):
    socket.create_connection(('127.0.0.1', args['port']), 5)
    return {'database': socket.gethostbyname('db.internal')}";
    site.user.saves("call.py", function);
    let port = database.local_addr().unwrap().port();
    let said = site.user.types(0, &format!("embermesh deploy call.py && embermesh invoke call -p port {port}"));
    expect_words(&said, &["database"]);
}

#[test]
#[ignore = "needs Python and root"]
fn mistakes_with_a_tcp_service_are_told() {
    let site = Site::of_talkers(Plan::nodes(1), "");
    let wrong_port =
        "embermesh exec web -- python3 -c 'import socket; socket.create_connection((\"db.internal\", 1234)).recv(1)'";
    site.user.types(1, wrong_port);
    site.await_log("web", "the TCP service is at db.internal:7000, and not on port 1234");
    for (code, line, advice) in [
        (2, format!("{DB} --public"), "--public=no"),
        (2, "embermesh deploy web --name b --tcp --run x".to_owned(), "--port 5432"),
        (2, "embermesh forward web".to_owned(), "no TCP service"),
        (1, "embermesh deploy web --name 'My DB' --tcp --port 1 --run x".to_owned(), "becomes a host name"),
    ] {
        expect_words(&site.user.types(code, &line), &[advice]);
    }
}

#[test]
#[ignore = "needs Python and root"]
fn both_ends_outlive_a_restart_of_their_agent_and_connect_again() {
    let site = Site::of_talkers(Plan::nodes(1), "");
    let before = site.get("/ask/ping");
    site.mesh[1].restart_in_place();
    assert_eq!(site.get("/once/ping"), before);
    assert_eq!(site.get("/hear"), "ConnectionResetError");
}

#[test]
#[ignore = "needs Python and root"]
fn an_unconfined_container_does_not_ask_the_name_cache_of_its_host() {
    let script = "mount -t tmpfs run /run && mkdir /run/nscd && touch /run/nscd/socket && exec \"$@\"";
    let wrapper = || ["unshare", "--mount", "sh", "-c", script, "sh"].map(Into::into).into();
    let plan = Plan::nodes(1).set("EMBERMESH_ENGINE_CONFINEMENT", "off");
    let site = Site::start(plan.each(|node| Settings { wrapper: wrapper(), ..node }));
    site.deploy("");
    assert_eq!(site.user.types(0, "embermesh exec web -- ls -A /run/nscd"), "");
}
