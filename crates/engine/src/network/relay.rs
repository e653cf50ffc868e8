//! Connects a container's own network to the outside, through ordinary sockets of the host.
//!
//! ```text
//! container's network                              │ host's network
//! program ── loopback ── transparent socket ── relay thread ── socket ── server
//! ```
//!
//! No interface leads out of the network, so nothing leaves it in another way. The kernel speaks TCP on both
//! sides, and the relay only copies bytes.
//!
//! - `capture`: sets the network up, so that its traffic comes to the relay.
//! - `streams`: TCP; `pump` copies one connection.
//! - `datagrams`: UDP and ping.
//! - `packets`: reads and writes the few packets that the relay handles itself.

mod capture;
mod datagrams;
mod packets;
mod pump;
mod streams;

use std::collections::HashSet;
use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{process, thread};

use futures::future::try_join_all;
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use self::capture::{Capture, Family};
use self::packets::{Injector, Request};
use super::host::Host;
use super::rule::{self, Clause, Rule};

/// It stands for the host's loopback. Link-local addresses hide no machine of the host's networks.
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 77, 1));
/// RFC 7335 reserves it for use inside a host. With a link-local one, programs would prefer IPv6.
const OWN_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 2));
const OWN_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd65, 0x6d62, 0x6572, 0, 0, 0, 0, 2));
/// Of the transparent sockets. No program wants this port.
pub(super) const PORT: u16 = 1;
/// For so long the host's addresses and routes are not read again.
const CLAUSES_LAST: Duration = Duration::from_secs(1);
const MOST_REMARKS: usize = 16;

thread_local! {
    /// All connections read into this one, so that an idle one needs no buffer. It holds the largest packet.
    static BUFFER: std::cell::RefCell<Vec<u8>> = vec![0; 128 << 10].into();
}

/// The two ends of a connection, as the program sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Flow {
    from: SocketAddr,
    to: SocketAddr,
}

struct Relay {
    rule: Rule,
    /// With the time at which they were made.
    clauses: Mutex<(Vec<Clause>, Instant)>,
    injector: Injector,
    uploads: TaskTracker,
    streams: streams::Streams,
    datagrams: datagrams::Datagrams,
    remarks: Mutex<HashSet<String>>,
}

/// Moves this thread into a new network. Another thread stays behind and relays; if that fails, the process exits.
/// `uploads` counts the connections on which the container may still have bytes to send.
pub(crate) fn enter_new_network(rule: Rule, uploads: TaskTracker) -> io::Result<()> {
    let host = Host::read()?;
    let clauses = rule.clauses(&host);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let (hand_over, handed) = mpsc::sync_channel::<(Relay, Capture)>(1);
    thread::Builder::new().name("embermesh-relay".to_owned()).spawn(move || {
        if let Ok((relay, capture)) = handed.recv() {
            let end = runtime.block_on(runtime.spawn(Arc::new(relay).run(capture)));
            writeln!(io::stderr(), "embermesh: the container's network has failed: {end:?}").ok();
            process::exit(1);
        }
    })?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    let _registers_sockets = handle.enter();
    let capture = Capture::set_up(&host, &rule, &clauses)?;
    let relay = Relay {
        rule,
        clauses: Mutex::new((clauses, Instant::now())),
        injector: Injector::open()?,
        uploads,
        streams: streams::Streams::new(),
        datagrams: datagrams::Datagrams::default(),
        remarks: Mutex::default(),
    };
    hand_over.send((relay, capture)).map_err(|_| ErrorKind::BrokenPipe.into())
}

impl Relay {
    async fn run(self: Arc<Self>, capture: Capture) -> io::Result<()> {
        let mut loops = Vec::new();
        for Family { tcp, udp } in &capture.families {
            loops.push(async { tokio::try_join!(self.accept_streams(tcp), self.receive_datagrams(udp)) });
        }
        tokio::try_join!(try_join_all(loops), capture.for_each_held(|packet| self.on_held(packet))).map(drop)
    }

    fn on_held(self: &Arc<Self>, packet: &[u8]) {
        match Request::parse(packet) {
            Some((flow, Request::Connect { syn })) => self.on_syn(flow, syn),
            Some((flow, Request::Ping { message })) => self.send_datagram(datagrams::Kind::Ping, flow, message),
            None => {}
        }
    }

    /// The address in the host's network for one that the program names, if the rule allows it.
    fn destination(&self, named: SocketAddr) -> io::Result<SocketAddr> {
        let to = if named.ip() == GATEWAY { (Ipv4Addr::LOCALHOST, named.port()).into() } else { named };
        let (clauses, made) = &mut *self.clauses.lock();
        if made.elapsed() > CLAUSES_LAST
            && let Ok(host) = Host::read()
        {
            *clauses = self.rule.clauses(&host);
            *made = Instant::now();
        }
        if rule::is_open(clauses, to) {
            return Ok(to);
        }
        self.remark(format!("{named} is closed to containers, unless the node's services.reach has {}", to.ip()));
        Err(ErrorKind::PermissionDenied.into())
    }

    /// Adds a line to the container's output, once.
    fn remark(&self, text: String) {
        let mut remarks = self.remarks.lock();
        if remarks.len() < MOST_REMARKS && remarks.insert(text.clone()) {
            io::stderr().write_all(format!("embermesh: {text}\n").as_bytes()).ok();
        }
    }
}
