//! Serves a holder's multiplexed runs. They share the mesh port with gRPC, and each is handled like a `Run`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::message::Run;
use embermesh_host::boxed::boxed;
use embermesh_http::server::{Connection, Request};
use embermesh_http::{Response, multiplex};
use embermesh_proto::v1;
use http::StatusCode;
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Leases;
use crate::peers::cluster;
use crate::peers::net::{Accepted, Caller};
use crate::peers::run_client::PATH;
use crate::peers::run_frame::Decoder;
use crate::security::peer_authorization::authorize;

/// How long the offer of frames may take.
const OPENING: Duration = Duration::from_secs(10);

impl Leases {
    /// Serves a connection that offers frames.
    pub(crate) async fn serve_frames(self: Arc<Self>, connection: Accepted) {
        let caller = connection.caller.clone();
        let opening = self.accept_frames(Connection::new(connection));
        let opened = tokio::select! {
            biased;
            opened = timeout(OPENING, opening) => opened,
            () = self.context.lifecycle().stopped() => return,
        };
        let Ok(Some(connection)) = opened else { return };
        let mut decoder = Decoder::default();
        let run = |body| {
            let (leases, admitted) = (self.clone(), self.admit_frame(&mut decoder, &caller, body));
            // Boxed, because `spawn` would copy the large future several times.
            boxed(|| leases.answer_frame(admitted))
        };
        multiplex::serve_peer(connection, run, self.context.lifecycle().stopped()).await;
    }

    async fn accept_frames(&self, mut connection: Connection) -> Option<Connection> {
        let Some(why) = self.why_refused(&connection.next_request().await?) else {
            let mut response = Response::new(StatusCode::OK, "");
            response.headers.append(multiplex::HEADER, multiplex::VERSION);
            return connection.respond(response).await.then_some(connection);
        };
        self.context.metrics().malformed_calls.add();
        connection.respond(Response { close: true, ..Response::new(StatusCode::BAD_REQUEST, why) }).await;
        connection.close().await;
        None
    }

    fn why_refused(&self, request: &Request) -> Option<String> {
        let own = &self.context.config().node.cluster;
        let Some(version) = request.headers.text(multiplex::HEADER).filter(|_| request.path() == PATH) else {
            return Some("This is a node's mesh port, which only its peers call: use the address of its API.\n".into());
        };
        if version != multiplex::VERSION {
            return Some(format!("this node knows no frames of version {version:?}: use gRPC"));
        }
        let theirs = request.headers.text(cluster::NAME).unwrap_or_default();
        (theirs != own).then(|| cluster::refusal(theirs, own))
    }

    fn admit_frame(
        &self,
        decoder: &mut Decoder,
        caller: &Caller,
        body: Bytes,
    ) -> Result<(Run, v1::Activation), Status> {
        let (run, activation) = decoder.decode(body).inspect_err(|_| self.context.metrics().malformed_calls.add())?;
        authorize(self.keyring.as_deref(), Some(caller), &run)?;
        Ok((run, activation))
    }

    async fn answer_frame(self: Arc<Self>, admitted: Result<(Run, v1::Activation), Status>) -> multiplex::Answer {
        let reply = match admitted {
            Ok((run, activation)) => self.answer_run(run, activation).await,
            Err(status) => Err(status),
        };
        let (status, body) = match reply {
            Ok(reply) => (200, reply.encode_to_vec()),
            Err(error) if error.code() == Code::InvalidArgument => (400, error.message().into()),
            Err(error) if error.code() == Code::PermissionDenied => (403, error.message().into()),
            Err(error) => (500, error.message().into()),
        };
        multiplex::Answer { status, body: body.into(), ..multiplex::Answer::default() }
    }
}
