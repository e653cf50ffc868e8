//! The connection on which requests to services travel from a holder to an owner.
//!
//! It is HTTP/2 after a preface of its own, and carries nothing else. Its window covers the windows of all its streams, so
//! a stalled reader holds up only its own.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::message::Run;
use embermesh_core::mutations::{Mutation, on};
use embermesh_proto::v1;
use h2::client::ResponseFuture;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderValue, Request};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::channel::drive::{Heard, silence};
use super::channel::{CallError, Channel, Settings};
use super::net::{Accepted, Net};
use super::run_frame::Encoder;

/// The digit is the version of what follows.
pub(crate) const PREFACE: &[u8] = b"S1";
const MOST_STREAMS: u32 = 8000;
const STREAM_WINDOW: u32 = 256 << 10;
const SETTINGS: Settings = Settings {
    preface: PREFACE,
    stream_window: STREAM_WINDOW,
    connection_window: MOST_STREAMS * STREAM_WINDOW,
    frame_bytes: 64 << 10,
    // Longer than for calls, since no stream can be tried again.
    ping_patience: Duration::from_secs(5),
    most_stream_errors: None,
};
const MAX_TRAILER_BYTES: u32 = 64 << 10;
const OPENING: Duration = Duration::from_secs(10);
/// How long a node that stops may take to send what it has buffered.
const CLOSING: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct ProxyClient {
    channel: Channel,
    encoder: Mutex<Encoder>,
}

impl ProxyClient {
    pub(super) fn new(net: Arc<dyn Net>, owner: SocketAddr, cluster: HeaderValue) -> Arc<Self> {
        let connection_window =
            if on(Mutation::StreamsShareWindow) { STREAM_WINDOW } else { SETTINGS.connection_window };
        Arc::new(Self {
            channel: Channel::with(Settings { connection_window, ..SETTINGS }, net, owner, cluster),
            encoder: Mutex::default(),
        })
    }

    pub(crate) fn run_frame(&self, run: &Run, activation: v1::Activation) -> Bytes {
        self.encoder.lock().encode(run, activation)
    }

    pub(crate) async fn open_stream(&self) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        self.channel.open_stream().await
    }
}

/// Passes on each stream of a connection that begins with the preface. All of them break when the holder falls silent.
pub(crate) async fn serve(
    mut connection: Accepted,
    mut on_stream: impl FnMut(Request<RecvStream>, SendResponse<Bytes>),
    stop: impl Future<Output = ()>,
) {
    let heard = Arc::new(Heard::default());
    let opening = async {
        connection.read_exact(&mut [0; PREFACE.len()]).await.ok()?;
        h2::server::Builder::new()
            .initial_window_size(SETTINGS.stream_window)
            .initial_connection_window_size(SETTINGS.connection_window)
            .max_frame_size(SETTINGS.frame_bytes)
            .max_header_list_size(MAX_TRAILER_BYTES)
            .max_concurrent_streams(MOST_STREAMS)
            // Callers who hang up must not cost the others their connection.
            .max_pending_accept_reset_streams(MOST_STREAMS as usize)
            .max_local_error_reset_streams(SETTINGS.most_stream_errors)
            .handshake(heard.listen_to(Box::new(connection)))
            .await
            .ok()
    };
    let Ok(Some(mut connection)) = timeout(OPENING, opening).await else { return };
    let pings = connection.ping_pong().filter(|_| !on(Mutation::SilentOriginKept));
    let accepting = async {
        while let Some(Ok((request, respond))) = connection.accept().await {
            on_stream(request, respond);
        }
    };
    tokio::select! {
        biased;
        () = accepting => return,
        () = silence(pings, &heard, SETTINGS.ping_patience) => return,
        () = stop => {}
    }
    connection.graceful_shutdown();
    timeout(CLOSING, poll_fn(|context| connection.poll_closed(context))).await.ok();
}
