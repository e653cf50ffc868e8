//! A Docker engine that hangs or is gone.

use std::time::Instant;

use bollard::query_parameters::KillContainerOptions;
use embermesh_engine::{ContainerSpec, Engine};
use serde_json::json;

use super::{Case, NOTICED};
use crate::bench::{Bench, death, start, until};
use crate::fixture::{LONG, ask, cases};
use crate::relay_at;

cases![
    a_hanging_engine_is_told_and_what_runs_is_served_on,
    an_engine_that_was_gone_is_found_again_with_what_happened_meanwhile,
    an_engine_that_is_not_there_is_named_with_what_to_try,
    an_engine_that_is_away_for_a_moment_costs_no_paused_container_and_fails_no_start,
];

async fn a_hanging_engine_is_told_and_what_runs_is_served_on(bench: &Bench) {
    let (relay, engine) = bench.behind_a_relay().await;
    start(&engine, bench.spec()).await.unwrap();
    let echo = || ask(&engine, &bench.id, json!({"do": "echo"}));
    echo().await.unwrap();
    until("it is well", || async { engine.trouble().is_none() }).await;
    relay.stall();
    until("it is told", || async { engine.trouble().is_some() }).await;
    echo().await.unwrap();
    // The pause is deferred, so the resume has nothing to undo.
    engine.pause(&bench.id).await.unwrap();
    engine.resume(&bench.id).await.unwrap();
    echo().await.unwrap();
    engine.pause(&bench.id).await.unwrap();
    assert!(!bench.is_paused().await);
    let began = Instant::now();
    assert!(engine.start(ContainerSpec { id: "n1-1-9".into(), ..bench.spec() }).await.is_err());
    assert!(began.elapsed() < NOTICED, "a call waited {:?}", began.elapsed());
    relay.resume();
    until("it is well again", || async { engine.trouble().is_none() }).await;
    until("the pause comes to be", || bench.is_paused()).await;
    engine.resume(&bench.id).await.unwrap();
    echo().await.unwrap();
    engine.shutdown().await;
}

async fn an_engine_that_was_gone_is_found_again_with_what_happened_meanwhile(bench: &Bench) {
    let (relay, engine) = bench.behind_a_relay().await;
    let mut events = engine.events().unwrap();
    let other = format!("{}-other", bench.id);
    start(&engine, bench.spec()).await.unwrap();
    start(&engine, ContainerSpec { id: other.as_str().into(), ..bench.spec() }).await.unwrap();
    let path = relay.stop();
    until("it is told", || async { engine.trouble().is_some_and(|why| why.contains("can't be reached")) }).await;
    ask(&engine, &bench.id, json!({"do": "echo"})).await.unwrap();
    let why = engine.start(ContainerSpec { id: "n1-1-9".into(), ..bench.spec() }).await.unwrap_err().to_string();
    assert!(why.contains("relay.sock") && why.contains("can't be reached"), "{why}");
    bench.docker.kill_container(&bench.docker_name(), None::<KillContainerOptions>).await.unwrap();
    let _relay = relay_at(&path);
    let reason = death(&mut events, LONG).await;
    assert!(reason.contains("SIGKILL"), "{reason}");
    until("it is well again", || async { engine.trouble().is_none() }).await;
    ask(&engine, &other, json!({"do": "echo"})).await.unwrap();
    engine.shutdown().await;
}

async fn an_engine_that_is_not_there_is_named_with_what_to_try(bench: &Bench) {
    let socket = bench.folder.path().join("none.sock");
    let gone = bench.other(|config| config.socket.clone_from(&socket)).await.unwrap_err().to_string();
    assert!(gone.contains("none.sock") && gone.contains("docker.socket"), "{gone}");
    // Leave a socket file without a listener.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let refused = bench.other(|config| config.socket.clone_from(&socket)).await.unwrap_err().to_string();
    assert!(refused.contains("none.sock") && refused.contains("service docker start"), "{refused}");
    let far = bench.other(|config| config.socket = "tcp://127.0.0.1:1".into()).await.unwrap_err().to_string();
    assert!(far.contains("tcp://127.0.0.1:1") && far.contains("DOCKER_HOST"), "{far}");
}

async fn an_engine_that_is_away_for_a_moment_costs_no_paused_container_and_fails_no_start(bench: &Bench) {
    let (relay, engine) = bench.behind_a_relay().await;
    engine.start(bench.spec()).await.unwrap();
    engine.pause(&bench.id).await.unwrap();
    until("it is paused", || bench.is_paused()).await;
    let path = relay.stop();
    let other = format!("{}-other", bench.id);
    let (resumed, (started, _relay)) = tokio::join!(engine.resume(&bench.id), async {
        until("it is told", || async { engine.trouble().is_some() }).await;
        let spec = ContainerSpec { id: other.as_str().into(), ..bench.spec() };
        tokio::join!(engine.start(spec), async { relay_at(&path) })
    });
    resumed.and(started).unwrap();
    for id in [&bench.id, &other] {
        ask(&engine, id, json!({"do": "echo"})).await.unwrap();
    }
    engine.shutdown().await;
}
