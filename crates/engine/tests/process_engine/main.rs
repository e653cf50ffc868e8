//! The `process` engine with real processes. Without libtest's harness, because this program is also run
//! again as the engine's supervisor, as what is in a container, and as an agent that gets killed.
#![allow(clippy::unwrap_used)]

mod cases;
mod fixture;
mod growth;
mod processes;
mod stand_in;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::ExitCode;

use embermesh_engine::process::{Isolation, supervisor};
use libtest_mimic::{Arguments, Completion, Trial};

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    match args.next().as_deref() {
        Some("__supervise") => supervisor::supervise(args),
        Some("__container") => stand_in::serve(args),
        Some("__daemon") => stand_in::daemon(),
        Some("__hog") => stand_in::hog(args),
        Some("__agent") => cases::agent(args),
        _ => run_tests(),
    }
}

fn run_tests() -> ExitCode {
    let modes = || Isolation::ALL.map(Isolation::as_str).into_iter().chain([cases::CONFINED]);
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let mut tests = Vec::new();
    for mode in modes() {
        tests.extend(cases::ALL.iter().chain(cases::memory::ALL).chain(cases::arrivals::ALL).map(|(name, case)| {
            let test = Trial::ignorable_test(format!("{mode}::{name}"), move || {
                let runtime = runtime();
                let Some(bench) = cases::Bench::new(mode) else {
                    return Ok(Completion::ignored_with("this host refuses that isolation"));
                };
                let outcome = catch_unwind(AssertUnwindSafe(|| runtime.block_on(case(&bench))));
                runtime.block_on(bench.end());
                outcome.unwrap_or_else(|panic| resume_unwind(panic));
                Ok(Completion::Completed)
            });
            if name.contains("_with_python_") { test.with_kind("needs Python").with_ignored_flag(true) } else { test }
        }));
    }
    tests.extend(growth::ALL.iter().map(|(name, case)| {
        let test = Trial::test(format!("growth::{name}"), move || {
            let runtime = runtime();
            let bench =
                cases::Bench::new(Isolation::PidNamespace.as_str()).ok_or("this host refuses PID namespaces")?;
            let on_disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
            let in_memory = tempfile::tempdir_in("/dev/shm")?;
            let grower = growth::Grower::new(&bench.engine, bench.spec(), on_disk.path(), in_memory.path());
            let outcome = catch_unwind(AssertUnwindSafe(|| runtime.block_on(case(grower))));
            runtime.block_on(bench.end());
            outcome.unwrap_or_else(|panic| resume_unwind(panic));
            Ok(())
        });
        test.with_kind("needs root").with_ignored_flag(true)
    }));
    let has_namespaces = Trial::test("some_cases_run_in_a_pid_namespace", move || {
        let runtime = runtime();
        let bench = modes().filter(|mode| *mode != Isolation::ProcessGroup.as_str()).find_map(cases::Bench::new);
        runtime.block_on(bench.ok_or("this host refuses each isolation by PID namespace")?.end());
        Ok(())
    });
    tests.push(has_namespaces.with_kind("needs root").with_ignored_flag(true));
    libtest_mimic::run(&Arguments { test_threads: Some(1), ..Arguments::from_args() }, tests).exit_code()
}
