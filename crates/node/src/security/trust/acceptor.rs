//! Connections to the mesh port of a secured node. Only those of members are passed on to be served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::trust::{Presented, Standing};
use embermesh_proto::v1;
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::BoxStream;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connections::revocable;
use super::{Keyring, Trust, client, service, tls};
use crate::peers::net::{Accepted, Caller, Stream};
use crate::telemetry::metrics::security::Refusal;

/// From a connection's arrival to the end of its handshake, or of its trust call.
const DEADLINE: Duration = client::PATIENCE;
/// More than strangers can hold open within their budget and the deadline.
const MOST_PENDING: usize = 2048;
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// All handshakes run in the task that polls this stream, so together they take one thread at most.
pub(crate) fn authenticated(
    trust: Arc<Trust>,
    connections: BoxStream<'static, (Box<dyn Stream>, SocketAddr)>,
) -> BoxStream<'static, Accepted> {
    let judge = move |(stream, from): (Box<dyn Stream>, SocketAddr)| {
        let trust = trust.clone();
        async move {
            let keyring = &trust.keyring;
            let is_admitted = keyring.handshakes.lock().admit(from.ip().to_canonical(), keyring.clock.now());
            let outcome = match is_admitted {
                true => {
                    timeout(DEADLINE, Box::pin(accept(&trust, stream, from))).await.unwrap_or(Err(Refusal::Handshake))
                }
                false => Err(Refusal::Throttled),
            };
            outcome.unwrap_or_else(|why| {
                keyring.metrics.refused(why);
                tracing::debug!(%from, ?why, "a connection was refused");
                None
            })
        }
    };
    connections.map(judge).buffer_unordered(MOST_PENDING).filter_map(ready).boxed()
}

/// Returns `None` after a trust call.
async fn accept(trust: &Trust, stream: Box<dyn Stream>, from: SocketAddr) -> Result<Option<Accepted>, Refusal> {
    let keyring = &trust.keyring;
    let refund = || keyring.handshakes.lock().refund(from.ip().to_canonical());
    // Reads after the first byte bypass this buffer.
    let mut stream = BufReader::with_capacity(1, stream);
    if stream.fill_buf().await.ok().and_then(<[u8]>::first).ok_or(Refusal::Handshake)? != &TLS_HANDSHAKE_RECORD {
        if !keyring.current().state().allows_plaintext_from(from.ip()) {
            return Err(Refusal::Plaintext);
        }
        refund();
        return Ok(Some(accepted(keyring, stream, Caller::Plaintext(from.ip()))));
    }
    let acceptor = TlsAcceptor::from(keyring.current().peer_tls.clone());
    let mut stream = acceptor.accept(stream).await.map_err(|_| Refusal::Handshake)?;
    let (peer, standing) = judge(keyring, stream.get_ref().1).ok_or(Refusal::Stranger)?;
    stream.write_u8(standing_message(standing) as u8).await.map_err(|_| Refusal::Handshake)?;
    stream.flush().await.map_err(|_| Refusal::Handshake)?;
    if matches!(standing, Standing::Member | Standing::Lapsed) {
        refund();
    }
    match standing {
        Standing::Ejected => Err(Refusal::Ejected),
        _ if stream.get_ref().1.alpn_protocol() == Some(tls::TRUST) => {
            service::serve(trust, &mut stream, peer, from).await.map(|()| None)
        }
        Standing::Member => Ok(Some(accepted(keyring, stream, Caller::Member(Arc::new(peer))))),
        Standing::Lapsed => Err(Refusal::Expired),
        Standing::Stranger => Err(Refusal::Stranger),
    }
}

fn judge(keyring: &Keyring, connection: &rustls::CommonState) -> Option<(Presented, Standing)> {
    let current = keyring.current();
    let peer = tls::peer_leaf(connection)?.presented(current.membership(), keyring.clock.wall_ms());
    let standing = current.membership().standing(&peer);
    Some((peer, standing))
}

fn accepted(keyring: &Keyring, stream: impl Stream + 'static, caller: Caller) -> Accepted {
    Accepted::new(revocable(keyring, stream, caller.clone()), caller)
}

fn standing_message(standing: Standing) -> v1::Standing {
    match standing {
        Standing::Member => v1::Standing::Member,
        Standing::Lapsed => v1::Standing::Lapsed,
        Standing::Ejected => v1::Standing::Ejected,
        Standing::Stranger => v1::Standing::Unspecified,
    }
}
