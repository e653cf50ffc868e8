//! Prints what security costs: `cargo test --release --test secure figures -- --ignored --nocapture`, as root.
//! `EMBERMESH_BIN` names another binary to measure.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::capture::{Capture, TCP, UDP};
use crate::load::{CREATE, Caller};
use crate::support::agent::BINARY;
use crate::support::clients::StopWhenDropped;
use crate::{Hosts, all_live, until};

const ROUNDS: usize = 20;
const CALLS: usize = 1000;
const KNOCK_PAUSE: Duration = Duration::from_millis(1);

#[test]
#[ignore = "a benchmark"]
fn figures() {
    let Some(hosts) = Hosts::new(7) else { return };
    let binary = std::fs::canonicalize(std::env::var("EMBERMESH_BIN").as_deref().unwrap_or(BINARY)).unwrap();
    // Without the shortened times of the tests.
    let program =
        format!("env -u EMBERMESH_GOSSIP_INTERVAL -u EMBERMESH_PROTOCOL_TTL -u EMBERMESH_PROTOCOL_WINDOW {binary:?}");
    let (secured, open) = hosts.all().split_at(5);
    let owner = &secured[0];
    owner.sh(&format!("{program} init"));
    let (mut joins, mut seen, mut ejections) = (Vec::new(), Vec::new(), Vec::new());
    for host in &secured[1..] {
        let (line, began) = (owner.ok(&["token"]).replacen("embermesh", &program, 1), Instant::now());
        host.sh(&line);
        joins.push(began.elapsed());
        owner.wait_for_member(&host.name, "live");
        host.wait_for_member(&owner.name, "live");
        seen.push(began.elapsed());
    }
    all_live(secured);
    for host in &secured[2..] {
        let began = Instant::now();
        let answer = owner.sh(&format!("{program} eject {} -o json", host.name));
        ejections.push(began.elapsed());
        assert_eq!(serde_json::from_str::<serde_json::Value>(&answer).unwrap()["unconfirmed"], serde_json::json!([]));
        host.stop();
    }

    let Some(capture) = Capture::start(&hosts) else { return };
    secured[1].ok(&["rotate"]);
    for host in open {
        let (mesh, api, seed) = (host.mesh_addr(), host.api_addr(), open[0].ip);
        host.start_with(&format!("{program} agent --insecure --mesh {mesh} --api {api} --join {seed}"));
    }
    all_live(open);
    let (recording, at) = (capture.finish(&hosts), owner.mesh_addr());
    let is_client_hello = |segment: &&[u8]| segment[0] == 22;
    let hello = recording.sent_to(at, TCP).into_values().flatten().find(is_client_hello).unwrap();
    let datagram = recording.sent_to(at, UDP).into_values().flatten().next_back().unwrap();
    let [mut in_open, mut in_secured] = [open, secured].map(|mesh| {
        mesh[0].ok(&CREATE);
        let mut caller = Caller::on(&mesh[1]);
        caller.lease_from(&mesh[0]);
        caller
    });
    let (mut times, mut knocks, mut knocking) = ([(); 3].map(|()| Vec::new()), 0, Duration::ZERO);
    for _ in 0..ROUNDS {
        times[0].extend(measure(&mut in_open));
        times[1].extend(measure(&mut in_secured));
        let (stop, began) = (AtomicBool::new(false), Instant::now());
        thread::scope(|scope| {
            let _stopping = StopWhenDropped(&stop);
            scope.spawn(|| knocks += knock(at, hello, datagram, &stop));
            times[2].extend(measure(&mut in_secured));
        });
        knocking += began.elapsed();
    }
    let mut node = Caller::on(owner);
    until("every knock is counted", || node.refusals("handshake") + node.refusals("throttled") >= knocks);

    let [open_us, secured_us, knocked_us] = times.map(|mut times| {
        times.sort();
        times[times.len() / 2].as_secs_f64() * 1e6
    });
    let (more, rate) = (|us: f64, than: f64| (us / than - 1.0) * 100.0, knocks as f64 / knocking.as_secs_f64());
    println!("held lease p50, open:    {open_us:.0} µs");
    println!("held lease p50, secured: {secured_us:.0} µs ({:+.1} %)", more(secured_us, open_us));
    println!("  with {rate:.0} knocks/s:     {knocked_us:.0} µs ({:+.1} %)", more(knocked_us, secured_us));
    println!("join, until the node serves:      {joins:.0?}");
    println!("join, until both list each other: {seen:.0?}");
    println!("eject, until all have confirmed:  {ejections:.0?}");
}

fn measure(caller: &mut Caller) -> Vec<Duration> {
    let before = caller.leased();
    let call = |_| {
        let began = Instant::now();
        caller.invoke();
        began.elapsed()
    };
    let times = (0..CALLS).map(call).collect();
    assert!(caller.leased() - before > CALLS * 9 / 10, "the calls ran on a held lease");
    times
}

/// A stranger who repeats a recorded ClientHello and datagram. Returns how often.
fn knock(at: SocketAddr, hello: &[u8], datagram: &[u8], stop: &AtomicBool) -> usize {
    let (socket, mut knocks) = (UdpSocket::bind("0.0.0.0:0").unwrap(), 0);
    while !stop.load(Ordering::Relaxed) {
        socket.send_to(datagram, at).unwrap();
        let mut stream = TcpStream::connect(at).unwrap();
        stream.write_all(hello).and_then(|()| stream.read_exact(&mut [0])).ok();
        knocks += 1;
        thread::sleep(KNOCK_PAUSE);
    }
    knocks
}
