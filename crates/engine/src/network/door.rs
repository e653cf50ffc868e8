//! The agent's connection to a [`warden`](super::warden), and the only way into that one's network. Its questions block.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IoSliceMut, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recv, recvmsg};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::internal::Outlets;
use super::siblings;
use super::warden::{HOSTS, IPV4_SOCKET, IPV6_SOCKET, LISTENERS, OUTLET};

const PATIENCE: Duration = Duration::from_secs(30);
const MAX_LINE_BYTES: u64 = 64 << 10;

pub(crate) struct Door {
    stream: UnixStream,
    /// Held from a question to its answer.
    turn: Mutex<()>,
}

impl Door {
    /// Waits until the warden has set its network up.
    pub(crate) async fn accept(socket: UnixListener) -> io::Result<Self> {
        let stream = timeout(PATIENCE, socket.accept()).await??.0.into_std()?;
        spawn_blocking(|| Self::open(stream)).await?
    }

    /// Takes a [copy](Self::copy) of an earlier agent, which may have left an answer unread.
    pub(crate) fn adopt(copy: OwnedFd) -> Self {
        while recv(copy.as_raw_fd(), &mut [0; 256], MsgFlags::MSG_DONTWAIT).is_ok_and(|bytes| bytes > 0) {}
        Self { stream: copy.into(), turn: Mutex::default() }
    }

    /// The warden lasts for as long as that is open, or until [`Self::close`].
    pub(crate) fn copy(&self) -> io::Result<OwnedFd> {
        self.stream.try_clone().map(OwnedFd::from)
    }

    /// Listens in the warden's network.
    pub(crate) async fn listen(self: Arc<Self>, address: SocketAddr) -> io::Result<TcpListener> {
        siblings::listen(spawn_blocking(move || self.socket(address)).await??, address)
    }

    fn open(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let door = Self { stream, turn: Mutex::default() };
        door.read_line::<Result<(), String>>()?.map_err(io::Error::other)?;
        Ok(door)
    }

    /// A socket of the warden's network that can connect to `address`.
    pub(crate) fn socket(&self, address: SocketAddr) -> io::Result<TcpSocket> {
        let socket = self.ask(if address.is_ipv4() { IPV4_SOCKET } else { IPV6_SOCKET }, Self::read_file)?;
        let socket = socket.ok_or_else(|| io::Error::other("no socket can be opened"))?;
        Ok(TcpSocket::from_std_stream(socket.into()))
    }

    pub(crate) fn listeners(&self) -> io::Result<Vec<SocketAddr>> {
        self.ask(LISTENERS, Self::read_line)
    }

    /// Makes the warden exit.
    pub(crate) fn close(&self) {
        self.stream.shutdown(Shutdown::Both).ok();
    }

    fn ask<T>(&self, question: u8, read: fn(&Self) -> io::Result<T>) -> io::Result<T> {
        let _turn = self.turn.lock();
        (&self.stream).write_all(&[question]).and_then(|()| read(self)).map_err(|error| {
            // A late answer would be taken for the next one.
            self.close();
            io::Error::new(io::ErrorKind::NetworkDown, format!("the service's network is gone: {error}"))
        })
    }

    fn read_line<T: serde::de::DeserializeOwned>(&self) -> io::Result<T> {
        let line = BufReader::new((&self.stream).take(MAX_LINE_BYTES)).lines().next();
        Ok(serde_json::from_str(&line.ok_or(io::ErrorKind::UnexpectedEof)??)?)
    }

    #[allow(unsafe_code, reason = "nix returns a received descriptor as a number")]
    fn read_file(&self) -> io::Result<Option<OwnedFd>> {
        loop {
            let (mut byte, mut control) = ([0], nix::cmsg_space!(RawFd));
            let mut data = [IoSliceMut::new(&mut byte)];
            let message =
                match recvmsg::<()>(self.stream.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)
                {
                    Err(Errno::EINTR) => continue,
                    Ok(message) if message.bytes == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                    message => message?,
                };
            let Some(ControlMessageOwned::ScmRights(files)) = message.cmsgs().into_iter().flatten().next() else {
                return Ok(None);
            };
            // SAFETY: the kernel has just made this descriptor, and nothing else knows it.
            return Ok(files.first().map(|file| unsafe { OwnedFd::from_raw_fd(*file) }));
        }
    }
}

impl Outlets for Door {
    fn hosts_files(&self) -> io::Result<Vec<File>> {
        Ok(vec![self.ask(HOSTS, Self::read_file)?.ok_or_else(no_outlet)?.into()])
    }

    fn outlet(&self) -> io::Result<std::net::TcpListener> {
        self.ask(OUTLET, Self::read_file)?.map(Into::into).ok_or_else(no_outlet)
    }
}

fn no_outlet() -> io::Error {
    io::Error::other("it could not get its own /etc/hosts, or the kernel lacks nft_tproxy")
}
