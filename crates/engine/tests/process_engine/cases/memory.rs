//! Limits and charges, with a cgroup and without.

use std::sync::Arc;

use embermesh_engine::process::{ProcessEngine, ProcessEngineConfig};
use embermesh_engine::{ContainerSpec, Engine, MemoryUse};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::{Bench, CONFINED, Case, LONG, config, expect_ended};
use crate::fixture::{ask, cases};
use crate::processes::{self, until};

cases![
    a_container_over_its_memory_is_ended_with_the_limit_and_its_use,
    address_space_that_is_only_reserved_does_not_count,
    a_paused_container_is_charged_what_it_holds_and_gets_its_limit_back,
    a_paused_container_that_is_continued_can_not_keep_more_than_its_charge,
    files_in_memory_are_charged_and_cached_files_are_not,
];

async fn a_container_over_its_memory_is_ended_with_the_limit_and_its_use(bench: &Bench) {
    bench.start().await;
    let run = bench.ask(json!({"do": "sleep", "ms": 60_000}), LONG);
    // Each process stays within the limit, but together they exceed it.
    let (outcome, _) = tokio::join!(run, bench.ask(json!({"do": "hogs", "count": 3, "mb": 60}), LONG));
    expect_ended(&outcome, "out of memory: over the limit of 128 MB, with 1");
    let reason = bench.only_death().await;
    assert!(reason.starts_with("out of memory") && reason.ends_with(" MB in use"), "{reason}");
    assert!(processes::of(&bench.id).is_empty());
}

async fn address_space_that_is_only_reserved_does_not_count(bench: &Bench) {
    bench.start().await;
    bench.run(json!({"do": "reserve", "mb": 1024})).await;
    assert!(bench.engine.pause(&bench.id).await.unwrap() < 12);
}

async fn a_paused_container_is_charged_what_it_holds_and_gets_its_limit_back(bench: &Bench) {
    let used = Arc::<MemoryUse>::default();
    bench.engine.start(ContainerSpec { memory_use: used.clone(), ..bench.spec() }).await.unwrap();
    bench.run(json!({"do": "keep", "mb": 20})).await;
    until("its use is sampled", || used.mb() > Some(20)).await;
    let charge = bench.engine.pause(&bench.id).await.unwrap();
    assert!((21..32).contains(&charge), "{charge} MB");
    assert_eq!(bench.engine.pause(&bench.id).await.unwrap(), charge);
    for limit in processes::cgroups_of(&bench.id).iter().flat_map(|cgroup| processes::memory_limit(cgroup)) {
        assert!(limit < 128 << 20, "it is capped: {limit}");
    }
    let cgroups = processes::cgroups_of(&bench.id);
    let share = |file| cgroups.iter().find_map(|cgroup| std::fs::read_to_string(cgroup.join(file)).ok());
    match (share("cpu.shares"), share("cpu.weight")) {
        (Some(shares), _) => assert_eq!(shares, "512\n"),
        (_, Some(weight)) => assert_eq!(weight, "50\n"),
        _ => assert!(
            cgroups.is_empty() || !processes::may_share_processor(),
            "{cgroups:?} have no share of the processor"
        ),
    }
    bench.engine.resume(&bench.id).await.unwrap();
    bench.run(json!({"do": "keep", "mb": 60})).await;
    until("it has grown", || used.mb() > Some(80)).await;
    assert!(bench.engine.pause(&bench.id).await.unwrap() > 80);
}

async fn a_paused_container_that_is_continued_can_not_keep_more_than_its_charge(bench: &Bench) {
    bench.start().await;
    bench.engine.pause(&bench.id).await.unwrap();
    kill(Pid::from_raw(processes::inside(&bench.id)[0].pid), Signal::SIGCONT).unwrap();
    if processes::inside(&bench.id)[0].stopped {
        return assert!(!processes::cgroups_of(&bench.id).is_empty(), "only a freezer ignores the signal");
    }
    // The container may be killed before it responds.
    let _ = bench.ask(json!({"do": "keep", "mb": 20}), LONG).await;
    let reason = bench.only_death().await;
    assert!(reason.contains("over its charge") || reason.contains("SIGKILL"), "{reason}");
}

async fn files_in_memory_are_charged_and_cached_files_are_not(bench: &Bench) {
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let on_disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (root, file) = match bench.mode {
        CONFINED => (on_disk.path(), "/dev/shm/file"),
        _ => (in_memory.path(), "file"),
    };
    for (cgroups, root, file, is_charged) in
        [(true, root, file, true), (false, root, file, true), (true, on_disk.path(), "file", false)]
    {
        let engine = ProcessEngine::new(ProcessEngineConfig { cgroups, ..config(root.join("c"), bench.mode) }).unwrap();
        engine.start(bench.spec()).await.unwrap();
        ask(&engine, &bench.id, json!({"do": "fill", "path": file, "mb": 20})).await.unwrap();
        let charge = engine.pause(&bench.id).await.unwrap();
        engine.shutdown().await;
        assert_eq!(charge > 20, is_charged, "{charge} MB with {file} in {}, cgroups: {cgroups}", root.display());
    }
}
