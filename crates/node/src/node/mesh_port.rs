//! Serves the mesh port: authenticates connections, and passes each to gRPC, to multiplexed runs, to services or
//! on to a peer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_proto::v1::mesh_server::MeshServer;
use futures::stream::{self, Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::codegen::http;
use tonic::service::InterceptorLayer;
use tonic::{Request, Status};
use tower::util::MapResponseLayer;

use super::Parts;
use super::mesh_service::Service;
use crate::peers::net::{self, Accepted, Caller, Listener};
use crate::peers::{MAX_LARGE_MESSAGE_BYTES, cluster, proxy, relay};
use crate::security::trust::acceptor;

/// From a connection's arrival until it has shown what it carries.
const OPENING: Duration = Duration::from_secs(10);
/// How the `POST` that offers frames begins. HTTP/2 begins with `PRI`.
const OFFER: &[u8] = b"PO";

/// Serves peers until `shutdown` ends.
pub(super) async fn serve(
    node: Arc<Parts>,
    listener: Box<dyn Listener>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<MeshServer<Service>>().await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(embermesh_proto::DESCRIPTORS)
        .build_v1();
    let connections = match node.security.trust() {
        Some(trust) => acceptor::authenticated(trust.clone(), incoming(listener).boxed()),
        None => incoming(listener).map(|(stream, from)| Accepted::new(stream, Caller::Plaintext(from.ip()))).boxed(),
    };
    // Each connection's own task finds out what it carries, so that a silent one holds up no other.
    let (grpc, mut for_grpc) = mpsc::channel(1);
    let serving = node.clone();
    node.context.lifecycle().until_stopped(connections.for_each(move |connection| {
        serving.context.lifecycle().track(sort(serving.clone(), connection, grpc.clone()));
        std::future::ready(())
    }));
    let connections = stream::poll_fn(move |context| for_grpc.poll_recv(context));
    let context = node.context.clone();
    let count_malformed = MapResponseLayer::new(move |response: http::Response<_>| {
        if is_malformed(response.headers()) {
            context.metrics().malformed_calls.add();
        }
        response
    });
    let refuse_others = InterceptorLayer::new(cluster::refuse_others(&node.context.config().node.cluster));
    let membership = node.membership.clone();
    let own = node.context.identity().mesh_addr().ip();
    let refuse_releases =
        InterceptorLayer::new(move |request: Request<()>| match request.extensions().get::<Caller>() {
            Some(caller) if membership.peers().is_refused_caller(caller, own) => Err(Status::failed_precondition(
                "the caller's release can't work beside this node's: see `embermesh doctor` here",
            )),
            _ => Ok(request),
        });
    let operator = crate::operate::service::server(node.operations.clone());
    let volumes = crate::volumes::link::server(node.volumes.clone());
    let service = MeshServer::new(Service { node })
        .max_decoding_message_size(MAX_LARGE_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_LARGE_MESSAGE_BYTES);
    let mut router = tonic::transport::Server::builder()
        .layer(count_malformed)
        .layer(refuse_others)
        .layer(refuse_releases)
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .add_service(service)
        .add_service(operator)
        .add_service(volumes)
        .add_service(health_service);
    match reflection {
        Ok(reflection) => router = router.add_service(reflection),
        Err(error) => tracing::warn!(%error, "no gRPC reflection"),
    }
    router.serve_with_incoming_shutdown(connections.map(io::Result::Ok), shutdown).await
}

async fn sort(node: Arc<Parts>, mut connection: Accepted, grpc: mpsc::Sender<Accepted>) {
    let first = tokio::select! {
        biased;
        first = timeout(OPENING, connection.peek(OFFER.len())) => first,
        () = node.context.lifecycle().stopped() => return,
    };
    let Ok(Ok(first)) = first else { return };
    match &first[..] {
        OFFER => Box::pin(node.leases.clone().serve_frames(connection)).await,
        proxy::PREFACE => Box::pin(node.services.clone().serve_holder(connection)).await,
        relay::PREFACE => tokio::select! {
            () = Box::pin(relay::serve(&node.membership, connection)) => {}
            () = node.context.lifecycle().stopped() => {}
        },
        _ => tokio::select! {
            biased;
            _ = timeout(OPENING, grpc.send(connection)) => {}
            () = node.context.lifecycle().stopped() => {}
        },
    }
}

/// Whether a request was rejected for an invalid field, an undecodable or oversized message, an unknown method or a
/// wrong cluster.
fn is_malformed(headers: &http::HeaderMap) -> bool {
    let code = headers.get("grpc-status").map(|status| tonic::Code::from_bytes(status.as_bytes()));
    use tonic::Code::{Internal, InvalidArgument, OutOfRange, Unimplemented};
    matches!(code, Some(InvalidArgument | Internal | OutOfRange | Unimplemented))
}

/// The stream of accepted connections. A failed accept (too many open files, say) is retried after a pause.
fn incoming(listener: Box<dyn Listener>) -> impl Stream<Item = (Box<dyn net::Stream>, SocketAddr)> {
    stream::unfold(listener, |mut listener| async move {
        loop {
            match listener.accept().await {
                Ok(connection) => return Some((connection, listener)),
                Err(error) => {
                    tracing::warn!(%error, "a peer's connection could not be accepted");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    })
}
