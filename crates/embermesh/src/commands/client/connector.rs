//! Connects the client's pool by TCP, and for `https` by TLS on top.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{io, vec};

use embermesh_engine::network::internal;
use embermesh_host::names;
use futures::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tower::{BoxError, Service};

#[derive(Debug, Clone)]
pub(super) struct Connector {
    pub(super) tcp: HttpConnector<Resolver>,
    pub(super) tls: Arc<ClientConfig>,
    /// Its connections are reset unless they are shut down, also if this process is killed.
    pub(super) resets: bool,
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, tls) = (self.tcp.call(uri.clone()), TlsConnector::from(self.tls.clone()));
        let resets = self.resets;
        Box::pin(async move {
            let tcp = connecting.await?.into_inner();
            let tcp: Box<dyn Stream> = if resets { Box::new(internal::Connection::new(tcp)?) } else { Box::new(tcp) };
            let stream: Box<dyn Stream> = if uri.scheme_str() == Some("https") {
                let name = ServerName::try_from(uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())?;
                Box::new(tls.connect(name, tcp).await?)
            } else {
                tcp
            };
            Ok(TokioIo::new(stream))
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Resolver;

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // The connector fills the port in.
        Box::pin(async move { Ok(names::resolve(&format!("{name}:0")).await?.into_iter()) })
    }
}
