//! The production transport: plain UDP, and the statistics of the kernel's receive buffer.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use async_trait::async_trait;
use socket2::SockRef;
use tokio::net::UdpSocket;

use crate::transport::{DatagramSocket, Datagrams};

/// The requested buffer size, enough for the largest mesh. The kernel caps it at `net.core.rmem_max`, then doubles it
/// for its bookkeeping.
pub(super) const BUFFER_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Copy, Default)]
pub struct UdpDatagrams;

/// A socket's receive buffer in the kernel.
#[derive(Debug, Clone, Copy)]
pub struct KernelBuffer {
    /// The size, including the kernel's bookkeeping.
    pub bytes: usize,
    inode: u64,
}

impl KernelBuffer {
    fn of(socket: &UdpSocket) -> io::Result<Self> {
        let bytes = SockRef::from(socket).recv_buffer_size()?;
        let inode = File::from(socket.as_fd().try_clone_to_owned()?).metadata()?.ino();
        Ok(Self { bytes, inode })
    }

    /// The datagrams dropped on a full buffer since the socket was opened.
    pub(super) fn dropped(&self) -> Option<u64> {
        ["/proc/self/net/udp", "/proc/self/net/udp6"]
            .iter()
            .find_map(|table| dropped(&fs::read_to_string(table).ok()?, self.inode))
    }
}

#[async_trait]
impl Datagrams for UdpDatagrams {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        let socket = UdpSocket::bind(listen).await?;
        // A buffer that is too small is reported later, when the mesh's size is known.
        SockRef::from(&socket).set_recv_buffer_size(BUFFER_BYTES).ok();
        Ok(Box::new(socket))
    }
}

#[async_trait]
impl DatagramSocket for UdpSocket {
    async fn send_to(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        UdpSocket::send_to(self, datagram, to).await.map(|_| ())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        UdpSocket::recv_from(self, buffer).await
    }

    fn kernel_buffer(&self) -> Option<KernelBuffer> {
        KernelBuffer::of(self).ok()
    }
}

/// Reads the last column of the inode's line in `/proc/net/udp`.
fn dropped(table: &str, inode: u64) -> Option<u64> {
    let columns = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut own = columns.filter(|columns| columns.get(9).is_some_and(|found| found.parse() == Ok(inode)));
    own.next()?.get(12)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn what_the_kernel_dropped_for_want_of_room_is_counted() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(socket) = UdpSocket::bind(address).await else { continue };
            SockRef::from(&socket).set_recv_buffer_size(4_096).unwrap();
            let buffer = socket.kernel_buffer().unwrap();
            assert!((4_096..100_000).contains(&buffer.bytes), "{buffer:?}");
            assert_eq!(buffer.dropped(), Some(0));
            let to = socket.local_addr().unwrap();
            let sender = UdpSocket::bind(address).await.unwrap();
            for _ in 0..50 {
                DatagramSocket::send_to(&sender, to, &[0; 1_000]).await.unwrap();
            }
            assert!((1..50).contains(&buffer.dropped().unwrap()), "{:?}", buffer.dropped());
        }
    }
}
