//! Plays the scenarios that ship with `embermesh chaos`, with or without a planted bug.

use std::fs;
use std::process::Command;

use embermesh_chaos::evidence::SCENARIO;
use embermesh_chaos::examples;
use embermesh_chaos::report::{Findings, Report};
use embermesh_chaos::scenario::Scenario;

pub(crate) fn play_with(bug: Option<&str>, name: &str, changes: &[(&str, &str)]) -> (Report, Findings) {
    let example = Scenario::parse(examples::named(name).unwrap()).unwrap();
    let scenario = changes.iter().fold(example, |scenario, (key, value)| scenario.with(key, value).unwrap());
    play_scenario(bug, &scenario)
}

pub(crate) fn play_scenario(bug: Option<&str>, scenario: &Scenario) -> (Report, Findings) {
    let report = Report::create(None).unwrap();
    fs::write(report.folder().join(SCENARIO), scenario.to_toml().unwrap()).unwrap();
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_embermesh-sim"));
    simulator.arg("--play").arg(report.folder()).args(bug.map(|bug| format!("--mutation={bug}")));
    assert!(simulator.status().unwrap().success());
    let findings = report.judge().unwrap();
    (report, findings)
}

/// The most simulated time that a call of the action took beyond its run time, after the cold starts of the first seconds.
pub(crate) fn longest_delay_ms(findings: &Findings, action: &str) -> u64 {
    let calls = findings.evidence.requests.iter().filter(|call| call.action == action && call.from_ms > 3_000);
    calls.map(|call| (call.to_ms - call.from_ms).saturating_sub(call.ms)).max().unwrap()
}
