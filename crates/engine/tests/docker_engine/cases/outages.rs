//! A Docker engine that hangs or is gone.

use std::time::Instant;

use bollard::query_parameters::KillContainerOptions;
use bytes::Bytes;
use embermesh_engine::{ContainerSpec, Engine};

use super::{Case, NOTICED, cases};
use crate::bench::{Bench, LONG, death, start, until};
use crate::relay_at;

cases![
    a_hanging_engine_is_told_and_what_runs_is_served_on,
    an_engine_that_was_gone_is_found_again_with_what_happened_meanwhile,
    an_engine_that_is_not_there_is_named_with_what_to_try,
    an_engine_that_is_away_for_a_moment_costs_no_paused_container_and_fails_no_start,
];

async fn a_hanging_engine_is_told_and_what_runs_is_served_on(bench: &Bench) {
    let relay = relay_at(&bench.folder.path().join("relay.sock"));
    let engine = bench.other(|config| config.socket = bench.folder.path().join("relay.sock")).await.unwrap();
    start(&engine, bench.spec()).await.unwrap();
    let ask = || engine.run(&bench.id, Bytes::from_static(br#"{"do": "echo"}"#), LONG);
    ask().await.unwrap();
    until("it is well", LONG, || async { engine.trouble().is_none() }).await;
    relay.stall();
    let took = until("it is told", LONG, || async { engine.trouble().is_some() }).await;
    println!("  told after {took:?}: {}", engine.trouble().unwrap());
    ask().await.unwrap();
    // The pause is deferred, so the resume has nothing to undo.
    engine.pause(&bench.id).await.unwrap();
    engine.resume(&bench.id).await.unwrap();
    ask().await.unwrap();
    engine.pause(&bench.id).await.unwrap();
    assert!(!bench.is_paused().await);
    let began = Instant::now();
    assert!(engine.start(ContainerSpec { id: "n1-1-9".into(), ..bench.spec() }).await.is_err());
    assert!(began.elapsed() < NOTICED, "a call waited {:?}", began.elapsed());
    relay.resume();
    until("it is well again", LONG, || async { engine.trouble().is_none() }).await;
    until("the pause comes to be", LONG, || bench.is_paused()).await;
    engine.resume(&bench.id).await.unwrap();
    ask().await.unwrap();
    engine.shutdown().await;
}

async fn an_engine_that_was_gone_is_found_again_with_what_happened_meanwhile(bench: &Bench) {
    let relay = relay_at(&bench.folder.path().join("relay.sock"));
    let engine = bench.other(|config| config.socket = bench.folder.path().join("relay.sock")).await.unwrap();
    let mut events = engine.events().unwrap();
    let other = format!("{}-other", bench.id);
    start(&engine, bench.spec()).await.unwrap();
    start(&engine, ContainerSpec { id: other.as_str().into(), ..bench.spec() }).await.unwrap();
    let path = relay.stop();
    until("it is told", LONG, || async { engine.trouble().is_some_and(|why| why.contains("can't be reached")) }).await;
    engine.run(&bench.id, Bytes::from_static(br#"{"do": "echo"}"#), LONG).await.unwrap();
    let why = engine.start(ContainerSpec { id: "n1-1-9".into(), ..bench.spec() }).await.unwrap_err().to_string();
    assert!(why.contains("relay.sock") && why.contains("can't be reached"), "{why}");
    bench.docker.kill_container(&bench.docker_name(), None::<KillContainerOptions>).await.unwrap();
    let _relay = relay_at(&path);
    let reason = death(&mut events, LONG).await;
    assert!(reason.contains("SIGKILL"), "{reason}");
    until("it is well again", LONG, || async { engine.trouble().is_none() }).await;
    engine.run(&other, Bytes::from_static(br#"{"do": "echo"}"#), LONG).await.unwrap();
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
    let relay = relay_at(&bench.folder.path().join("relay.sock"));
    let engine = bench.other(|config| config.socket = bench.folder.path().join("relay.sock")).await.unwrap();
    engine.start(bench.spec()).await.unwrap();
    engine.pause(&bench.id).await.unwrap();
    until("it is paused", LONG, || bench.is_paused()).await;
    let path = relay.stop();
    let other = format!("{}-other", bench.id);
    let (resumed, (started, _relay)) = tokio::join!(engine.resume(&bench.id), async {
        until("it is told", LONG, || async { engine.trouble().is_some() }).await;
        let spec = ContainerSpec { id: other.as_str().into(), ..bench.spec() };
        tokio::join!(engine.start(spec), async { relay_at(&path) })
    });
    resumed.and(started).unwrap();
    for id in [&bench.id, &other] {
        engine.run(id, Bytes::from_static(br#"{"do": "echo"}"#), LONG).await.unwrap();
    }
    engine.shutdown().await;
}
