//! A yardstick: a native action that waits 20 ms and does as little else as a process can. It has no runtime, reads no
//! JSON and allocates nothing for a call. What a call of it costs is therefore the kernel's and the caller's.

use std::collections::{HashMap, VecDeque};
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use embermesh_action::contract::SOCKET_VARIABLE;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

const WAIT: Duration = Duration::from_millis(20);
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nx-embermesh-log-lines: 0\r\ncontent-length: 2\r\n\r\n{}";
const LISTENER: u64 = 0;

/// `__function`: serves until it is killed.
pub(crate) fn serve() -> ExitCode {
    let Err(error) = answer_calls();
    eprintln!("embermesh __function: {error:#}");
    ExitCode::FAILURE
}

fn answer_calls() -> anyhow::Result<!> {
    let socket = std::env::var_os(SOCKET_VARIABLE).with_context(|| format!("set {SOCKET_VARIABLE}"))?;
    let (listener, epoll) = (UnixListener::bind(socket)?, Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?);
    epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;
    let (mut connections, mut last_key) = (HashMap::<u64, UnixStream>::new(), LISTENER);
    let mut due = VecDeque::<(Instant, u64)>::new();
    let (mut events, mut request) = ([EpollEvent::empty(); 64], [0; 2048]);
    loop {
        let left = due.front().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        let ready = match epoll.wait(&mut events, left.map(|left| left.as_micros().div_ceil(1000) as u16)) {
            Err(Errno::EINTR) => 0,
            ready => ready?,
        };
        let now = Instant::now();
        for key in events[..ready].iter().map(EpollEvent::data) {
            match connections.get_mut(&key).map(|connection| connection.read(&mut request)) {
                None => {
                    let (connection, _) = listener.accept()?;
                    last_key += 1;
                    epoll.add(&connection, EpollEvent::new(EpollFlags::EPOLLIN, last_key))?;
                    connections.insert(last_key, connection);
                }
                Some(Ok(0) | Err(_)) => drop(connections.remove(&key)),
                // The benchmark's callers send one small request at a time.
                Some(Ok(bytes)) => due.extend(request[..bytes].starts_with(b"POST ").then_some((now + WAIT, key))),
            }
        }
        for (_, key) in due.drain(..due.partition_point(|(at, _)| *at <= now)) {
            if let Some(connection) = connections.get_mut(&key) {
                // The next read notices a caller that has left.
                connection.write_all(RESPONSE).ok();
            }
        }
    }
}
