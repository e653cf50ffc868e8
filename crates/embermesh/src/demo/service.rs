//! The demo's service and its client. The server is this program, so that nothing else has to be installed.

use std::convert::Infallible;
use std::io::Cursor;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HOST;
use hyper::service::service_fn;
use hyper::{Request, Response, client, server};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use zip::write::{SimpleFileOptions, ZipWriter};

use crate::local_mesh::{DEADLINE, LocalNode, shell_word};
use crate::samples::Samples;

pub(crate) const COMMAND: &str = "__mirror";
pub(super) const NAME: &str = "mirror";

/// `embermesh __mirror`: an HTTP server on `$PORT` that sends each request's body back as it arrives.
pub(crate) fn serve() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Err(error) = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(listen()));
    eprintln!("error: the demo's service can't be served: {error:#}");
    ExitCode::FAILURE
}

pub(super) fn action() -> anyhow::Result<Value> {
    // A command needs a folder of code.
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    zip.start_file("empty", SimpleFileOptions::default())?;
    let code = BASE64_STANDARD.encode(zip.finish()?.into_inner());
    let run = format!("exec {} {COMMAND}", shell_word(&std::env::current_exe()?));
    Ok(json!({"exec": {"kind": "service", "code": code, "binary": true, "service": {"run": run}}}))
}

/// Sends one request to a node's ingress, each piece only once the one before has come back. Returns the round trips.
pub(super) async fn converse(node: &LocalNode, pieces: u64) -> anyhow::Result<Samples> {
    let stream = TcpStream::connect(node.status().await?.ingress_addr.context("the node has no ingress")?).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (upload, uploaded) = mpsc::channel::<Bytes>(1);
    let body = StreamBody::new(ReceiverStream::new(uploaded).map(|piece| Ok::<_, Infallible>(Frame::data(piece))));
    let request = Request::post("/").header(HOST, format!("{NAME}.guest.localhost")).body(body)?;
    let conversation = async {
        let mut response = sender.send_request(request).await?;
        ensure!(response.status().is_success(), "{} answered {}", node.id, response.status());
        let mut round_trips = Samples::default();
        for number in 0..pieces {
            let (piece, mut back, began) = (Bytes::from(format!("piece {number}\n")), Vec::new(), Instant::now());
            upload.send(piece.clone()).await?;
            while back.len() < piece.len() {
                let frame = response.frame().await.context("the response ended early")??;
                back.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            ensure!(piece == back, "piece {number} came back changed");
            round_trips.add(began.elapsed());
        }
        drop(upload);
        response.into_body().collect().await?;
        Ok(round_trips)
    };
    timeout(DEADLINE, conversation).await.with_context(|| format!("the stream through {} stalled", node.id))?
}

async fn listen() -> anyhow::Result<Infallible> {
    let port: u16 = std::env::var("PORT").context("$PORT is not set")?.parse()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let mirror =
            service_fn(|request: Request<Incoming>| async { Ok::<_, Infallible>(Response::new(request.into_body())) });
        tokio::spawn(server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), mirror));
    }
}
