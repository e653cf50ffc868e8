//! A request is a run. Node 1 owns the containers, and node 2 has to lease them.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use serde_json::json;

use super::{DEPLOY, HOST, SERVER, Site, read_until};
use crate::support::clients::StopWhenDropped;
use crate::support::{Hosts, Plan, Settings, at_once, expect_words, until};

pub(super) fn owner_and_holder() -> Plan {
    Plan::nodes(2).memory_of(2, "0")
}

impl Site {
    pub(super) fn begin_get(&self, node: usize, path: &str) -> TcpStream {
        self.send(node, &format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"))
    }

    #[track_caller]
    pub(super) fn await_busy_slots(&self, slots: u64) {
        let busy = || self.mesh[1].containers().iter().map(|it| it["busy"].as_u64().unwrap()).sum::<u64>();
        until(&format!("{slots} slots are busy"), || busy() == slots);
    }

    /// How often the path is in the server's list `seen` or `hung_up`.
    pub(super) fn times(&self, list: &str, path: &str) -> usize {
        self.about(1, "/")[list].as_array().unwrap().iter().filter(|it| *it == path).count()
    }

    pub(super) fn has_metric(&self, node: usize, line: &str) -> bool {
        String::from_utf8(self.mesh[node].get("/metrics").body).unwrap().contains(&format!("embermesh_{line}\n"))
    }
}

#[test]
#[ignore = "needs Python"]
fn requests_are_counted_and_limited_like_calls_and_leave_no_record() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    at_once(3, |_| site.about(1, "/"));
    assert!(site.has_metric(1, "queue_wait_seconds_count 3"));
    assert_eq!(site.mesh[1].get("/api/v1/namespaces/_/activations").json(), json!([]));
    site.user.types(0, "embermesh limits set guest --concurrent-invocations 1");
    let mut events = site.begin_get(1, "/events");
    read_until(&mut events, "data: 0");
    expect_words(&site.curl(1, 0, "/ -i"), &[" 429 ", "retry-after"]);
    drop(events);
    until("the stream counts no more", || site.curl(1, 0, "/ -i").contains(" 200 OK"));
}

#[test]
#[ignore = "needs Python"]
fn bodies_and_trailers_pass_whole_and_a_broken_body_never_looks_whole() {
    let site = Site::start(owner_and_holder());
    site.deploy("--instances 1");
    site.user.types(0, "head -c 20000000 /dev/urandom > large");
    for node in [1, 2] {
        for framing in ["", "-H 'Transfer-Encoding: chunked'"] {
            site.curl(node, 0, &format!("/echo -T large {framing} | cmp - large"));
        }
        let chunked = format!("HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked");
        let trailed = format!("POST /trailer {chunked}\r\nTE: trailers\r\nTrailer: x-sum\r\n\r\n0\r\nx-sum: 7\r\n\r\n");
        read_until(&mut site.send(node, &trailed), "\r\n0\r\nx-sum: 7\r\n");
        site.curl(node, 0, "/broken -f; [ $? != 0 ]");

        let mut upload = site.send(node, &format!("POST /echo?{node} {chunked}\r\n\r\n"));
        for piece in ["ping", "pong"] {
            write!(upload, "4\r\n{piece}\r\n").unwrap();
            read_until(&mut upload, piece);
        }
        drop(upload);
        until("the program misses the body's end", || site.times("hung_up", &format!("/echo?{node}")) == 1);
    }
    site.await_busy_slots(0);
}

#[test]
#[ignore = "needs Python"]
fn a_timeout_ends_one_request_and_neither_the_container_nor_a_stream() {
    let site = Site::start(owner_and_holder());
    site.deploy("--timeout 5s");
    let instance = site.about(1, "/")["instance"].clone();
    at_once(2, |at| {
        let mut events = site.begin_get(at + 1, "/events");
        read_until(&mut events, "data: 0");
        expect_words(&site.curl(at + 1, 0, "/?sleep=600 -i"), &[" 504 ", "--timeout"]);
        read_until(&mut events, "data: 150\n");
    });
    site.await_busy_slots(0);
    assert_eq!((&site.about(2, "/")["instance"], site.times("seen", "/?sleep=600")), (&instance, 2));
}

