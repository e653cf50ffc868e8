//! How a container reaches the TCP services of its namespace as `NAME.internal`.
//!
//! ```text
//! /etc/hosts: db.internal is 247.9.4.1 ── the program connects ── nftables ── the warden's transparent listener ── the agent
//! ```
//!
//! One listener takes all addresses and ports, so it occupies no port that the program may want. Its connections tell where
//! they were meant to go. The agent asks for the listener and the file only once the namespace has a TCP service.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Seek as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Fuse, FusedFuture as _};
use ipnet::{IpNet, Ipv4Net};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::netlink::{Encoded, Netlink};
use super::{buffers, interfaces, nftables as nft, relay, siblings};
use crate::ContainerSpec;
use crate::logs::Stream;

/// Reserved addresses, which no network routes.
pub const NETWORK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(247, 0, 0, 0), 8);
pub(crate) const HOSTS_FILE: &str = "/etc/hosts";
const LISTENER: SocketAddr = SocketAddr::new(siblings::IP, relay::PORT);
const BACKLOG: i32 = 1024;
/// Ends the lines that the agent has written.
const MARK: &str = " # embermesh";
/// The program may be able to write the file.
const MOST_HOSTS_BYTES: u64 = 16 << 20;

/// The TCP services of a namespace.
pub type Names = Vec<(Ipv4Addr, String)>;

/// Gives the agent a container's hosts files, and its transparent listener. Both calls block.
pub(crate) trait Outlets: Send + Sync {
    fn hosts_files(&self) -> io::Result<Vec<File>>;
    fn outlet(&self) -> io::Result<std::net::TcpListener>;
}

/// What a warden keeps for its agents.
pub(crate) struct Outlet {
    pub(super) listener: Socket,
    pub(super) hosts: File,
}

/// A connection that is reset if it is dropped before its shutdown, or if this process dies. Otherwise the other end would take a
/// break for a whole message.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
}

impl Outlet {
    /// In a network whose rules have the [`diversion`].
    pub(crate) fn new(hosts: File) -> io::Result<Self> {
        Ok(Self { listener: listen()?, hosts })
    }

    /// In a network of Docker's. The containers that join it share this one's hosts file.
    pub(super) fn beside_firewall() -> io::Result<Self> {
        divert()?;
        Self::new(File::options().read(true).write(true).open(HOSTS_FILE)?)
    }
}

/// The transparent listener of this thread's network.
pub(super) fn listen() -> io::Result<Socket> {
    let listener = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    listener.set_ip_transparent_v4(true)?;
    // An accepted socket counts as bound to the server's port, on which the program may want to listen too.
    listener.set_reuse_address(true)?;
    buffers::limit_received(&listener)?;
    listener.bind(&LISTENER.into())?;
    listener.listen(BACKLOG)?;
    Ok(listener)
}

/// Gives this thread's network, which is one of Docker's, the [`diversion`].
pub(super) fn divert() -> io::Result<()> {
    interfaces::add_route(NETWORK.into(), libc::RTN_LOCAL)?;
    nft::install(&Netlink::open(libc::NETLINK_NETFILTER)?, libc::NF_INET_PRE_ROUTING, vec![diversion()])
}

pub(super) fn diversion() -> Encoded {
    [nft::destination(IpNet::V4(NETWORK)), nft::protocol(libc::IPPROTO_TCP), nft::divert(LISTENER), nft::accept()]
        .concat()
}

/// Makes a container's own copy of the host's file.
pub(crate) fn copy_hosts(to: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create_new(true).open(to)?;
    file.write_all_at(&fs::read(HOSTS_FILE).unwrap_or_default(), 0)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    Ok(file)
}

/// Returns when the container knows the names of now. Then it keeps them up to date, and serves their connections, until `end`.
pub(crate) async fn follow(spec: &ContainerSpec, outlets: Arc<dyn Outlets>, end: CancellationToken) {
    let Some(siblings) = spec.siblings.clone() else { return };
    let (id, namespace, logs) = (spec.id.clone(), spec.namespace.clone(), spec.logs.clone());
    let tell = move |error: io::Error| {
        logs.line(Stream::Stderr, None, &format!("embermesh: this container can't reach TCP services: {error}"));
    };
    let mut changes = siblings.changes_of_names();
    let mut names = siblings.names(&namespace);
    let mut listener = if names.is_empty() { None } else { publish(&outlets, &names).await.map_err(&tell).ok() };
    tokio::spawn(end.run_until_cancelled_owned(async move {
        let mut serving = pin!(Fuse::terminated());
        loop {
            if let Some(listener) = listener.take().filter(|_| serving.is_terminated()) {
                serving.set(siblings.serve_connections(&id, listener).fuse());
            }
            tokio::select! {
                () = &mut serving => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
            let before = std::mem::replace(&mut names, siblings.names(&namespace));
            if names != before {
                listener = publish(&outlets, &names).await.map_err(&tell).ok();
            }
        }
    }));
}

async fn publish(outlets: &Arc<dyn Outlets>, names: &Names) -> io::Result<TcpListener> {
    let (outlets, names) = (outlets.clone(), names.clone());
    let listener = spawn_blocking(move || {
        outlets.hosts_files()?.iter().try_for_each(|file| write_hosts(file, &names))?;
        outlets.outlet()
    });
    TcpListener::from_std(listener.await??)
}

/// The file is mounted, so it can't be replaced. Its other lines keep their places, for a program that reads it meanwhile.
fn write_hosts(mut file: &File, names: &Names) -> io::Result<()> {
    let mut before = Vec::new();
    file.rewind()?;
    file.take(MOST_HOSTS_BYTES).read_to_end(&mut before)?;
    let others =
        before.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.trim_ascii_end().ends_with(MARK.as_bytes()));
    let mut text = Vec::from_iter(others.flatten().copied());
    text.extend(text.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
    text.extend(names.iter().flat_map(|(address, name)| format!("{address} {name}{MARK}\n").into_bytes()));
    file.write_all_at(&text, 0)?;
    file.set_len(text.len() as u64)
}

impl Connection {
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        buffers::limit_unsent(&stream)?;
        SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
        Ok(Self { stream })
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
        Poll::Ready(SockRef::from(&self.stream).set_linger(None))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_names_replace_earlier_ones_and_leave_the_other_lines_alone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"127.0.0.1 localhost\r\n# caf\xe9\n10.0.0.1 last").unwrap();
        let name = |last, name: &str| (Ipv4Addr::new(247, 0, 0, last), name.to_owned());
        write_hosts(file.as_file(), &vec![name(1, "a.internal"), name(2, "b.internal")]).unwrap();
        write_hosts(file.as_file(), &vec![name(2, "b.internal")]).unwrap();
        let expected = b"127.0.0.1 localhost\r\n# caf\xe9\n10.0.0.1 last\n247.0.0.2 b.internal # embermesh\n";
        assert_eq!(fs::read(&file).unwrap(), expected);
    }
}
