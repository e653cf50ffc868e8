//! The `docker` engine against a real Docker engine. Without libtest's harness, because this program is also what
//! runs in the containers: images are made of it.
#![allow(clippy::unwrap_used)]

mod bench;
mod cases;
#[path = "../process_engine/fixture.rs"]
mod fixture;
mod full_engine;
#[path = "../process_engine/growth.rs"]
mod growth;
mod images;
mod registry;
#[allow(dead_code, unreachable_pub, reason = "it belongs to a library that depends on this crate")]
#[path = "../../../embermesh/src/lab/harness/relay.rs"]
mod relay;
#[allow(dead_code, reason = "the process engine's tests use more of it")]
#[path = "../process_engine/stand_in.rs"]
mod stand_in;
mod stock;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use embermesh_engine::docker;
use libtest_mimic::{Arguments, Trial};

/// How many cases run at once. They mostly wait for Docker.
const AT_ONCE: usize = 4;
const DOCKER_SOCKET: &str = "/var/run/docker.sock";

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    match args.next().as_deref() {
        Some("__container") => stand_in::serve(args),
        Some("__daemon") => stand_in::daemon(),
        Some("__hog") => stand_in::hog(args),
        Some("__stock") => stock::serve(args),
        Some(docker::NEIGHBOUR) => docker::neighbour(),
        _ => run_tests(),
    }
}

fn run_tests() -> ExitCode {
    let runtime = Arc::new(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap());
    let images = Arc::new(OnceLock::new());
    let tests = cases::all().map(|(name, case)| {
        let (runtime, images) = (runtime.clone(), images.clone());
        let test = Trial::test(name, move || {
            let images = images.get_or_init(|| runtime.block_on(images::TestImages::make()).unwrap());
            let bench = runtime.block_on(bench::Bench::new(images));
            let outcome = catch_unwind(AssertUnwindSafe(|| runtime.block_on(case(&bench))));
            let left = runtime.block_on(bench.end());
            outcome.unwrap_or_else(|panic| resume_unwind(panic));
            assert!(left.is_empty(), "left behind: {left:?}");
            Ok(())
        });
        test.with_kind("needs Docker").with_ignored_flag(true)
    });
    let arguments = Arguments { test_threads: Some(AT_ONCE), ..Arguments::from_args() };
    let conclusion = libtest_mimic::run(&arguments, tests.collect());
    if let Some(images) = Arc::into_inner(images).and_then(OnceLock::into_inner) {
        runtime.block_on(images.remove());
    }
    conclusion.exit_code()
}

/// Starts a relay to the host's engine.
fn relay_at(socket: &std::path::Path) -> relay::Relay {
    relay::Relay::start(socket, DOCKER_SOCKET.as_ref()).unwrap()
}