#[test]
#[ignore = "needs Python"]
fn an_upload_that_is_reset_without_an_error_does_not_look_whole() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--instances 1");
    let frame =
        |kind, flags, stream, load: &[u8]| [&[0, 0, load.len() as u8, kind, flags, 0, 0, 0, stream], load].concat();
    // The body's end races with the hang-up.
    for path in ["/a", "/b", "/c", "/d", "/e"] {
        let head = [b"\x83\x86\x04\x02", path.as_bytes(), &[1, HOST.len() as u8], HOST.as_bytes()].concat();
        let mut upload = site.send(1, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        upload.write_all(&[frame(4, 0, 0, b""), frame(1, 4, 1, &head), frame(0, 0, 1, b"half")].concat()).unwrap();
        until("the request has arrived", || site.times("seen", path) == 1);
        upload.write_all(&frame(3, 0, 1, &[0; 4])).unwrap();
        until("the program misses the body's end", || site.times("hung_up", path) == 1);
    }
    assert_eq!(site.about(1, "/ --http2-prior-knowledge -T - < web/server.py")["bytes"], SERVER.len());
}

#[test]
#[ignore = "needs Python"]
fn a_request_that_times_out_or_whose_caller_hangs_up_is_charged() {
    let example = |node: Settings| Settings { program: node.program.with_file_name("examples/credits"), ..node };
    for (node, deadline, patience) in [(1, "--timeout 1s", 60), (2, "--timeout 5m", 2)] {
        let site = Site::start(owner_and_holder().each(example));
        site.user.types(0, "embermesh limits set guest --custom credits=100");
        site.deploy(deadline);
        // No request gets a response from the program.
        until("the credits are spent", || {
            site.curl(node, 0, &format!("/?sleep=600 -m {patience} || true")).contains("of its 100 MB·s")
        });
    }
}

#[test]
#[ignore = "needs Python"]
fn a_caller_who_hangs_up_leaves_the_queue_or_frees_the_slot() {
    let site = Site::start(owner_and_holder());
    site.deploy("--instances 1 --concurrency 1 --timeout 5m");
    for node in [1, 2] {
        let running = site.begin_get(node, "/?sleep=600");
        site.await_busy_slots(1);
        let waiting = site.begin_get(node, "/never");
        until("it waits", || site.has_metric(node, "queued_activations 1"));
        drop(waiting);
        until("it waits no more", || site.has_metric(node, "queued_activations 0"));
        drop(running);
        site.await_busy_slots(0);
    }
    assert_eq!(site.times("seen", "/never"), 0);
}

#[test]
#[ignore = "needs Python"]
fn a_request_whose_owner_dies_gets_502_and_a_stream_breaks() {
    let mut site = Site::start(owner_and_holder());
    site.deploy("");
    let (mut request, mut events) = (site.begin_get(2, "/?sleep=600"), site.begin_get(2, "/events"));
    read_until(&mut events, "data: 0");
    site.await_busy_slots(2);
    until("the server has the request", || site.times("seen", "/?sleep=600") == 1);
    site.mesh.agent(1).kill_and_restart();
    expect_words(&read_until(&mut request, "may have run"), &[" 502 "]);
    super::streams::expect_cut(events);
    assert_eq!(site.times("seen", "/?sleep=600"), 1, "the adopted server does not get it again");
}

