//! Reachability of containers on a bridge.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bollard::models::NetworkCreateRequest;
use bytes::Bytes;
use embermesh_engine::network::siblings::{Listener, Siblings};
use embermesh_engine::{ContainerSpec, Engine, EngineError, Guards};
use serde_json::json;

use super::Case;
use super::life::expect_limits;
use crate::bench::{Bench, start, until};
use crate::fixture::{LONG, ask, cases, refused};

cases![
    an_image_of_the_users_serves_on_a_bridge_and_reaches_no_neighbour,
    a_guarded_image_reaches_its_siblings_but_not_its_host,
    every_agent_refuses_callers_from_a_bridge_of_this_host,
    connections_to_a_container_are_closed_before_it_is_removed,
    a_network_that_connects_its_containers_is_refused,
];

async fn an_image_of_the_users_serves_on_a_bridge_and_reaches_no_neighbour(bench: &Bench) {
    start(&bench.engine, bench.stock("serves")).await.unwrap();
    expect_limits(&bench.inspect().await.host_config.unwrap());
    bench.engine.init(&bench.id, Bytes::from_static(b"{}"), LONG).await.unwrap();
    bench.echo().await;
    let other = format!("{}-other", bench.id);
    start(&bench.engine, ContainerSpec { id: other.as_str().into(), ..bench.stock("serves") }).await.unwrap();
    let name = format!("embermesh-{}-{other}", bench.config.cluster);
    let address = bench.address(&name, &bench.config.network).await;
    // The host can reach the container, but a neighbouring container can't.
    tokio::net::TcpStream::connect(format!("{address}:8080")).await.unwrap();
    let asked = bench.run(json!({"do": "connect", "to": format!("{address}:8080")})).await;
    assert_eq!(asked["connected"], false);
    bench.engine.pause(&bench.id).await.unwrap();
    bench.engine.resume(&bench.id).await.unwrap();
    bench.echo().await;
    // The next container reuses the address, and must not have to wait for neighbour caches to update.
    for _ in 0..4 {
        bench.engine.remove(&bench.id).await.unwrap();
        start(&bench.engine, bench.stock("serves")).await.unwrap();
        bench.echo().await;
    }
}

#[derive(Debug)]
struct SilentSiblings;

#[async_trait::async_trait]
impl Siblings for SilentSiblings {
    async fn serve_siblings(&self, _: &str, _: &str, _listener: Listener) {
        std::future::pending().await
    }

    fn names(&self, _: &str) -> embermesh_engine::network::internal::Names {
        Vec::new()
    }

    fn changes_of_names(&self) -> tokio::sync::watch::Receiver<()> {
        tokio::sync::watch::channel(()).1
    }

    async fn serve_connections(&self, _: &str, _: tokio::net::TcpListener) {}
}

async fn a_guarded_image_reaches_its_siblings_but_not_its_host(bench: &Bench) {
    for function_network in [false, true] {
        let guards = Guards { function_network, ..bench.spec().guards };
        let spec = ContainerSpec { guards, siblings: Some(Arc::new(SilentSiblings)), ..bench.stock("serves") };
        start(&bench.engine, spec).await.unwrap();
        let network = bench.inspect().await.network_settings.unwrap().networks.unwrap().into_values().next().unwrap();
        let database = std::net::TcpListener::bind((network.gateway.unwrap(), 0)).unwrap();
        let connects = async |to: &str| bench.run(json!({"do": "connect", "to": to})).await["connected"] == true;
        assert_eq!(connects(&database.local_addr().unwrap().to_string()).await, !function_network);
        assert_eq!(connects("127.0.0.77:3233").await, nix::unistd::geteuid().is_root());
        bench.engine.remove(&bench.id).await.unwrap();
    }
}

async fn every_agent_refuses_callers_from_a_bridge_of_this_host(bench: &Bench) {
    start(&bench.engine, bench.stock("serves")).await.unwrap();
    let own = IpAddr::V4(bench.address(&bench.docker_name(), &bench.config.network).await);
    assert!(bench.engine.is_own_container(own) && !bench.engine.is_own_container(Ipv4Addr::LOCALHOST.into()));
    let network = format!("{}-2", bench.config.network);
    let other = bench.other(|config| config.network.clone_from(&network)).await.unwrap();
    assert!(other.is_own_container(own), "from its start on");
    let id = format!("{}-other", bench.id);
    start(&other, ContainerSpec { id: id.as_str().into(), ..bench.stock("serves") }).await.unwrap();
    let name = format!("embermesh-{}-{id}", bench.config.cluster);
    let others = IpAddr::V4(bench.address(&name, &network).await);
    assert!(other.is_own_container(others));
    until("the first one knows of it", || async { bench.engine.is_own_container(others) }).await;
    other.shutdown().await;
}

async fn connections_to_a_container_are_closed_before_it_is_removed(bench: &Bench) {
    let (relay, engine) = bench.behind_a_relay().await;
    start(&engine, bench.stock("serves")).await.unwrap();
    let address = bench.address(&bench.docker_name(), &bench.config.network).await;
    let run = ask(&engine, &bench.id, json!({"do": "sleep", "ms": 60000}));
    let removal = async {
        until("the run is under way", || async { connections_to(address, 8080) == 1 }).await;
        relay.stall();
        let (removed, ()) = tokio::join!(engine.remove(&bench.id), async {
            until("it is closed", || async { connections_to(address, 8080) == 0 }).await;
            assert_eq!(bench.inspect().await.state.unwrap().running, Some(true), "the container went first");
            relay.resume();
        });
        removed.unwrap();
    };
    let (outcome, ()) = tokio::join!(run, removal);
    assert_matches!(&outcome, Err(EngineError::Died(why)) if why == "it was removed");
    engine.shutdown().await;
}

/// Counts this host's established connections to that address and port.
fn connections_to(address: Ipv4Addr, port: u16) -> usize {
    const ESTABLISHED: &str = "01";
    let to = format!("{:08X}:{port:04X}", u32::from_ne_bytes(address.octets()));
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let fields = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    fields.filter(|fields| fields[2] == to && fields[3] == ESTABLISHED).count()
}

async fn a_network_that_connects_its_containers_is_refused(bench: &Bench) {
    let name = format!("{}-open", bench.config.cluster);
    let request = NetworkCreateRequest { name: name.clone(), ..NetworkCreateRequest::default() };
    let id = bench.docker.create_network(request).await.unwrap().id;
    let engine = bench.other(|config| config.network.clone_from(&name)).await.unwrap();
    let outcome = start(&engine, bench.stock("serves")).await;
    engine.shutdown().await;
    // The engine does not remove a network that no agent created.
    bench.docker.remove_network(&id).await.unwrap();
    let why = refused(outcome);
    assert!(why.contains(&name) && why.contains("docker network rm") && why.contains("enable_icc"), "{why}");
}
