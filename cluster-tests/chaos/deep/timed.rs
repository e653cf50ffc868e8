//! Long runs with many kinds of faults, after which the mesh has to heal in time.

use embermesh_chaos::report::Findings;

use crate::chaos::tool::{Tool, heal_bound, verdicts};

#[test]
fn five_agents_under_all_faults_keep_every_promise_and_heal() {
    let tool = Tool::new();
    let report = tool.path("report");
    let output = tool.run(&["run", "--duration", "50s", "--seed", "7", "--report", "report", heal_bound()]);
    let said = String::from_utf8_lossy(&output.stderr);
    let told = String::from_utf8_lossy(&output.stdout);
    eprintln!("{said}{told}");
    assert_eq!(output.status.code(), Some(0), "{said}{told}");
    let root = nix::unistd::geteuid().is_root();
    let verdicts = verdicts(&report);
    for check in Findings::of(&report).unwrap().checks {
        let is_untold = ["fault disk", "the history is faithful"].contains(&check.name.as_str());
        assert_eq!(check.word() == "not judged", is_untold, "{check:?}");
        assert!(
            check.word() == "held" || !["L1b", "L3", "L8", "G2"].iter().any(|name| check.name.starts_with(name)),
            "{check:?}"
        );
    }
    assert_eq!(verdicts.iter().any(|(name, _)| name == "fault disk"), !root);
    let faults = std::fs::read_to_string(report.join("faults.jsonl")).unwrap();
    for kind in ["kill", "stop", "partition", "delay", "loss", "engine", "clock"] {
        assert!(faults.contains(&format!("\"kind\":\"{kind}\"")), "no {kind}: {faults}");
    }
    assert_eq!(said.contains("left out: disk"), !root, "{said}");
    assert_eq!(faults.contains("\"kind\":\"disk\""), root, "{faults}");
    assert_eq!(faults.lines().count(), said.matches("over: ").count(), "each was told of");
    // `chaos check` gives the same verdicts.
    let again = tool.run(&["check", "report"]);
    assert_eq!(again.status.code(), Some(0), "{again:?}");
    assert_eq!(String::from_utf8_lossy(&again.stdout), told);
    let page = std::fs::read_to_string(report.join("timeline.html")).unwrap();
    assert!(page.contains("<svg") && page.contains("cut the traffic") && page.contains("every promise"), "{page}");
    for elsewhere in ["http://", "https://", "src=", "<link"] {
        assert!(!page.contains(elsewhere), "the page needs {elsewhere}");
    }
    tool.expect_nothing_left();
}

#[test]
#[ignore = "needs Docker"]
fn containers_killed_and_paused_behind_their_agents_backs_and_a_docker_that_hangs_break_no_promise() {
    let tool = Tool::new();
    tool.file("scenario.toml", DISTURBED);
    let output = tool.run(&["run", "--scenario", "scenario.toml", "--report", "report", heal_bound()]);
    let said = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
    assert_eq!(output.status.code(), Some(0), "{said}");
    // Docker containers write no notes, so the checks that need notes are not judged.
    let verdicts = verdicts(&tool.path("report"));
    let of = |name: &str| verdicts.iter().filter(|(n, _)| n == name).map(|(_, v)| v.as_str()).collect::<Vec<_>>();
    assert_eq!(of("L0_runs_within_slots"), ["not_judged", "held"]);
    assert_eq!(of("A2_A3_outcomes_are_true"), ["not_judged"]);
    let faults = std::fs::read_to_string(tool.path("report").join("faults.jsonl")).unwrap();
    let held = faults.lines().filter(|line| line.contains(" bytes had to wait") && !line.contains(" 0 bytes")).count();
    assert_eq!(held, 1, "{faults}");
    tool.expect_nothing_left();
}

const DISTURBED: &str = "
duration = '20s'
[mesh]
nodes = 3
engine = 'docker'
[workload]
rate = 10
[expect]
successes = 80
[[faults]]
kind = 'engine'
how = 'kill'
at = '6s'
for = '1s'
nodes = ['n1', 'n2', 'n3']
[[faults]]
kind = 'engine'
how = 'pause'
at = '9s'
for = '1s'
nodes = ['n1', 'n2', 'n3']
[[faults]]
kind = 'kill'
at = '11s'
for = '2s'
nodes = ['n2']
[[faults]]
kind = 'engine'
how = 'stall'
at = '14s'
for = '3s'
nodes = ['n3']
[[faults]]
kind = 'disk'
at = '14s'
for = '2s'
nodes = ['n1']
";
