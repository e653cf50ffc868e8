//! The demo's service and its client.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use embermesh_engine::service::Body;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::header::HOST;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::lab::local_mesh::{DEADLINE, LocalNode, service};
use crate::lab::samples::Samples;

pub(crate) const COMMAND: &str = "__mirror";
pub(super) const NAME: &str = "mirror";

/// `embermesh __mirror`: an HTTP server on `$PORT` that sends each request's body back as it arrives.
pub(crate) fn serve() -> ExitCode {
    service::serve(|request| Response::new(request.into_body()))
}

pub(super) fn action() -> anyhow::Result<Value> {
    Ok(json!({"exec": service::exec(COMMAND)?}))
}

/// Sends one request to a node's ingress, each piece only once the one before has come back. Returns the round trips.
pub(super) async fn converse(node: &LocalNode, pieces: u64) -> anyhow::Result<Samples> {
    let mut sender = service::connect(node.status().await?).await?;
    let (upload, uploaded) = mpsc::channel::<Bytes>(1);
    let body = StreamBody::new(ReceiverStream::new(uploaded).map(|piece| Ok(Frame::data(piece))));
    let request = Request::post("/").header(HOST, format!("{NAME}.guest.localhost")).body(Body::new(body))?;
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
