//! The TCP abstraction. Production uses the host's sockets, and a simulation provides its own.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use bytes::Bytes;
use embermesh_core::NodeId;
use embermesh_core::trust::Presented;
use embermesh_gossip::{DatagramSocket, Datagrams, UdpDatagrams};
use embermesh_host::names;
use embermesh_http::turn;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::server::Connected;

/// With the default of 128, one client's burst of connections makes the kernel drop others' for a second.
const API_BACKLOG: i32 = 4096;

/// A byte stream between two nodes.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[async_trait]
pub trait Net: Send + Sync + std::fmt::Debug + 'static {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>>;
    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>>;

    /// Binds the HTTP API's listener. Returns `None` if the node serves no API, as in a simulation.
    async fn listen_api(&self, at: SocketAddr) -> io::Result<Option<TcpListener>> {
        let listener = TcpListener::bind(at).await?;
        SockRef::from(&listener).listen(API_BACKLOG)?;
        Ok(Some(listener))
    }
}

#[async_trait]
pub trait Listener: Send + 'static {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)>;
}

/// Makes the connections to members.
pub(crate) trait Dial: Send + Sync + std::fmt::Debug {
    /// The network without any handshake.
    fn plain(&self) -> Arc<dyn Net>;

    /// A network on top of `net` whose connections reach that node only, or any member if none is named.
    fn over(&self, net: Arc<dyn Net>, node: Option<&NodeId>) -> Arc<dyn Net>;

    fn to(&self, node: Option<&NodeId>) -> Arc<dyn Net> {
        self.over(self.plain(), node)
    }

    fn checks_certificates(&self) -> bool;
}

/// The host's UDP, its names, and its TCP without Nagle's delay.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostNet;

#[async_trait]
impl Datagrams for HostNet {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        UdpDatagrams.open(listen).await
    }

    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        names::resolve(host_port).await
    }
}

#[async_trait]
impl Net for HostNet {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(at).await?))
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(to).await?;
        refuse_itself(&stream)?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

/// Rejects a TCP self-connection, which occurs if the target port has no listener and the kernel picks it as the source
/// port. The socket would read its own requests as responses, and keep the peer from binding the port.
fn refuse_itself(stream: &TcpStream) -> io::Result<()> {
    match stream.local_addr()? == stream.peer_addr()? {
        true => Err(io::ErrorKind::ConnectionRefused.into()),
        false => Ok(()),
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, from) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((Box::new(stream), from))
    }
}

/// The other end of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Caller {
    /// A node of an open mesh.
    Plaintext(IpAddr),
    Member(Arc<Presented>),
}

/// A connection to the mesh port.
pub(crate) struct Accepted {
    stream: Box<dyn Stream>,
    pub(crate) caller: Caller,
    /// Read from the stream, and not yet from this connection.
    peeked: Bytes,
}

impl Accepted {
    pub(crate) fn new(stream: Box<dyn Stream>, caller: Caller) -> Self {
        Self { stream, caller, peeked: Bytes::new() }
    }

    /// Waits for the connection's first bytes, which stay unread. The caller bounds the wait.
    pub(crate) async fn peek(&mut self, bytes: usize) -> io::Result<Bytes> {
        let mut first = vec![0; bytes];
        self.stream.read_exact(&mut first).await?;
        self.peeked = first.into();
        Ok(self.peeked.clone())
    }
}

impl Connected for Accepted {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            let before = buf.filled().len();
            return Pin::new(&mut self.stream).poll_read(cx, buf).map_ok(|()| turn::spend(buf.filled().len() - before));
        }
        let bytes = self.peeked.len().min(buf.remaining());
        buf.put_slice(&self.peeked.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs).map(spend_written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Counts a write of HTTP/2 against its task's turn.
pub(super) fn spend_written(written: io::Result<usize>) -> io::Result<usize> {
    written.inspect(|bytes| turn::spend(*bytes))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::BufReader;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn first_bytes_that_arrive_one_by_one_are_compared_whole_and_stay_unread() {
        for (sent, begins_so) in [("POST", true), ("PRI", false)] {
            let mut trickle = BufReader::with_capacity(1, io::Cursor::new(Vec::from(sent)));
            tokio::io::AsyncBufReadExt::fill_buf(&mut trickle).await.unwrap();
            let mut connection = Accepted::new(Box::new(trickle), Caller::Plaintext([127, 0, 0, 1].into()));
            let (mut read, begins) = (String::new(), connection.peek(2).await.unwrap() == "PO");
            connection.read_to_string(&mut read).await.unwrap();
            assert_eq!((read.as_str(), begins), (sent, begins_so));
        }
    }

    #[tokio::test]
    async fn a_socket_that_is_connected_with_itself_is_no_peer() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let own = socket.local_addr().unwrap();
        let stream = socket.connect(own).await.unwrap();
        assert_eq!(refuse_itself(&stream).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
