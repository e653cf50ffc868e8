//! The client's side of trust.proto, and its framing. Such calls are rare, so each has a connection of its own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::trust::{Presented, TrustState};
use embermesh_proto::v1::trust_request::Call;
use embermesh_proto::v1::{self, Standing};
use futures::future::join_all;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::certificates::PrivateKey;
use super::credentials::{Certificate, to_json};
use super::dialer::Session;
use super::tls::Expected;
use super::{Dialer, Keyring, TrustError};
use crate::peers::MAX_MESSAGE_BYTES;
use crate::peers::net::Stream;

/// The deadline of a call, its handshake included.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

pub(super) struct Reply {
    pub(super) state: TrustState,
    pub(super) certificate: String,
    pub(super) authority_key: Option<PrivateKey>,
}

/// Exchanges the state with the members at these addresses, and returns the names of those that answered.
pub(super) async fn exchange(
    dialer: &Dialer,
    keyring: &Arc<Keyring>,
    addresses: Vec<SocketAddr>,
    patience: Duration,
) -> Vec<String> {
    let exchanges = addresses.into_iter().map(|at| async move {
        let exchanged = within(patience, at, async {
            // Taken before the server is judged, so an ejected node never gets a state from after its ejection.
            let state = to_json(&keyring.current().credentials.state)?;
            let (peer, session) = dial(dialer, keyring, at).await?;
            Ok((peer, call(session, Call::Exchange(state)).await?.state))
        });
        exchanged.await.inspect_err(|error| tracing::debug!(%error, "the trust state was not exchanged")).ok()
    });
    let states: Vec<_> = join_all(exchanges).await.into_iter().flatten().collect();
    let answered = states.iter().map(|(peer, _)| peer.identity.node.clone()).collect();
    if !states.is_empty()
        && let Err(error) = keyring.merge(states).await
    {
        tracing::warn!(%error, "a peer's trust state could not be merged");
    }
    answered
}

/// Gets a new certificate from the issuer at that address.
pub(super) async fn renew(
    dialer: &Dialer,
    keyring: &Arc<Keyring>,
    at: SocketAddr,
    names: Vec<String>,
) -> Result<(), TrustError> {
    let renewals = keyring.current().credentials.state.renewals;
    let request = v1::CertificateRequest { names: names.clone(), ..Default::default() };
    let asked = within(PATIENCE, at, async {
        let (peer, session) = dial(dialer, keyring, at).await?;
        Ok((peer, call(session, Call::Certify(request)).await?))
    });
    let (issuer, Reply { state, certificate, authority_key }) = asked.await?;
    keyring.merge(vec![(issuer, state)]).await?;
    let renewed = keyring.change(move |own| {
        (own.certificate, own.authority_key) = (Certificate { pem: certificate, names, renewals }, authority_key);
        Ok(())
    });
    renewed.await
}

/// Whether the member at that address shows an issuer's certificate.
pub(super) async fn is_issuer(dialer: &Dialer, keyring: &Arc<Keyring>, at: SocketAddr) -> bool {
    within(PATIENCE, at, dial(dialer, keyring, at)).await.is_ok_and(|(_, session)| session.server.is_issuer)
}

async fn dial(dialer: &Dialer, keyring: &Arc<Keyring>, at: SocketAddr) -> Result<(Presented, Session), TrustError> {
    let (own, server) = (keyring.current().certified.clone(), Expected::MemberOrLapsed(keyring.clone()));
    let session = Session::dial(dialer.net.as_ref(), at, own, server).await?;
    session.check_standing(keyring, &[Standing::Member, Standing::Lapsed])?;
    Ok((session.server.presented(keyring.current().membership(), keyring.clock.wall_ms()), session))
}

async fn call(session: Session, call: Call) -> Result<Reply, TrustError> {
    read_reply(session.at, request(session, call).await?)
}

pub(super) async fn request(Session { mut stream, at, .. }: Session, call: Call) -> Result<v1::TrustReply, TrustError> {
    let unreachable = |cause| TrustError::Unreachable { at, cause };
    send(&mut stream, v1::TrustRequest { call: Some(call) }).await.map_err(unreachable)?;
    receive(&mut stream, MAX_MESSAGE_BYTES).await.map_err(unreachable)
}

pub(super) fn read_reply(at: SocketAddr, reply: v1::TrustReply) -> Result<Reply, TrustError> {
    if !reply.refusal.is_empty() {
        return Err(TrustError::Refused { at, reason: reply.refusal });
    }
    Ok(Reply {
        state: serde_json::from_slice(&reply.state).map_err(TrustError::crypto)?,
        certificate: reply.certificate,
        authority_key: Some(reply.authority_key).filter(|pem| !pem.is_empty()).map(PrivateKey::try_from).transpose()?,
    })
}

pub(super) fn within<T>(
    patience: Duration,
    at: SocketAddr,
    call: impl Future<Output = Result<T, TrustError>>,
) -> impl Future<Output = Result<T, TrustError>> {
    let call = timeout(patience, Box::pin(call));
    async move { call.await.unwrap_or_else(|elapsed| Err(TrustError::Unreachable { at, cause: elapsed.into() })) }
}

pub(super) async fn send(stream: &mut dyn Stream, message: impl Message) -> io::Result<()> {
    let mut frame = u32::try_from(message.encoded_len()).map_err(io::Error::other)?.to_be_bytes().to_vec();
    message.encode(&mut frame)?;
    stream.write_all(&frame).await?;
    stream.flush().await
}

pub(super) async fn receive<M: Message + Default>(stream: &mut dyn Stream, most_bytes: usize) -> io::Result<M> {
    let length = stream.read_u32().await? as usize;
    if length > most_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes is too long")));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(M::decode(message.as_slice())?)
}
