//! Sends runs on held leases to one owner.
//!
//! Runs travel as frames on a connection of their own ([`multiplex`]). No run waits for that connection: while it is
//! missing or full, and for a body that no frame holds, the run is a gRPC call.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::input::RemoteEnd;
use embermesh_core::message::Run;
use embermesh_host::boxed::boxed;
use embermesh_http::multiplex::{self, Caller, MAX_RUN_BYTES, Sent};
use embermesh_http::{Headers, client};
use embermesh_proto::v1;
use http::HeaderValue;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::net::Net;
use super::run_frame::Encoder;
use super::{Client, cluster, convert, never_sent};

const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The target of the request that offers frames.
pub(crate) const PATH: &str = "/runs";
/// The least time between two offers.
const OFFER_EVERY: Duration = Duration::from_secs(5);
/// More than any reply, since those leave large results out.
const MAX_ANSWER_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct RunClient {
    grpc: Client,
    net: Arc<dyn Net>,
    owner: SocketAddr,
    cluster: HeaderValue,
    frames: Mutex<Frames>,
}

#[derive(Debug, Default)]
struct Frames {
    caller: Option<Caller>,
    encoder: Encoder,
    last_offer: Option<Instant>,
}

impl RunClient {
    pub(crate) fn new(grpc: Client, net: Arc<dyn Net>, owner: SocketAddr, cluster: HeaderValue) -> Arc<Self> {
        Arc::new(Self { grpc, net, owner, cluster, frames: Mutex::default() })
    }

    /// Sends the run once, and waits for its reply for at most `longest`.
    pub(crate) async fn run(
        self: &Arc<Self>,
        run: &Run,
        activation: impl Fn() -> v1::Activation,
        longest: Duration,
    ) -> Result<v1::RunReply, RemoteEnd> {
        let Some(sent) = self.send_frame(run, activation()) else {
            return boxed(|| call(self.grpc.clone(), convert::run_message(run, activation()), longest)).await;
        };
        match timeout(longest, sent.answer()).await {
            Ok(Ok(answer)) if answer.status == 200 => v1::RunReply::decode(answer.body).map_err(|_| RemoteEnd::Unknown),
            // Even a frame that counts as not sent may have left, because TLS reports a partial write as an error.
            _ => Err(RemoteEnd::Unknown),
        }
    }

    fn send_frame(self: &Arc<Self>, run: &Run, activation: v1::Activation) -> Option<Sent> {
        if activation.body.len() > MAX_RUN_BYTES {
            return None;
        }
        let Frames { caller, encoder, last_offer } = &mut *self.frames.lock();
        let sent = caller.as_ref().and_then(|caller| caller.send(encoder.encode(run, activation)).ok());
        if sent.is_none()
            && caller.as_ref().is_none_or(Caller::is_broken)
            && last_offer.is_none_or(|at| at.elapsed() >= OFFER_EVERY)
        {
            *last_offer = Some(Instant::now());
            tokio::spawn(self.clone().connect());
        }
        sent
    }

    async fn connect(self: Arc<Self>) {
        match timeout(OFFER_TIMEOUT, self.offer()).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(caller) => self.frames.lock().caller = Some(caller),
            Err(error) => tracing::debug!(owner = %self.owner, %error, "runs to a peer are not multiplexed"),
        }
    }

    async fn offer(&self) -> Result<Caller, Box<dyn Error + Send + Sync>> {
        let mut headers = Headers::default();
        headers.append("host", self.owner.to_string());
        headers.append(cluster::NAME, &self.cluster);
        headers.append(multiplex::HEADER, multiplex::VERSION);
        let mut connection = client::Connection::new(self.net.connect(self.owner).await?);
        let response = connection.post(PATH, &headers, &Bytes::new(), MAX_RUN_BYTES).await?;
        if response.headers.text(multiplex::HEADER) != Some(multiplex::VERSION) {
            return Err(format!("{}: {}", response.status, String::from_utf8_lossy(&response.body)).into());
        }
        Ok(Caller::to_peer(connection, MAX_ANSWER_BYTES))
    }
}

/// Sends a run once as a gRPC call, and waits for its reply for at most `longest`.
pub(crate) async fn call(mut owner: Client, run: v1::RunRequest, longest: Duration) -> Result<v1::RunReply, RemoteEnd> {
    match timeout(longest, owner.run(run)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) if never_sent(&status) => Err(RemoteEnd::NeverSent),
        Ok(Err(_)) | Err(_) => Err(RemoteEnd::Unknown),
    }
}

#[cfg(test)]
mod tests;
