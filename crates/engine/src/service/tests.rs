#![allow(clippy::unwrap_used)]

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_types::service::Service;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, watch};
use tokio::time::timeout;

use super::server::{Place, Server};
use super::{Body, listeners};

const SOON: Duration = Duration::from_secs(60);

/// A ready program, and the number of its open connections. It answers with the request's URI, but never at `/hang`.
async fn program(h2c: bool) -> (Server, watch::Receiver<u32>) {
    let (listener, (open, count)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), watch::channel(0));
    let server = Server::new(Arc::new(Service { h2c, ..Service::default() }), 8);
    server.set_place(Place { port: listener.local_addr().unwrap().port(), door: None });
    let answer = service_fn(|request: Request<hyper::body::Incoming>| async move {
        if request.uri().path() == "/hang" {
            std::future::pending::<()>().await;
        }
        Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(request.uri().to_string())))
    });
    tokio::spawn(async move {
        loop {
            let (stream, open) = (TokioIo::new(listener.accept().await.unwrap().0), open.clone());
            open.send_modify(|open| *open += 1);
            tokio::spawn(async move {
                match h2c {
                    true => http2::Builder::new(TokioExecutor::new()).serve_connection(stream, answer).await.ok(),
                    false => http1::Builder::new().serve_connection(stream, answer).await.ok(),
                };
                open.send_modify(|open| *open -= 1);
            });
        }
    });
    server.await_readiness(&SetOnce::new(), SOON, own_process).await.unwrap();
    (server, count)
}

fn own_process() -> Vec<i32> {
    vec![std::process::id().cast_signed()]
}

async fn get(server: &Server, path: &str) -> Bytes {
    let request = Request::get(path).header("host", "shop.example").body(Body::default()).unwrap();
    server.request(&SetOnce::new(), request).await.unwrap().collect().await.unwrap().to_bytes()
}

#[tokio::test]
async fn a_connection_of_either_protocol_is_closed_when_it_idles_or_its_caller_hangs_up() {
    for (h2c, uri) in [(false, "/a?b"), (true, "http://shop.example/a?b")] {
        let (server, mut open) = program(h2c).await;
        let mut until_open = async |count| drop(timeout(SOON, open.wait_for(|open| *open == count)).await.unwrap());
        assert_eq!(get(&server, "/a?b").await, uri);
        until_open(0).await;
        tokio::select! {
            _ = get(&server, "/hang") => unreachable!(),
            () = until_open(1) => {}
        }
        until_open(0).await;
    }
}

#[test]
fn a_port_on_which_another_process_listens_is_not_taken_for_the_programs() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // The kernel's list may skip an entry while other sockets close.
    assert!((0..10).any(|_| listeners::of(own_process, 0).unwrap().contains(&address)));
    assert!((0..10).any(|_| listeners::of(Vec::new, address.port()).is_err()));
}
