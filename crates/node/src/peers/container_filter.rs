//! Drops mesh connections and gossip datagrams that come from this node's own containers. Action code may reach the
//! network, but not the agent that runs it. The HTTP API does its own check.

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use embermesh_engine::Engine;
use embermesh_gossip::{DatagramSocket, Datagrams, KernelBuffer};
use tokio::net::TcpListener;

use super::net::{Listener, Net, Stream};

/// Wraps a transport and checks each source address with the engine.
pub(crate) struct ContainerFilter<T> {
    inner: T,
    engine: Arc<dyn Engine>,
}

impl<T> ContainerFilter<T> {
    pub(crate) fn new(inner: T, engine: Arc<dyn Engine>) -> Self {
        Self { inner, engine }
    }

    fn admits(&self, from: SocketAddr) -> bool {
        let is_own_container = self.engine.is_own_container(from.ip());
        if is_own_container {
            tracing::debug!(%from, "dropped traffic from a container to the mesh port");
        }
        !is_own_container
    }
}

impl<T: fmt::Debug> fmt::Debug for ContainerFilter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ContainerFilter").field(&self.inner).finish()
    }
}

#[async_trait]
impl Net for ContainerFilter<Arc<dyn Net>> {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(ContainerFilter::new(self.inner.listen(at).await?, self.engine.clone())))
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        self.inner.connect(to).await
    }

    async fn listen_api(&self, at: SocketAddr) -> io::Result<Option<TcpListener>> {
        self.inner.listen_api(at).await
    }
}

#[async_trait]
impl Listener for ContainerFilter<Box<dyn Listener>> {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        loop {
            let (stream, from) = self.inner.accept().await?;
            if self.admits(from) {
                return Ok((stream, from));
            }
        }
    }
}

#[async_trait]
impl Datagrams for ContainerFilter<Arc<dyn Datagrams>> {
    async fn open(&self, listen: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        Ok(Box::new(ContainerFilter::new(self.inner.open(listen).await?, self.engine.clone())))
    }

    async fn resolve(&self, host_port: &str) -> io::Result<Vec<SocketAddr>> {
        self.inner.resolve(host_port).await
    }
}

#[async_trait]
impl DatagramSocket for ContainerFilter<Box<dyn DatagramSocket>> {
    async fn send_to(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.inner.send_to(to, datagram).await
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let (length, from) = self.inner.recv_from(buffer).await?;
            if self.admits(from) {
                return Ok((length, from));
            }
        }
    }

    fn kernel_buffer(&self) -> Option<KernelBuffer> {
        self.inner.kernel_buffer()
    }
}
