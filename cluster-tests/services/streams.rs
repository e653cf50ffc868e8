//! Event streams, upgrades and long bodies. Node 1 owns the containers, and node 2 has to lease them.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::requests::owner_and_holder;
use super::{DEPLOY, HOST, Site, read_until};
use crate::support::{SOON, Settings, expect_words, until};

const ENDLESS: &str = "/bytes?count=1000000000000";

fn upgraded(site: &Site, node: usize) -> TcpStream {
    let head = format!("GET /upgrade HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    let mut socket = site.send(node, &head);
    expect_words(&read_until(&mut socket, "\r\n\r\n"), &[" 101 ", "upgrade: websocket"]);
    socket
}

fn opened(site: &Site, node: usize, path: &str) -> TcpStream {
    let mut stream = site.begin_get(node, path);
    expect_words(&read_until(&mut stream, "\r\n\r\n"), &[" 200 "]);
    stream
}

#[track_caller]
fn expect_echo(socket: &mut TcpStream) {
    socket.write_all(b"ping").unwrap();
    assert_eq!(read_until(socket, "ping"), "ping");
}

/// The connection ends, without the last chunk of a whole body.
#[track_caller]
pub(super) fn expect_cut(mut stream: TcpStream) {
    let (began, mut piece) = (Instant::now(), vec![0; 1 << 16]);
    while began.elapsed() < SOON {
        match stream.read(&mut piece) {
            Ok(0) => return,
            Ok(bytes) => assert!(!piece[..bytes].ends_with(b"0\r\n\r\n")),
            Err(error) => return assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    }
    panic!("the stream goes on");
}

#[test]
#[ignore = "needs Python"]
fn streams_outlast_their_lease_and_a_hang_up_reaches_the_program() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    for node in [1, 2] {
        let (mut socket, mut events) = (upgraded(&site, node), opened(&site, node, "/events"));
        until("no lease is left", || site.mesh[1].granted_leases().is_empty());
        expect_echo(&mut socket);
        read_until(&mut events, "data: 30\n");
        site.await_busy_slots(2);
        drop((socket, events));
        until("the program notices", || ["/upgrade", "/events"].map(|path| site.times("hung_up", path)) == [node; 2]);
        site.await_busy_slots(0);
    }
}

#[test]
#[ignore = "needs Python"]
fn stalled_readers_hold_little_and_hold_up_only_their_own_senders() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    let paths = Vec::from_iter((0..16).map(|number| format!("{ENDLESS}&number={number}")));
    let stalled =
        Vec::from_iter(paths.iter().zip([1, 2, 2, 2].repeat(4)).map(|(path, node)| opened(&site, node, path)));
    // Nobody reads its echo, so this fills both directions.
    let (mut unread, megabyte) = (upgraded(&site, 2), vec![0; 1 << 20]);
    unread.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
    let refusal = (0..256).find_map(|_| unread.write_all(&megabyte).err()).expect("the nodes buffer without a bound");
    assert_eq!(refusal.kind(), ErrorKind::WouldBlock);
    expect_echo(&mut upgraded(&site, 2));
    assert_eq!(site.curl(2, 0, "/bytes?count=10000000 | wc -c").trim(), "10000000");
    let sent = &site.about(1, "/")["sent"];
    for path in &paths {
        // It includes the reader's own buffer.
        assert!((1..2 << 20).contains(&sent[path].as_u64().unwrap()), "{sent}");
    }
    drop((stalled, unread));
    site.await_busy_slots(0);
}

#[test]
#[ignore = "needs Python"]
fn silent_and_stalled_streams_are_cut_and_busy_ones_go_on() {
    let site = Site::start(owner_and_holder().set("EMBERMESH_PROTOCOL_STREAM_IDLE", "4s"));
    site.deploy("");
    let busy = [1, 2].map(|node| opened(&site, node, "/events"));
    let idle = [1, 2]
        .map(|node| [upgraded(&site, node), opened(&site, node, "/events?every=600"), opened(&site, node, ENDLESS)]);
    site.await_busy_slots(2);
    idle.into_iter().flatten().for_each(expect_cut);
    for mut events in busy {
        read_until(&mut events, "data: 140\n");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_and_a_drain_cut_streams_after_the_grace() {
    let site = Site::start(owner_and_holder().set("EMBERMESH_PROTOCOL_STREAM_GRACE", "2s"));
    site.deploy("");
    let old = [1, 2].map(|node| [upgraded(&site, node), opened(&site, node, "/events")]);
    site.deploy("--timeout 2m");
    old.into_iter().flatten().for_each(expect_cut);
    let [mut at_owner, at_holder] = [1, 2].map(|node| upgraded(&site, node));
    site.user.types(0, "embermesh drain --node n2 --deadline 50s");
    expect_cut(at_holder);
    expect_echo(&mut at_owner);
    site.user.types(0, "embermesh drain --deadline 50s");
    expect_cut(at_owner);
}

#[test]
#[ignore = "needs Python"]
fn the_slots_of_an_origin_that_falls_silent_come_free() {
    let mut site = Site::start(owner_and_holder());
    site.deploy("--timeout 5m");
    let _open = (upgraded(&site, 2), opened(&site, 2, ENDLESS), site.begin_get(2, "/?sleep=600"));
    site.await_busy_slots(3);
    site.mesh[2].signal(Signal::SIGSTOP);
    site.await_busy_slots(0);
    site.mesh.agent(2).kill();
}

#[test]
#[ignore = "needs Python"]
fn the_streams_of_one_namespace_leave_room_for_requests_and_for_the_streams_of_another() {
    let wrapper = || ["prlimit", "--nofile=256"].map(Into::into).into();
    let site = Site::start(owner_and_holder().each(|node| Settings { wrapper: wrapper(), ..node }));
    site.user.types(0, &format!("{DEPLOY} --name /shop/web"));
    site.deploy("--instances 1");
    let mut sockets = Vec::from_iter((0..68).map(|_| upgraded(&site, 2)));
    for node in [1, 2] {
        for stream in ["/events -i", "/upgrade -i -H 'Connection: Upgrade' -H 'Upgrade: websocket'"] {
            expect_words(&site.curl(node, 0, stream), &[" 502 ", "no room for more WebSockets"]);
        }
        site.about(node, "/");
    }
    expect_words(&site.curl(1, 0, "/events?count=1 -H 'Host: web.shop.localhost'"), &["data: 0"]);
    expect_echo(&mut sockets.remove(0));
    until("its seat is free", || site.curl(2, 0, "/events?count=1").contains("data: 0"));
}

#[test]
#[ignore = "needs Python"]
fn a_download_that_makes_progress_outlasts_a_deployment() {
    let site = Site::start(owner_and_holder().set("EMBERMESH_PROTOCOL_STREAM_GRACE", "2s"));
    site.deploy("");
    let downloads = [1, 2].map(|node| opened(&site, node, "/events?count=150&every=0.1&type=text/csv"));
    site.deploy("--timeout 2m");
    for mut download in downloads {
        read_until(&mut download, "data: 149\n\n\r\n0\r\n\r\n");
    }
}
