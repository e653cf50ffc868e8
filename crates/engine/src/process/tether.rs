//! The connection between a supervisor and its agent, and what an agent leaves there for the next one.
//!
//! A message is a byte, which a [`Record`] and open files may follow. The supervisor's stdin is its first connection.
//!
//! ```text
//! agent                                 supervisor
//!     KEEP, record, files        ───►   keeps them, and the container beyond the end of this connection
//!     LEASE, timer               ───►   stops the processes while that timer is over
//!     DOOM, STOP or KILL         ───►
//!     (the next one connects)    ◄───   PAUSED, WAS_RUNNING or STOPPING, record, files
//!                                ◄───   EXIT, status
//! ```
//!
//! Every version has to understand `STOP`, and the [`Head`] of a record.

use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{
    self, AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, UnixAddr,
};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::cgroups::Cgroup;
use crate::service::server::Reached;

/// An agent adopts only containers of its own version. It covers this protocol, the record and the proxy's requests.
pub(super) const VERSION: u32 = 2;
/// Ends the name of the socket on which a supervisor awaits the next agent.
pub(super) const EXTENSION: &str = "supervisor";

pub(super) const KEEP: u8 = b'k';
pub(crate) const LEASE: u8 = b'l';
/// The container is being stopped, so it is not to be paused or adopted.
pub(super) const DOOM: u8 = b'd';
/// End it in good order.
pub(super) const STOP: u8 = b's';
pub(super) const KILL: u8 = b'x';

pub(super) const PAUSED: u8 = b'p';
pub(super) const WAS_RUNNING: u8 = b'r';
pub(super) const STOPPING: u8 = b'e';
pub(super) const EXIT: u8 = b'!';

const MOST_FILES: usize = 16;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) version: u32,
    /// The container's first id, which names its folder and its cgroup.
    pub(super) label: String,
    pub(super) supervisor: i32,
    /// Only a service has one.
    pub(super) stop_timeout: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) head: Head,
    /// Under its last agent.
    pub(super) id: String,
    /// Of its latest agents.
    pub(super) epochs: Vec<u64>,
    pub(super) namespace: String,
    pub(super) action: String,
    pub(super) revision: String,
    /// [`Terms`](super::terms::Terms) as JSON.
    pub(super) terms: String,
    pub(super) limit_mb: u64,
    pub(super) cgroup: Option<Cgroup>,
    pub(super) folder: PathBuf,
    pub(super) socket: PathBuf,
    pub(super) max_absence: Duration,
    pub(super) server: Option<Reached>,
    /// A supervisor of the preceding release would take a `LEASE` for a `STOP`.
    #[serde(default)]
    pub(super) takes_leases: bool,
    /// One for each file of the message.
    pub(super) roles: Vec<Role>,
}

/// What the agent's end of a pipe or a socket is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    /// Listens on the record's `socket`.
    Agents,
    Stdout,
    Stderr,
    Door,
    Siblings,
    Busy,
}

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) kind: u8,
    pub(crate) body: Vec<u8>,
    pub(crate) files: Vec<OwnedFd>,
}

#[derive(Debug)]
pub(crate) struct Tether(UnixStream);

impl From<UnixStream> for Tether {
    fn from(socket: UnixStream) -> Self {
        Self(socket)
    }
}

impl Tether {
    /// The second is for the supervisor.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) = socket::socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        Ok((Self::new(own)?, other))
    }

    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Self)
    }

    /// Never waits. The socket has room for many more messages than a container's life takes.
    pub(crate) fn send(&self, kind: u8, body: &[u8], files: &[RawFd]) -> io::Result<()> {
        let (kind, control) = ([kind], [ControlMessage::ScmRights(files)]);
        let control = if files.is_empty() { &[][..] } else { &control };
        let flags = MsgFlags::MSG_NOSIGNAL;
        socket::sendmsg::<()>(self.0.as_raw_fd(), &[IoSlice::new(&kind), IoSlice::new(body)], control, flags, None)?;
        Ok(())
    }

    /// The other side may have gone.
    pub(super) fn tell(&self, kind: u8) {
        self.send(kind, &[], &[]).ok();
    }

    /// `None` when the other side has gone.
    pub(crate) async fn receive(&self) -> Option<Message> {
        self.0.async_io(Interest::READABLE, || receive(&self.0)).await.ok()
    }
}

#[allow(unsafe_code, reason = "nix returns a received descriptor as a number")]
pub(super) fn receive(socket: &impl AsRawFd) -> io::Result<Message> {
    let length = socket::recv(socket.as_raw_fd(), &mut [], MsgFlags::MSG_PEEK | MsgFlags::MSG_TRUNC)?;
    let mut body = vec![0; length.checked_sub(1).ok_or(io::ErrorKind::UnexpectedEof)?];
    let (mut kind, mut control) = ([0], nix::cmsg_space!([RawFd; MOST_FILES]));
    let mut parts = [IoSliceMut::new(&mut kind), IoSliceMut::new(&mut body)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let received = socket::recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let mut files = Vec::new();
    for control in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            // SAFETY: the kernel has just made these descriptors, and nothing else knows them.
            files.extend(numbers.into_iter().map(|number| unsafe { OwnedFd::from_raw_fd(number) }));
        }
    }
    Ok(Message { kind: kind[0], body, files })
}

/// Beside the containers' folders, where no confined container reaches it.
pub(super) fn socket_of(root: &Path, supervisor: i32) -> PathBuf {
    root.join(format!(".{supervisor}.{EXTENSION}"))
}

pub(super) fn listen(path: &Path) -> io::Result<OwnedFd> {
    fs::remove_file(path).ok();
    let socket = at(path, socket::bind)?;
    socket::listen(&socket, Backlog::MAXCONN)?;
    Ok(socket)
}

pub(super) fn connect(path: &Path) -> io::Result<OwnedFd> {
    at(path, socket::connect)
}

/// The path itself may be too long for a socket's address.
fn at(path: &Path, call: fn(RawFd, &dyn socket::SockaddrLike) -> nix::Result<()>) -> io::Result<OwnedFd> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let folder = File::options().read(true).custom_flags(libc::O_PATH).open(folder)?;
    let address = UnixAddr::new(&Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name))?;
    let socket = socket::socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
    call(socket.as_raw_fd(), &address)?;
    Ok(socket)
}
