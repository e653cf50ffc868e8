//! One run: builds the scenario and the testbed, and asserts the verdicts.

use std::collections::BTreeMap;
use std::future::pending;
use std::io::{self, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::time::Duration;

use embermesh::lab::chaos::run_scenario;
use embermesh_chaos::checks::{Check, Verdict};
use embermesh_chaos::report::Report;
use embermesh_chaos::scenario::{Expect, MeshPlan, Scenario, Span, Workload};
use embermesh_node::config::EngineKind;

use crate::NODES;
use crate::plan::plan;
use crate::testbed::Namespaces;

/// The default length of a run.
pub(crate) const SECONDS: u64 = 40;
/// These checks must hold in every run.
const JUDGED: [&str; 9] = [
    "A4_every_request_answered",
    "A5_accepted_has_one_outcome",
    "G3_views_converge",
    "L7_no_slot_leak",
    "O1_no_orphan",
    "agents stay up",
    "calls came when due",
    "expectations",
    "faults were made",
];
/// These checks need the actions' notes, which Docker containers can't write.
const NOTED: [&str; 3] = ["A1_started_at_most_once", "A2_A3_outcomes_are_true", "L0_runs_within_slots"];

/// Panics unless every check holds.
pub(crate) fn run(engine: EngineKind) {
    let (seed, seconds) = (setting("SEED").unwrap_or(1), setting("SECONDS").unwrap_or(SECONDS));
    let docker = engine == EngineKind::Docker;
    let name = if docker { "docker" } else { "process" };
    let repeat = format!(
        "EMBERMESH_NEMESIS_SEED={seed} EMBERMESH_NEMESIS_SECONDS={seconds} \
         cargo test -p embermesh --test nemesis {name} -- --ignored --nocapture"
    );
    // The test harness would capture `eprintln!`.
    writeln!(io::stderr(), "{repeat}").ok();
    let calm = calm_scenario(seed, seconds, engine);
    let plan = plan(&calm);
    let scenario = Scenario { faults: plan.iter().map(|planned| planned.fault.clone()).collect(), ..calm };
    let mut testbed = Namespaces::new(plan, engine, seed, repeat).unwrap();
    let folder = std::env::var_os("EMBERMESH_NEMESIS_REPORT").map(PathBuf::from);
    let report = Report::create(folder.as_deref()).expect("the report needs a new folder");
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        // The worker inherits the testbed's network namespace. It keeps the traffic going while `iptables` blocks.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(run_scenario(scenario, BTreeMap::new(), &mut testbed, report.folder(), pending())).unwrap();
        expect_all_held(&report.judge().unwrap().checks, docker);
        testbed.expect_clean_end();
    }));
    if let Some(kept) = report.keep_if(outcome.is_err()) {
        eprintln!("report: {}", kept.display());
    }
    outcome.unwrap_or_else(|panic| resume_unwind(panic));
}

pub(crate) fn calm_scenario(seed: u64, seconds: u64, engine: EngineKind) -> Scenario {
    // Docker gets fewer calls a second, because it starts containers slowly.
    let rate = if engine == EngineKind::Docker { 10 } else { 30 };
    Scenario {
        duration: Span(Duration::from_secs(seconds)),
        seed,
        mesh: MeshPlan { nodes: NODES as u32, engine, ..MeshPlan::default() },
        workload: Workload { rate: rate as f64, ..Workload::default() },
        expect: Expect { successes: rate * seconds / 3, ..Expect::default() },
        faults: Vec::new(),
    }
}

#[track_caller]
fn expect_all_held(checks: &[Check], docker: bool) {
    for Check { name, verdict, seen, .. } in checks {
        eprintln!("{name:<40} {verdict:?}: {seen}");
    }
    let failed: Vec<&Check> = checks.iter().filter(|check| check.fails()).collect();
    assert!(failed.is_empty(), "checks fail: {failed:#?}");
    for name in JUDGED.into_iter().chain(NOTED.into_iter().filter(|_| !docker)) {
        assert!(
            checks.iter().any(|check| check.name == name && check.verdict == Verdict::Held),
            "{name} was not judged"
        );
    }
}

fn setting(name: &str) -> Option<u64> {
    let name = format!("EMBERMESH_NEMESIS_{name}");
    let value = std::env::var(&name).ok()?;
    Some(value.parse().unwrap_or_else(|error| panic!("{name} is {value}: {error}")))
}
