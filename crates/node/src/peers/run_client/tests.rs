#![allow(clippy::unwrap_used)]

use std::future::pending;
use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use embermesh_http::{Response, server};
use http::{HeaderMap, StatusCode};
use tokio::io::{AsyncBufReadExt as _, BufReader, DuplexStream, duplex};
use tokio::time::sleep;

use super::*;
use crate::peers::connect;
use crate::peers::net::{Listener, Stream};
use crate::peers::run_frame::Decoder;
use crate::peers::run_frame::tests::run;

const BY_GRPC: i32 = 1;
const BY_FRAME: i32 = 2;
const MINUTE: Duration = Duration::from_secs(60);

/// An owner whose replies tell how the run arrived. It fails a frame with the body `fail`, and never answers `hang`.
#[derive(Debug, Default)]
struct Owner {
    is_old: bool,
    is_down: bool,
    offers: Arc<AtomicUsize>,
}

#[async_trait::async_trait]
impl Net for Owner {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, _: SocketAddr) -> io::Result<Box<dyn Stream>> {
        if self.is_down {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let ((near, far), is_old, offers) = (duplex(1 << 20), self.is_old, self.offers.clone());
        tokio::spawn(async move {
            let mut far = BufReader::new(far);
            let is_offer = far.fill_buf().await.unwrap().starts_with(b"POST /runs ");
            offers.fetch_add(is_offer.into(), Relaxed);
            if is_offer && !is_old { serve_frames(far).await } else { serve_grpc(far).await }
        });
        Ok(Box::new(near))
    }
}

fn reply(number: i32) -> v1::RunReply {
    v1::RunReply { end: Some(v1::run_reply::End::Refusal(number)) }
}

async fn serve_grpc(stream: BufReader<DuplexStream>) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    while let Some(Ok((_request, mut respond))) = connection.accept().await {
        let message = reply(BY_GRPC).encode_to_vec();
        let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
        stream.send_data([&[0, 0, 0, 0, message.len() as u8][..], &message].concat().into(), false).unwrap();
        stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())])).unwrap();
    }
}

async fn serve_frames(stream: BufReader<DuplexStream>) {
    let mut connection = server::Connection::new(stream);
    assert_eq!(connection.next_request().await.unwrap().headers.text("embermesh-cluster"), Some("ours"));
    let mut response = Response::new(StatusCode::OK, "");
    response.headers.append(multiplex::HEADER, multiplex::VERSION);
    assert!(connection.respond(response).await);
    let answer = async |body| {
        let status = match &Decoder::default().decode(body).unwrap().1.body[..] {
            b"hang" => pending().await,
            b"fail" => 500,
            _ => 200,
        };
        multiplex::Answer { status, body: reply(BY_FRAME).encode_to_vec().into(), ..Default::default() }
    };
    multiplex::serve_peer(connection, answer, pending()).await;
}

fn client(owner: Owner) -> (Arc<RunClient>, Arc<AtomicUsize>) {
    let (address, cluster) = (SocketAddr::from(([127, 0, 0, 1], 1)), cluster::header_value("ours"));
    let (offers, net) = (owner.offers.clone(), Arc::new(owner));
    (RunClient::new(connect(net.clone(), address, cluster.clone()), net, address, cluster), offers)
}

/// Sends a run, and lets the paused clock move on, so that all tasks come to rest.
async fn send(client: &Arc<RunClient>, body: impl Into<Bytes>) -> Result<v1::RunReply, RemoteEnd> {
    let ((run, activation), body) = (run(1, 1), body.into());
    let end = client.run(&run, || v1::Activation { body: body.clone(), ..activation.clone() }, MINUTE).await;
    sleep(Duration::from_millis(100)).await;
    end
}

#[tokio::test(start_paused = true)]
async fn runs_are_grpc_calls_until_a_connection_for_frames_is_open_and_again_after_it_has_closed() {
    let (client, _) = client(Owner::default());
    for _ in 0..2 {
        assert_eq!([send(&client, "{}").await, send(&client, "{}").await], [BY_GRPC, BY_FRAME].map(reply).map(Ok));
        sleep(MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_too_large_for_a_frame_is_a_grpc_call() {
    let (client, offers) = client(Owner::default());
    send(&client, "{}").await.unwrap();
    sleep(OFFER_EVERY).await;
    for (bytes, way) in [(MAX_RUN_BYTES + 1, BY_GRPC), (MAX_RUN_BYTES, BY_GRPC), (MAX_RUN_BYTES - 200, BY_FRAME)] {
        assert_eq!(send(&client, vec![b' '; bytes]).await, Ok(reply(way)), "{bytes}");
    }
    assert_eq!(offers.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn an_owner_of_an_older_version_gets_grpc_calls_and_an_offer_now_and_then() {
    let (client, offers) = client(Owner { is_old: true, ..Owner::default() });
    let began = Instant::now();
    while began.elapsed() < 2 * OFFER_EVERY {
        assert_eq!(send(&client, "{}").await, Ok(reply(BY_GRPC)));
    }
    assert_eq!(offers.load(Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_frame_without_a_reply_has_an_unknown_outcome() {
    let (client, _) = client(Owner::default());
    send(&client, "{}").await.unwrap();
    assert_eq!([send(&client, "fail").await, send(&client, "hang").await], [const { Err(RemoteEnd::Unknown) }; 2]);
    assert_eq!(send(&client, "{}").await, Ok(reply(BY_FRAME)));
}

#[tokio::test(start_paused = true)]
async fn a_run_that_finds_no_connection_was_never_sent() {
    let (client, _) = client(Owner { is_down: true, ..Owner::default() });
    assert_eq!(send(&client, "{}").await, Err(RemoteEnd::NeverSent));
}
