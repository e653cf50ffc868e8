//! `sweep`, `compare` and `shrink`. They use the simulator, which `cargo test --workspace` builds beside the program.

use std::fs;

use serde_json::Value;

use super::tool::Tool;
use crate::support::expect_words;

#[test]
fn a_sweep_shows_that_a_longer_lease_heals_later_and_compare_shows_the_same() {
    let tool = Tool::new();
    tool.says(0, "example lease-time mine.toml");
    let sweep = "sweep --scenario mine.toml --simulate --seeds 2 protocol.ttl=200ms,5s";
    expect_words(&tool.says(0, sweep), &["4 runs", "cold_starts", "0 of 2", "sweep.html"]);
    let read = |name: &str| fs::read_to_string(tool.path("sweep").join(name)).unwrap();
    let table = read("sweep.csv");
    assert!(table.starts_with("protocol.ttl,seed,violated,cold_starts,heal_ms,"), "{table}");
    let healed: Vec<f64> = table.lines().skip(1).map(|row| row.split(',').nth(4).unwrap().parse().unwrap()).collect();
    assert!(healed.len() == 4 && healed[0].max(healed[1]) < healed[2].min(healed[3]), "{table}");
    assert_eq!(
        serde_json::from_str::<Value>(&read("sweep.json")).unwrap()["variants"][1]["trials"][0]["figures"][1]["value"],
        healed[2]
    );
    expect_words(&read("sweep.html"), &["What differs", "Time to heal</h3><p class=dim><b>", ">200ms</text>"]);

    let compared = tool.says(0, "compare sweep/variant-1-seed-0 sweep/variant-2-seed-0");
    let row: Vec<_> = compared.lines().find(|line| line.starts_with("heal_ms")).unwrap().split_whitespace().collect();
    assert_eq!(row[1..3], [healed[0].to_string(), healed[2].to_string()]);
    expect_words(&tool.says(2, "shrink sweep/variant-1-seed-0"), &["breaks no promise"]);
    for again in [sweep, "example starter mine.toml"] {
        expect_words(&tool.says(4, again), &["exists already"]);
    }
    tool.expect_nothing_left();
}

#[test]
fn a_broken_run_shrinks_to_the_fault_that_it_needs() {
    let tool = Tool::new();
    tool.says(0, "example slow-clock mine.toml");
    expect_words(&tool.says(1, "sweep --scenario mine.toml --simulate --seeds 1"), &["1 of 1", "`L3_holder"]);
    expect_words(&tool.says(0, "shrink sweep/variant-1-seed-0"), &["breaks with 1 of the 3 faults", "clock of n2"]);
    expect_words(&tool.says(1, "run --simulate --scenario shrunk/scenario.toml --report again"), &[" 1 faults"]);
    tool.expect_nothing_left();
}

#[test]
fn an_inconclusive_run_does_not_show_that_a_fault_is_needed() {
    let tool = Tool::new();
    // Without the wipe no 202 is lost, but the backlog outlasts the run.
    let scenario = "
        duration = '10s'
        mesh.nodes = 2
        workload = {rate = 2, blocking = 0, actions = [{name = 'job', ms = [10000, 10000], instances = 1, called_at = ['n1']}]}
        faults = [{kind = 'wipe', at = '9s', for = '1s', nodes = ['n1']}]
    ";
    tool.file("mine.toml", scenario);
    tool.says(1, "run --scenario mine.toml --simulate --report broken");
    let said = tool.says(0, "shrink broken");
    expect_words(&said, &["run 1: 0 faults in 10s", "this run shows nothing", "not all of them may be needed"]);
    assert!(tool.path("shrunk/run-1/checks.json").exists());
}

#[test]
fn a_wrong_key_or_value_is_refused_before_the_first_run() {
    let tool = Tool::new();
    for (values, words) in [
        ("protocol.tll=1s", "did you mean `ttl`"),
        ("workload.rate=5,many", "`workload.rate=many`"),
        ("protocol.window=1s,1ms", "window"),
        ("mine.toml", "KEY=VALUE"),
    ] {
        expect_words(&tool.says(2, &format!("sweep --seed 1 {values}")), &[words]);
    }
    assert!(!tool.path("sweep").exists());
}
