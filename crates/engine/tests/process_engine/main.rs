//! The `process` engine with real processes. Without libtest's harness, because this program is also run
//! again as the engine's supervisor, as what is in a container, and as an agent that gets killed.
#![allow(clippy::unwrap_used)]

mod cases;
mod processes;
mod stand_in;

use std::process::ExitCode;

use embermesh_engine::process::{Isolation, supervisor};

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    match args.next().as_deref() {
        Some("__supervise") => supervisor::supervise(args),
        Some("__container") => stand_in::serve(args),
        Some("__daemon") => stand_in::daemon(),
        Some("__hog") => stand_in::hog(args),
        Some("__agent") => cases::agent(args),
        first => run_tests(first.into_iter().map(str::to_owned).chain(args)),
    }
}

/// Like libtest: arguments without dashes choose cases by a part of their name.
fn run_tests(args: impl Iterator<Item = String>) -> ExitCode {
    let args: Vec<String> = args.collect();
    let filters: Vec<&String> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let mut failed = Vec::new();
    // `hidden`: some isolation mode put the container's processes in a PID namespace.
    let (mut hidden, mut refused) = (false, false);
    for mode in Isolation::ALL.map(Isolation::as_str).into_iter().chain([cases::CONFINED]) {
        for (name, case) in cases::ALL.iter().chain(cases::memory::ALL) {
            let name = format!("{mode}::{name}");
            if !filters.is_empty() && !filters.iter().any(|filter| name.contains(*filter)) {
                continue;
            }
            if args.iter().any(|arg| arg == "--list") {
                println!("{name}: test");
                continue;
            }
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
            let Some(bench) = cases::Bench::new(mode) else {
                println!("test {name} ... ignored, this host refuses that isolation");
                refused = true;
                continue;
            };
            hidden |= mode != Isolation::ProcessGroup.as_str();
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| runtime.block_on(case(&bench))));
            runtime.block_on(bench.end());
            println!("test {name} ... {}", if outcome.is_ok() { "ok" } else { "FAILED" });
            if outcome.is_err() {
                failed.push(name);
            }
        }
    }
    if refused && !hidden && std::env::var("EMBERMESH_REQUIRE_DOCKER").as_deref() == Ok("1") {
        failed
            .push("EMBERMESH_REQUIRE_DOCKER is set, and this host refuses each isolation by PID namespace".to_owned());
    }
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("\nfailures: {}", failed.join(", "));
    ExitCode::FAILURE
}