#[test]
#[ignore = "needs Python"]
fn no_request_fails_or_loses_its_body_through_recalls_a_deployment_and_the_owners_drain() {
    let site = Site::start(Plan::nodes(3).memory_of(2, "0"));
    site.deploy("--instances 1 --concurrency 2");
    let (is_over, answered) = (AtomicBool::new(false), AtomicUsize::new(0));
    let call = |node, body: &str| {
        let (_ends, mut stream) = (StopWhenDropped(&is_over), site.send(node, ""));
        while !is_over.load(Relaxed) {
            stream.write_all(format!("POST /echo HTTP/1.1\r\nHost: {HOST}\r\n{body}").as_bytes()).unwrap();
            expect_words(&read_until(&mut stream, "\r\n\r\n"), &[" 200 "]);
            assert_eq!(read_until(&mut stream, "0\r\n\r\n"), "1\r\nx\r\n0\r\n\r\n");
            answered.fetch_add(1, Relaxed);
        }
    };
    let await_more = || {
        answered.store(0, Relaxed);
        until("requests are answered", || answered.load(Relaxed) > 200 || is_over.load(Relaxed));
    };
    thread::scope(|scope| {
        let _ends = StopWhenDropped(&is_over);
        for node in [1, 2, 3] {
            scope.spawn(move || call(node, "Content-Length: 1\r\n\r\nx"));
            scope.spawn(move || call(node, "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"));
        }
        await_more();
        site.deploy("--timeout 2m --health /up");
        await_more();
        site.user.types(0, "embermesh drain --deadline 50s");
        await_more();
        assert!(site.mesh[1].containers().is_empty());
        expect_words(&site.curl(1, 0, "/up -i"), &[" 503 ", "draining"]);
    });
}

#[test]
#[ignore = "needs Python"]
fn a_request_wakes_a_paused_service_and_one_that_opts_out_is_not_paused() {
    let site = Site::start(owner_and_holder().set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s"));
    site.user.types(0, &format!("{DEPLOY} --name worker --no-pause"));
    site.deploy("");
    let is = |action: &str, state: &str| {
        site.mesh[1].containers().iter().any(|it| it["action"] == action && it["state"] == state)
    };
    let instance = site.about(1, "/")["instance"].clone();
    for node in [1, 2] {
        until("it is paused", || is("web", "paused"));
        assert_eq!(site.about(node, "/ -d x")["instance"], instance);
    }
    assert!(is("worker", "warm"));
}

#[test]
#[ignore = "needs root"]
fn a_request_crosses_a_lease_in_a_secured_mesh() {
    let hosts = Hosts::new(2);
    let (owner, holder) = (hosts.host(1), hosts.host(2));
    owner.sh("mkdir web; embermesh init");
    std::fs::write(owner.home.join("web/server.py"), SERVER).unwrap();
    holder.sh(&format!("{} --memory 0 --ingress 127.0.0.1:8000", owner.ok(&["token"]).trim()));
    owner.sh(&format!("{DEPLOY} --public"));
    let curl = format!("curl -sS -m 60 http://{HOST}:8000");
    until("the holder knows the service", || holder.sh(&curl).contains("instance"));
    holder.sh(&format!("head -c 3000000 /dev/urandom > large; {curl}/echo -T large | cmp - large"));
}

#[test]
#[ignore = "needs Python"]
fn a_client_that_sends_its_whole_upload_before_it_reads_gets_an_early_answer() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    let body = "x".repeat(20 << 20);
    for (node, host, status) in [(1, HOST, " 401 "), (2, HOST, " 401 "), (1, "unknown.localhost", " 404 ")] {
        let head =
            format!("POST /denied HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {}", body.len());
        expect_words(&read_until(&mut site.send(node, &format!("{head}\r\n\r\n{body}")), "\r\n"), &[status]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_server_that_closes_during_an_upload_is_heard_if_it_has_answered() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "0"));
    site.deploy("");
    site.user.types(0, "truncate --size 8M upload");
    let status = |node| site.curl(node, 0, "/refused --data-binary @upload -H Expect: -o body -w %{http_code}");
    for node in [1, 2].repeat(15) {
        assert_eq!(status(node), "413");
    }
    site.about(1, "/break?how=drop");
    assert_eq!(status(1), "502");
}
