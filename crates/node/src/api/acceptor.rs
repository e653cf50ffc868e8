//! How a connection to a secured node begins. One port serves TLS to everybody, and plain HTTP to this host.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_http::Response;
use embermesh_http::server::Connection;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use super::certificate::ApiCertificate;
use super::invoke::ACTIVATION_ID;
use super::strangers::{Stranger, Strangers};
use crate::security::api_keys::KeyKind;
use crate::telemetry::metrics::security::ApiRefusals;
use crate::tenants::Seat;

/// Includes the wait for a turn.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a TLS handshake. No HTTP method begins with it.
pub(crate) const TLS_HANDSHAKE: u8 = 22;

#[derive(Debug)]
pub(super) struct Acceptor {
    pub(super) certificate: ApiCertificate,
    pub(super) strangers: Arc<Strangers>,
    pub(super) refusals: ApiRefusals,
}

/// What is known of a connection's other end. The default is a client on this host, or any client of an open node.
#[derive(Debug, Default)]
pub(super) struct Client {
    pub(super) is_remote: bool,
    pub(super) peer: Peer,
    /// Held until the client shows a valid key.
    pub(super) stranger: Option<Stranger>,
    /// The first valid key that the client showed.
    pub(super) key: Option<KeyKind>,
    pub(super) seat: Option<Seat>,
}

/// What a handler learns of its connection.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Peer {
    /// `None` on a Unix socket.
    pub(super) address: Option<IpAddr>,
    pub(super) has_tls: bool,
}

impl Client {
    /// Whether a network can read the connection.
    pub(super) fn is_exposed(&self) -> bool {
        self.is_remote && !self.peer.has_tls
    }

    /// Whether the next request has to wait for a turn after this response. The callers of web actions are users.
    pub(super) fn owes_turn(&mut self, response: &Response) -> bool {
        let Some(stranger) = &mut self.stranger else { return false };
        let ran_action = response.headers.get(ACTIVATION_ID).is_some();
        if ran_action {
            stranger.refund();
        }
        !ran_action
    }
}

impl Acceptor {
    /// Waits for the first byte, and completes a TLS handshake if the client begins one.
    pub(super) async fn open(&self, stream: TcpStream, mut stranger: Stranger) -> io::Result<(Connection, Client)> {
        let from = stream.peer_addr()?.ip();
        let is_remote = is_remote(from, stream.local_addr()?.ip());
        let mut first = [0];
        stream.peek(&mut first).await?;
        let has_tls = first == [TLS_HANDSHAKE];
        let connection = if has_tls {
            let handshake = Box::pin(async {
                stranger.take_turn().await;
                let begun = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
                let config = self.certificate.config(&begun.client_hello());
                begun.into_stream(config).await
            });
            let shaken = timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or_else(|late| Err(late.into()));
            Connection::new(shaken.inspect_err(|_| self.refusals.handshake.increment(1))?)
        } else {
            if is_remote {
                stranger.take_turn().await;
            }
            Connection::new(stream)
        };
        let peer = Peer { address: Some(from), has_tls };
        Ok((connection, Client { is_remote, peer, stranger: Some(stranger), key: None, seat: None }))
    }
}

/// A process that calls an address of its own host has that address as its source, and uses the loopback device.
pub(crate) fn is_remote(from: IpAddr, to: IpAddr) -> bool {
    !from.to_canonical().is_loopback() && from != to
}
