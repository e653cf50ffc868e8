//! HTTP/1.1: where a message ends does not depend on the pieces in which its bytes arrive.

use bytes::Bytes;
use embermesh_http::{Headers, Response, client, server};
use http::StatusCode;
use tokio::io::{self, AsyncWriteExt as _, DuplexStream};

const BODY_BYTES: usize = 1 << 10;

pub(crate) fn check(input: &[u8]) {
    let [whole, trickled] = [input.len().max(1), 1].map(|piece| deliver(input, piece, requests));
    assert_eq!(whole, trickled);
    let [whole, trickled] = [input.len().max(1), 1].map(|piece| deliver(input, piece, response));
    assert_eq!(whole, trickled);
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    [
        "GET /a?b=c HTTP/1.1\r\nHost: a\r\n\r\nPOST /b HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
        "POST /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\n{}\r\n0\r\nEnd: 1\r\n\r\nHEAD / HTTP/1.1\r\n\r\n",
        "PUT http://a/b#c HTTP/1.0\r\nConnection: keep-alive\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n1",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
        "HTTP/1.1 502 Bad Gateway\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n1\r\na\r\n0\r\n\r\n",
    ]
    .map(Vec::from)
    .into()
}

/// Sends the input to `read` in pieces of that size, discards what comes back, and then ends the stream.
pub(crate) fn deliver<F: Future>(input: &[u8], piece: usize, read: impl FnOnce(DuplexStream) -> F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (near, far) = io::duplex(piece);
    let ((mut answers, mut sender), input) = (io::split(far), input.to_vec());
    runtime.spawn(async move { io::copy(&mut answers, &mut io::sink()).await });
    runtime.spawn(async move { sender.write_all(&input).await.and(sender.shutdown().await) });
    runtime.block_on(async { read(near).await })
}

async fn requests(stream: DuplexStream) -> Vec<String> {
    let (mut connection, mut seen) = (server::Connection::new(stream), Vec::new());
    while let Some(mut request) = connection.next_request().await {
        let mut body = Vec::new();
        if request.body.read_to_end(&mut body, BODY_BYTES as u64).await.is_err() {
            break;
        }
        assert!(body.len() <= BODY_BYTES);
        seen.push(format!("{:?}", (&request.method, request.path(), request.query(), request.headers.to_map(), body)));
        if !connection.respond(Response::new(StatusCode::OK, "")).await {
            break;
        }
    }
    seen
}

async fn response(stream: DuplexStream) -> Option<(StatusCode, Bytes)> {
    let mut connection = client::Connection::new(stream);
    let response = connection.post("/", &Headers::default(), &Bytes::new(), BODY_BYTES).await.ok()?;
    assert!(response.body.len() <= BODY_BYTES);
    Some((response.status, response.body))
}
