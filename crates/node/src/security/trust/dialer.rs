//! Connections to peers: mutual TLS in a secured mesh, plaintext in an open one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use embermesh_core::NodeId;
use embermesh_proto::v1::Standing;
use rustls::sign::CertifiedKey;
use tokio::io::AsyncReadExt as _;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificates::Leaf;
use super::connections::revocable;
use super::tls::{self, Expected};
use super::{Keyring, TrustError};
use crate::peers::net::{Caller, Dial, Listener, Net, Stream};

#[derive(Debug, Clone)]
pub struct Dialer {
    pub(super) net: Arc<dyn Net>,
    keyring: Option<Arc<Keyring>>,
}

impl Dialer {
    pub(crate) fn new(net: Arc<dyn Net>, keyring: Option<Arc<Keyring>>) -> Self {
        Self { net, keyring }
    }

    /// A network whose connections reach that node only, or any member if none is named.
    pub fn to(&self, node: Option<&NodeId>) -> Arc<dyn Net> {
        Dial::to(self, node)
    }
}

impl Dial for Dialer {
    fn plain(&self) -> Arc<dyn Net> {
        self.net.clone()
    }

    fn over(&self, net: Arc<dyn Net>, node: Option<&NodeId>) -> Arc<dyn Net> {
        match self.keyring.clone() {
            Some(keyring) => Arc::new(SecuredNet { net, keyring, node: node.map(NodeId::to_string) }),
            None => net,
        }
    }

    fn checks_certificates(&self) -> bool {
        self.keyring.is_some()
    }
}

#[derive(Debug)]
struct SecuredNet {
    net: Arc<dyn Net>,
    keyring: Arc<Keyring>,
    node: Option<String>,
}

#[async_trait]
impl Net for SecuredNet {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let (keyring, stream) = (&self.keyring, self.net.connect(to).await?);
        let current = keyring.current();
        let membership = current.membership();
        if current.state().allows_plaintext(to) && !self.node.as_ref().is_some_and(|node| membership.has_member(node)) {
            return Ok(revocable(keyring, stream, Caller::Plaintext(to.ip())));
        }
        let server = Expected::Member(keyring.clone(), self.node.clone());
        let session = Session::open(stream, to, current.certified.clone(), server).await.map_err(io::Error::other)?;
        session.check_standing(keyring, &[Standing::Member]).map_err(io::Error::other)?;
        let peer = session.server.presented(keyring.current().membership(), keyring.clock.wall_ms());
        Ok(revocable(keyring, session.stream, Caller::Member(Arc::new(peer))))
    }
}

/// A connection after its handshake.
pub(super) struct Session {
    pub(super) stream: Box<TlsStream<Box<dyn Stream>>>,
    pub(super) at: SocketAddr,
    pub(super) server: Leaf,
    /// How the server judges this client. TLS 1.3 would report a refusal only after the first request, and the caller
    /// could not tell whether that request was carried out.
    pub(super) standing: Standing,
}

impl Session {
    pub(super) async fn dial(
        net: &dyn Net,
        at: SocketAddr,
        own: Arc<CertifiedKey>,
        server: Expected,
    ) -> Result<Self, TrustError> {
        Self::open(net.connect(at).await.map_err(|cause| TrustError::Unreachable { at, cause })?, at, own, server).await
    }

    async fn open(
        stream: Box<dyn Stream>,
        at: SocketAddr,
        own: Arc<CertifiedKey>,
        server: Expected,
    ) -> Result<Self, TrustError> {
        let failed = |cause: io::Error| match cause.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::General(reason)) => TrustError::Untrusted { at, reason: reason.clone() },
            _ => TrustError::Unreachable { at, cause },
        };
        // rustls sends no server name for an IP address.
        let handshake = Box::pin(TlsConnector::from(tls::peer_client(own, server)?).connect(at.ip().into(), stream));
        let mut stream = Box::new(handshake.await.map_err(failed)?);
        let standing = Standing::try_from(i32::from(stream.read_u8().await.map_err(failed)?)).unwrap_or_default();
        let server = tls::peer_leaf(stream.get_ref().1).ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?;
        Ok(Self { stream, at, server, standing })
    }

    pub(super) fn check_standing(&self, keyring: &Keyring, sufficient: &[Standing]) -> Result<(), TrustError> {
        let is_ejected = self.standing == Standing::Ejected;
        if !keyring.is_ejected.swap(is_ejected, Ordering::Relaxed) && is_ejected {
            tracing::error!(peer = self.server.identity.node, "{}", TrustError::Ejected);
        }
        match self.standing {
            standing if sufficient.contains(&standing) => Ok(()),
            Standing::Ejected => Err(TrustError::Ejected),
            Standing::Lapsed => Err(TrustError::Lapsed),
            _ => Err(TrustError::Stranger),
        }
    }
}
