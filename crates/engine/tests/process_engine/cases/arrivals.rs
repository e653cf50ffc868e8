//! What wakes a paused service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use embermesh_engine::network::Rule;
use embermesh_engine::service::{STOP_TIMEOUT, ServiceSpec};
use embermesh_engine::{ContainerSpec, Engine, Services};
use embermesh_types::service::Service;
use serde_json::json;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{Bench, Case, LONG};
use crate::fixture::cases;

/// For so long, a wake has to stay away.
const QUIET: Duration = Duration::from_millis(100);

cases![a_paused_service_wakes_only_for_what_newly_arrives_from_outside];

async fn a_paused_service_wakes_only_for_what_newly_arrives_from_outside(bench: &Bench) {
    start_server(bench).await;
    let mut answering = connect_outside(bench).await;
    let closing = connect_outside(bench).await;
    let breaking = connect_outside(bench).await;
    SockRef::from(&breaking).set_linger(Some(Duration::ZERO)).unwrap();
    let mut inbound = bench.engine.connect(&bench.id, None).await.unwrap();
    inbound.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    inbound.read_u8().await.unwrap();
    bench.engine.pause(&bench.id).await.unwrap();

    assert!(!wakes(bench, QUIET, async { drop(inbound) }).await, "the node has closed its own connection");
    let visit = async { drop(bench.engine.connect(&bench.id, None).await.unwrap()) };
    assert!(!wakes(bench, QUIET, visit).await, "a connection waits at its listener");
    // The program reads nothing, so each later wait begins with unread events.
    assert!(wakes(bench, LONG, async { drop(closing) }).await);
    assert!(wakes(bench, LONG, async { drop(breaking) }).await);
    answering.write_all(b"early").await.unwrap();
    timeout(LONG, bench.engine.await_bytes(&bench.id)).await.expect("bytes from just before the call are missed");
    assert!(wakes(bench, LONG, async { answering.write_all(b"answer").await.unwrap() }).await);
}

/// Waits until what has arrived earlier wakes the service no more, and returns whether `event` does in time.
async fn wakes(bench: &Bench, within: Duration, event: impl Future<Output = ()>) -> bool {
    let began = Instant::now();
    let mut wake = bench.engine.await_bytes(&bench.id);
    while timeout(QUIET, &mut wake).await.is_ok() {
        assert!(began.elapsed() < LONG, "what the program leaves unread keeps waking it");
        wake = bench.engine.await_bytes(&bench.id);
    }
    event.await;
    timeout(within, wake).await.is_ok()
}

/// It has a network of its own if the host gives one, and then reaches the host's localhost through the relay.
async fn start_server(bench: &Bench) {
    let service = ServiceSpec {
        stack: None,
        lease: None,
        settings: Arc::new(Service { run: Some("serve".to_owned()), ..Service::default() }),
        visitor: Default::default(),
        env: Vec::new(),
        may_use_host_network: true,
        volume: None,
        host_name: None,
        hurry: None,
        one_off: None,
        stop_timeout: STOP_TIMEOUT,
        busy: tokio::sync::mpsc::channel(1).0,
    };
    let rule = Rule { opens_host: true, ..Rule::default() };
    bench.engine.start(ContainerSpec { service: Some(service), rule, ..bench.spec() }).await.unwrap();
    bench.engine.init(&bench.id, json!({"do": "serve"}).to_string().into(), LONG).await.unwrap();
}

async fn connect_outside(bench: &Bench) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    bench.run(json!({"do": "keep connection", "to": listener.local_addr().unwrap()})).await;
    listener.accept().await.unwrap().0
}
