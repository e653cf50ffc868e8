//! Notices what arrives on the connections of a frozen program. The kernel still receives for it, and so does its relay.
//!
//! Each socket is copied out of its process, added to one epoll, and closed again. The epoll follows the socket for as long
//! as the program has it, so a container costs the agent one file, and no byte is taken from the program.

use std::collections::HashSet;
use std::future::pending;
use std::os::fd::{AsRawFd, RawFd};
use std::{fs, io};

use nix::poll::PollTimeout;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::GetStruct;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{Protocol, Socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;

/// Bounds the open files that are looked at, and so the sockets that are followed.
const MOST_FILES: usize = 16_384;
const EVENTS_AT_ONCE: usize = 64;
/// Marks a connection to the server's port. The node makes those, and may close them during a pause.
const INBOUND: u64 = 1;
/// An event's further bits number its socket.
const NUMBER_SHIFT: u32 = 1;
/// More than it takes from a freeze until the sockets are followed, and less than a woken service runs.
const PAUSE_TAKES_MS: u32 = 500;

/// The first words of the kernel's `tcp_info`, up to `tcpi_last_data_recv`.
#[derive(Clone, Copy)]
struct TcpInfo;

nix::getsockopt_impl!(TcpInfo, libc::IPPROTO_TCP, libc::TCP_INFO, [u32; 14], GetStruct<[u32; 14]>);

/// See [`Services::await_bytes`](crate::Services::await_bytes). `processes` may block.
pub(crate) async fn await_bytes(server_port: Option<u16>, processes: impl FnOnce() -> Vec<i32> + Send + 'static) {
    let arrival = async {
        let Some(epoll) = spawn_blocking(move || follow(&processes(), server_port)).await?? else { return Ok(()) };
        let readiness = register(Followed(epoll))?;
        loop {
            let mut ready = readiness.readable().await?;
            if take_events(&readiness.get_ref().0, is_news)? {
                return io::Result::Ok(());
            }
            ready.clear_ready();
        }
    };
    if let Err(error) = arrival.await {
        tracing::debug!(%error, "cannot follow the connections of a paused service");
        pending().await
    }
}

/// `None` if something has arrived already. Passes over the processes that have ended, or that the agent may not trace.
fn follow(pids: &[i32], server_port: Option<u16>) -> io::Result<Option<Epoll>> {
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    let files = pids.iter().flat_map(|pid| {
        let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().map_while(Result::ok);
        entries.map(move |entry| (*pid, entry))
    });
    // Forked processes share their sockets.
    let mut followed = HashSet::new();
    for (pid, entry) in files.take(MOST_FILES) {
        if let Ok(name) = entry.path().read_link()
            && name.to_str().is_some_and(|name| name.starts_with("socket:"))
            && !followed.contains(&name)
            && let Some(socket) = entry.file_name().to_str().and_then(|number| copy_of(pid, number.parse().ok()?))
        {
            followed.insert(name);
            let Some(interest) = interest_in(&socket, server_port) else { continue };
            let token = ((followed.len() as u64) << NUMBER_SHIFT) | interest.data();
            epoll.add(&socket, EpollEvent::new(interest.events(), token))?;
            // What a program has long left unread would wake it after each pause. The age is read after the event is taken,
            // so bytes either count here or cause another event.
            let is_recent = || token & INBOUND == 0 && socket.peer_addr().is_ok() && has_recent_bytes(&socket);
            if take_events(&epoll, |event| if event.data() == token { is_recent() } else { is_news(event) })? {
                return Ok(None);
            }
        }
    }
    Ok(Some(epoll))
}

fn copy_of(pid: i32, file: RawFd) -> Option<Socket> {
    let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    pidfd_getfd(process, file, PidfdGetfdFlags::empty()).ok().map(Socket::from)
}

/// `None` unless the socket is a connection of TCP or UDP.
fn interest_in(socket: &Socket, server_port: Option<u16>) -> Option<EpollEvent> {
    let port = socket.local_addr().ok()?.as_socket()?.port();
    let is_connected = socket.peer_addr().is_ok();
    let arrivals = EpollFlags::EPOLLIN | EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLET;
    match socket.protocol().ok()?? {
        Protocol::TCP | Protocol::MPTCP if socket.is_listener().ok()? => None,
        Protocol::TCP | Protocol::MPTCP if Some(port) == server_port => Some(EpollEvent::new(arrivals, INBOUND)),
        // Its `connect` may still wait for the peer's answer.
        Protocol::TCP | Protocol::MPTCP if !is_connected => Some(EpollEvent::new(arrivals | EpollFlags::EPOLLOUT, 0)),
        Protocol::TCP | Protocol::MPTCP | Protocol::UDP if is_connected => Some(EpollEvent::new(arrivals, 0)),
        _ => None,
    }
}

/// If such bytes are unread, they may have come after the freeze.
fn has_recent_bytes(socket: &Socket) -> bool {
    getsockopt(socket, TcpInfo).is_ok_and(|[.., silent_ms]| silent_ms < PAUSE_TAKES_MS)
}

fn is_news(event: &EpollEvent) -> bool {
    let ends = EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR;
    event.data() & INBOUND == 0 || !event.events().intersects(ends)
}

/// Takes all events, and returns whether one of them is worth a wake.
fn take_events(epoll: &Epoll, is_news: impl Fn(&EpollEvent) -> bool) -> io::Result<bool> {
    let mut events = [EpollEvent::empty(); EVENTS_AT_ONCE];
    let mut has_news = false;
    for _ in 0..=MOST_FILES / EVENTS_AT_ONCE {
        let count = epoll.wait(&mut events, PollTimeout::ZERO)?;
        has_news |= events[..count].iter().any(&is_news);
        if count < EVENTS_AT_ONCE {
            break;
        }
    }
    Ok(has_news)
}

#[allow(deprecated, reason = "the descriptor must not change, and that of an `Epoll` never does")]
fn register(followed: Followed) -> io::Result<AsyncFd<Followed>> {
    AsyncFd::with_interest(followed, Interest::READABLE)
}

struct Followed(Epoll);

impl AsRawFd for Followed {
    fn as_raw_fd(&self) -> RawFd {
        self.0.0.as_raw_fd()
    }
}
