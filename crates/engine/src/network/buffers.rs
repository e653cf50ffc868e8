//! Bounds what waits for a slow reader on the way from a server to its client. Left alone, the kernel gives each socket megabytes.
//!
//! ```text
//! server ── UNSENT ── RECEIVED ── the agent: a few PIECEs ── UNSENT ── client
//! ```
//!
//! docs/internals/http.md states the sum.

use std::os::fd::AsFd;
use std::{fs, io};

use socket2::SockRef;

/// The most that the agent passes on at once. Each of its queues holds one or two pieces.
pub const PIECE_BYTES: usize = 64 << 10;
/// Bytes in flight don't count, so this does not slow a distant client as a small send buffer would.
pub(crate) const UNSENT_BYTES: u32 = 128 << 10;
/// Gives all sockets of a network that limit, also those of its programs.
pub(crate) const UNSENT_SYSCTL: &str = "net.ipv4.tcp_notsent_lowat";
/// The kernel doubles it.
const RECEIVED_BYTES: usize = 128 << 10;

/// For a TCP socket to which the agent writes.
pub fn limit_unsent(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES)
}

/// For a socket that has yet to connect or listen. Its peer must be on this host, since a round trip carries no more than this.
pub(crate) fn limit_received(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_recv_buffer_size(RECEIVED_BYTES)
}

/// For the network of the calling thread. Fails if the agent runs in a container whose `/proc/sys` is read-only.
pub(super) fn limit_unsent_of_network() -> io::Result<()> {
    fs::write(format!("/proc/sys/{}", UNSENT_SYSCTL.replace('.', "/")), UNSENT_BYTES.to_string())
}
