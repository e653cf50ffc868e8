//! Chaos runs over a real network. Five agents run in network namespaces, with the process engine or with Docker.
//! The nemesis, the traffic and the checks are those of `embermesh chaos run`. `testbed` adds faults on real packets
//! and verifies that each fault took effect.
//!
//! `EMBERMESH_NEMESIS_SEED` chooses the plan, `EMBERMESH_NEMESIS_SECONDS` sets its length, and
//! `EMBERMESH_NEMESIS_REPORT` names a new folder for the report.
#![allow(clippy::unwrap_used)]

mod containers;
mod effects;
#[allow(dead_code, reason = "each target uses its own part of it")]
#[path = "../docker/engine.rs"]
mod engine;
mod packets;
mod plan;
mod run;
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
#[path = "../support/mod.rs"]
mod support;
mod testbed;

use std::thread;

use embermesh_node::config::EngineKind;

pub(crate) const NODES: usize = 5;

#[test]
#[ignore = "needs root"]
fn five_agents_with_containers_of_the_process_engine_bear_a_nemesis_and_keep_every_promise() {
    alone_in_a_thread(EngineKind::Process);
}

#[test]
#[ignore = "needs Docker and root"]
fn five_agents_with_containers_of_docker_bear_a_nemesis_and_keep_every_promise() {
    support::silence::listen();
    alone_in_a_thread(EngineKind::Docker);
}

fn alone_in_a_thread(engine: EngineKind) {
    // Runs take turns, because their checks have time limits.
    let _turn = support::take_turn("nemesis");
    // A run moves its thread into new namespaces permanently.
    let runner = thread::spawn(move || run::run(engine));
    if let Err(panic) = runner.join() {
        std::panic::resume_unwind(panic);
    }
    let of = |task: std::path::PathBuf| std::fs::read_link(task.join("ns/net")).ok();
    let own = of("/proc/self".into());
    let tasks = || std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    support::until("no thread is left in a namespace of its own", || {
        tasks().filter_map(of).all(|namespace| Some(&namespace) == own.as_ref())
    });
}
