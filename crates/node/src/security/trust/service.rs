//! The server's side of trust.proto: joins, renewals and exchanges of the state.

use std::io;
use std::net::SocketAddr;

use embermesh_core::trust::{JoinRefusal, Membership, Presented, Standing, Tokens};
use embermesh_proto::v1;
use embermesh_proto::v1::trust_request::Call;

use super::credentials::{Credentials, to_json};
use super::{Token, Trust, TrustError, client, dial_back};
use crate::peers::MAX_MESSAGE_BYTES;
use crate::peers::net::Stream;
use crate::telemetry::metrics::security::Refusal;

/// The longest request of a stranger.
const MOST_JOIN_BYTES: usize = 4096;

/// Serves one call.
pub(super) async fn serve(
    trust: &Trust,
    stream: &mut dyn Stream,
    peer: Presented,
    from: SocketAddr,
) -> Result<(), Refusal> {
    let is_member = trust.keyring.current().membership().includes(&peer);
    let most_bytes = if is_member { MAX_MESSAGE_BYTES } else { MOST_JOIN_BYTES };
    let outcome = match client::receive(stream, most_bytes).await.map(|request: v1::TrustRequest| request.call) {
        Ok(Some(Call::Certify(request))) => match reach(trust, &peer, &request, from).await? {
            Some(found) if dial_back::has_failed(&found) => {
                tracing::warn!(
                    node = peer.identity.node,
                    ?found,
                    "a node does not join, since its dial-back has failed"
                );
                let refusal = "the dial-back has failed".to_owned();
                Ok(v1::TrustReply { refusal, dial_back: Some(found), ..Default::default() })
            }
            dial_back => certify(trust, peer, request).await.map(|reply| v1::TrustReply { dial_back, ..reply }),
        },
        Ok(Some(Call::Exchange(state))) if is_member => exchange(trust, peer, &state).await,
        // The client only wanted to see this node's certificate.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        _ => return Err(if is_member { Refusal::Handshake } else { Refusal::Stranger }),
    };
    if outcome.is_err() && !is_member {
        trust.keyring.metrics.refused(Refusal::Token);
    }
    let reply = outcome.unwrap_or_else(|error| v1::TrustReply { refusal: error.to_string(), ..Default::default() });
    // A client that misses the reply asks again.
    client::send(stream, reply).await.ok();
    Ok(())
}

async fn exchange(trust: &Trust, peer: Presented, state: &[u8]) -> Result<v1::TrustReply, TrustError> {
    trust.keyring.merge(vec![(peer.clone(), serde_json::from_slice(state).map_err(TrustError::crypto)?)]).await?;
    state_for(&trust.keyring.current().credentials, &peer)
}

/// Dials back to a joiner that asks for it, if its token would admit it.
async fn reach(
    trust: &Trust,
    joiner: &Presented,
    request: &v1::CertificateRequest,
    from: SocketAddr,
) -> Result<Option<v1::DialBackReply>, Refusal> {
    let (current, now_ms) = (trust.keyring.current(), trust.keyring.clock.wall_ms());
    let is_invited =
        || spend(&mut current.credentials.tokens.clone(), current.membership(), joiner, request, now_ms).is_ok();
    match &request.dial_back {
        Some(asked) if is_invited() => dial_back::dial(trust, asked, from).await.map(Some),
        _ => Ok(None),
    }
}

async fn certify(
    trust: &Trust,
    peer: Presented,
    request: v1::CertificateRequest,
) -> Result<v1::TrustReply, TrustError> {
    let (now_ms, is_join) = (trust.keyring.clock.wall_ms(), !request.token.is_empty());
    let certified = trust.keyring.change(move |own| {
        if own.membership().standing(&peer) == Standing::Stranger {
            redeem(own, &peer, &request, now_ms)?;
        }
        let mut reply = state_for(own, &peer)?;
        reply.certificate = own.issue(&peer.identity, &request.names, now_ms)?;
        if own.membership().is_issuer(&peer.identity.key) {
            reply.authority_key = own.ca_key()?.into();
        }
        Ok(reply)
    });
    let reply = certified.await?;
    if is_join {
        // Members must know the joiner from its start: to verify its registry entries, and to call it with TLS in a mesh
        // that is still open.
        trust.push().await;
    }
    Ok(reply)
}

fn redeem(
    own: &mut Credentials,
    joiner: &Presented,
    request: &v1::CertificateRequest,
    now_ms: u64,
) -> Result<(), TrustError> {
    let token = spend(&mut own.tokens, &own.state.membership, joiner, request, now_ms)?;
    tracing::info!(node = joiner.identity.node, token = token.id(), "a node joins the mesh");
    own.admit(joiner.identity.clone(), request.was_open, request.epoch)
}

fn spend(
    tokens: &mut Tokens,
    membership: &Membership,
    joiner: &Presented,
    request: &v1::CertificateRequest,
    now_ms: u64,
) -> Result<Token, TrustError> {
    if !request.mesh_id.is_empty() && request.mesh_id != membership.mesh_id() {
        return Err(TrustError::OtherMesh);
    }
    let token: Token = request.token.parse().map_err(|_| JoinRefusal::Unknown)?;
    tokens.redeem((&token.id(), &token.secret_hash()), &joiner.identity, membership, now_ms)?;
    Ok(token)
}

/// Judges the peer by the very state that it is to get, since it may have been ejected after its handshake.
fn state_for(own: &Credentials, peer: &Presented) -> Result<v1::TrustReply, TrustError> {
    if !own.membership().includes(peer) {
        return Err(TrustError::Ejected);
    }
    Ok(v1::TrustReply { state: to_json(&own.state)?, ..Default::default() })
}
