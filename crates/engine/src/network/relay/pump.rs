//! Copies between two connections. Each end sees the other one close its half, or break.

use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use nix::sys::socket::{MsgFlags, recv};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::BUFFER;

/// The program's own keep-alive packets reach only the relay. These find a dead peer, and keep the entry in a NAT.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
/// The time to pass on what a peer has sent before it broke, such as its answer to an upload that it refuses.
const LAST_BYTES: Duration = Duration::from_secs(10);

/// How one direction has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Closed,
    SourceBroke,
    /// The kernel reports an error only once, so reading from that sink will now look like a close.
    SinkBroke,
    /// The sink had closed in good order before.
    SinkLeft,
}

/// `upload` is dropped once the host's kernel has all that the program has sent.
pub(super) async fn both_ways(program: TcpStream, server: TcpStream, upload: TaskTrackerToken) {
    for stream in [&program, &server] {
        stream.set_nodelay(true).and_then(|()| SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)).ok();
        // Each end sees a reset unless `close_half` has come first, even if this process is killed.
        SockRef::from(stream).set_linger(Some(Duration::ZERO)).ok();
    }
    let (mut up, mut down) = (pin!(one_way(&program, &server)), pin!(one_way(&server, &program)));
    // Neither direction notices a program that has given up on a stalled server.
    let mut given_up = pin!(program.ready(Interest::ERROR).then(|_| sleep(LAST_BYTES)));
    let (end, source, sink, back) = tokio::select! {
        end = &mut up => (end, &program, &server, down),
        end = &mut down => (end, &server, &program, up),
        () = &mut given_up => return,
    };
    let closes_back = match end {
        End::SourceBroke => false,
        End::SinkBroke | End::SinkLeft => timeout(LAST_BYTES, back).await == Ok(End::Closed) && end == End::SinkLeft,
        End::Closed => {
            close_half(sink);
            if std::ptr::eq(sink, &server) {
                drop(upload);
            }
            tokio::select! {
                end = back => end == End::Closed,
                // Nobody reads from the source any more, so only this notices when it is gone for good.
                _ = source.ready(Interest::ERROR) => false,
                () = given_up => false,
            }
        }
    };
    if closes_back {
        close_half(source);
        timeout(LAST_BYTES, discard_input(source)).await.ok();
    }
}

/// Closing a socket with unread input would reset it, and lose what it has yet to send.
async fn discard_input(stream: &TcpStream) {
    let discard = || BUFFER.with_borrow_mut(|buffer| Ok(recv(stream.as_raw_fd(), buffer, MsgFlags::MSG_TRUNC)?));
    while let Ok(1..) = stream.async_io(Interest::READABLE, discard).await {}
}

fn close_half(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    socket.set_linger(None).and_then(|()| socket.shutdown(Shutdown::Write)).ok();
}

async fn one_way(source: &TcpStream, sink: &TcpStream) -> End {
    loop {
        consume_budget().await;
        if source.readable().await.is_err() || sink.writable().await.is_err() {
            return End::SourceBroke;
        }
        if let Some(end) = BUFFER.with_borrow_mut(|buffer| copy_some(source, sink, buffer)) {
            return end;
        }
    }
}

/// Bytes stay with the source until the sink has taken them.
fn copy_some(source: &TcpStream, sink: &TcpStream, buffer: &mut [u8]) -> Option<End> {
    let receive = |buffer: &mut [u8], flags| recv(source.as_raw_fd(), buffer, flags).map_err(io::Error::from);
    let length = match source.try_io(Interest::READABLE, || receive(buffer, MsgFlags::MSG_PEEK)) {
        Ok(0) => return Some(End::Closed),
        Ok(length) => length,
        Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
        Err(_) => return Some(End::SourceBroke),
    };
    match sink.try_write(&buffer[..length]).map_err(|error| error.kind()) {
        // This flag discards the bytes without copying them.
        Ok(sent) => receive(&mut buffer[..sent], MsgFlags::MSG_TRUNC).is_err().then_some(End::SourceBroke),
        Err(ErrorKind::WouldBlock) => None,
        Err(ErrorKind::BrokenPipe) => Some(End::SinkLeft),
        Err(_) => Some(End::SinkBroke),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_util::task::TaskTracker;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_programs_reset_ends_the_connection_to_a_server_that_has_closed_its_half_and_reads_nothing() {
        let ((mut program, inner), (mut server, outer)) = (pair().await, pair().await);
        let pump = tokio::spawn(both_ways(inner, outer, TaskTracker::new().token()));
        server.shutdown().await.unwrap();
        assert_eq!(program.read(&mut [0]).await.unwrap(), 0);
        let part = vec![0; 1 << 20];
        while timeout(Duration::from_millis(200), program.write_all(&part)).await.is_ok() {}
        SockRef::from(&program).set_linger(Some(Duration::ZERO)).unwrap();
        drop(program);
        tokio::time::pause();
        timeout(3 * LAST_BYTES, pump).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_reset_follows_the_last_bytes_and_looks_like_no_close_whichever_direction_meets_it() {
        // The relay begins with either direction at random.
        for _ in 0..32 {
            let ((mut program, inner), (mut server, outer)) = (pair().await, pair().await);
            program.write_all(b"upload").await.unwrap();
            server.write_all(b"413").await.unwrap();
            SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
            drop(server);
            outer.ready(Interest::ERROR).await.unwrap();
            both_ways(inner, outer, TaskTracker::new().token()).await;
            let mut answer = Vec::new();
            let end = program.read_to_end(&mut answer).await.unwrap_err();
            assert_eq!((&answer[..], end.kind()), (&b"413"[..], ErrorKind::ConnectionReset));
        }
    }
}
