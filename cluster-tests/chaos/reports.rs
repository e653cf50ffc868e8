//! `chaos check` on intact reports, damaged reports and reports with violations.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::tool::{Tool, expect_exit, heal_bound};
use crate::support::{Browser, expect_words};

const SCENARIO: &str = "
duration = '8s'
[mesh]
nodes = 3
settings.journal.copies = 2
[workload]
blocking = 0.5
[[faults]]
kind = 'kill'
at = '3s'
for = '1s'
nodes = ['n2']
";

#[test]
fn a_report_is_judged_by_what_is_in_it_and_refused_if_it_was_damaged() {
    let tool = Tool::new();
    tool.file("scenario.toml", SCENARIO);
    let output = tool.run(&["run", "--scenario", "scenario.toml", "--report", "report", heal_bound()]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report = tool.path("report");
    assert_eq!(tool.run(&["check", "report"]).status.code(), Some(0));

    // The time line can be drawn again, but never over an existing file.
    let drawn = ["check", "report", "--timeline", "again.html"];
    assert_eq!(tool.run(&drawn).status.code(), Some(0));
    let pages = ["report/timeline.html", "again.html"].map(|page| fs::read_to_string(tool.path(page)).unwrap());
    assert_eq!(pages[0], pages[1]);
    expect_exit(tool.refused(&drawn), 4, &["again.html exists already"]);
    expect_exit(tool.refused(&["check", "report/history/n1.history", "--timeline", "other.html"]), 2, &["time line"]);

    // Each planted violation is reported under the name of its promise.
    let records = fs::read_to_string(report.join("records.jsonl")).unwrap();
    let requests = fs::read_to_string(report.join("requests.jsonl")).unwrap();
    let accepted = lines(&requests).into_iter().find(|r| r["outcome"] == "accepted").unwrap();
    let id = accepted["activation_id"].as_str().unwrap();
    let without: String = records.lines().filter(|line| !line.contains(id)).map(|line| format!("{line}\n")).collect();
    violated(&tool, "records.jsonl", &without, "A5_accepted_has_one_outcome", id);
    let mut rival = lines(&records).into_iter().find(|record| record["activation_id"] == id).unwrap();
    rival["end_ms"] = 1.into();
    violated(&tool, "records.jsonl", &format!("{records}{rival}\n"), "A5_accepted_has_one_outcome", "two records");
    let notes = fs::read_to_string(report.join("notes.jsonl")).unwrap();
    let twice = format!("{notes}{}\n", notes.lines().next().unwrap());
    violated(&tool, "notes.jsonl", &twice, "A1_started_at_most_once", "ran in");
    let crowded = notes.replacen("\"running\":1", "\"running\":9", 1);
    violated(&tool, "notes.jsonl", &crowded, "L0_runs_within_slots", "9 runs at once");
    let answered = requests.replacen("\"outcome\":\"answered\"", "\"outcome\":\"refused\"", 1);
    violated(&tool, "requests.jsonl", &answered, "A2_A3_outcomes_are_true", "Refused");
    let history = fs::read_to_string(report.join("history/n1.history")).unwrap();
    let grant = history.lines().find(|line| line.contains("\"run_began\"")).unwrap();
    violated(&tool, "history/n1.history", &format!("{history}{grant}\n"), "A1_started_at_most_once", "begins twice");

    // A run that skipped calls was not an open loop.
    let run = fs::read_to_string(report.join("run.json")).unwrap();
    fs::write(report.join("run.json"), run.replace("\"held_back\": 0", "\"held_back\": 3")).unwrap();
    let told = String::from_utf8(tool.run(&["check", "report"]).stdout).unwrap();
    let line = told.lines().find(|line| line.starts_with("calls came when due")).unwrap_or_default();
    assert!(line.contains("not judged") && line.contains("3 calls were not made"), "{told}");
    fs::write(report.join("run.json"), run).unwrap();

    // A truncated history is named, whether it ends after a line or inside one.
    let whole_lines = history[..history.len() / 2].rfind('\n').unwrap() + 1;
    for bytes in [whole_lines, whole_lines + 9] {
        fs::write(report.join("history/n1.history"), &history[..bytes]).unwrap();
        expect_exit(tool.refused(&["check", "report"]), 1, &["n1.history", "cut off"]);
        let alone = ["check", "report/history/n1.history"];
        expect_exit(tool.refused(&alone), 1, &["n1.history lacks its end", "--unfinished"]);
        expect_exit(tool.refused(&[&alone[..], &["--unfinished"]].concat()), 0, &["n1.history lacks its end"]);
    }
    // This history begins at one of the periodic clock sync points.
    let tie = without_end(&history).rfind("{\"embermesh_history\"").unwrap();
    expect_exit(
        tool.refused(&["check", &tool.file("headless.history", &history[tie..]).display().to_string()]),
        1,
        &["headless.history lacks the beginning of n1's epoch"],
    );
    fs::write(report.join("history/n1.history"), &history).unwrap();
    // Only the history of a killed agent may lack its last line.
    let endless = |node: &str| {
        let name = format!("history/{node}.history");
        let [whole, run] = [&name, "run.json"].map(|name| fs::read_to_string(report.join(name)).unwrap());
        let cut = without_end(&whole);
        fs::write(report.join(&name), cut).unwrap();
        sized(&report, &name, cut.len());
        let judged = tool.refused(&["check", "report"]);
        fs::write(report.join(&name), whole).unwrap();
        fs::write(report.join("run.json"), run).unwrap();
        judged
    };
    let (code, said) = endless("n2");
    assert_eq!(code, Some(0), "{said}");
    expect_exit(endless("n1"), 1, &["n1.history lacks its end"]);
    let run = fs::read_to_string(report.join("run.json")).unwrap();
    fs::write(report.join("run.json"), run.replace("\"embermesh_chaos\": 1", "\"embermesh_chaos\": 2")).unwrap();
    expect_exit(tool.refused(&["check", "report"]), 1, &["version 2", "run.json"]);
    let newer = history.replace("\"embermesh_history\":1", "\"embermesh_history\":2");
    expect_exit(
        tool.refused(&["check", &tool.file("newer.history", &newer).display().to_string()]),
        1,
        &["version 2", "newer.history"],
    );
}

#[test]
fn a_report_that_nobody_asked_for_is_kept_if_something_does_not_hold_and_its_path_is_told() {
    let tool = Tool::new();
    tool.file("scenario.toml", "duration = '1s'\n[mesh]\nnodes = 2\n[expect]\nsuccesses = 1000000\n");
    let (code, said) = tool.refused(&["run", "--scenario", "scenario.toml"]);
    assert_eq!(code, Some(1), "{said}");
    let told = said.lines().find_map(|line| line.strip_prefix("report: ")?.split_once(", time line: "));
    let (report, timeline) = told.unwrap_or_else(|| panic!("no report is told of: {said}"));
    assert!(Path::new(timeline).is_file(), "{said}");
    assert_eq!(tool.run(&["check", report]).status.code(), Some(1));
    fs::remove_dir_all(report).unwrap();
    tool.expect_nothing_left();
}

#[test]
fn a_run_whose_host_stood_still_says_so_and_a_report_without_such_measurements_still_opens() {
    let tool = Tool::new();
    tool.file("scenario.toml", "duration = '6s'\n[mesh]\nnodes = 2\n");
    let mut run = tool.start(&["run", "--scenario", "scenario.toml", "--report", "report", heal_bound()]);
    let (mut remarks, mut said) = (BufReader::new(run.stderr.take().unwrap()), String::new());
    assert!((&mut remarks).lines().any(|line| line.unwrap().contains("calls begin")));
    let pid = Pid::from_raw(run.id().try_into().unwrap());
    kill(pid, Signal::SIGSTOP).unwrap();
    // This is the stall itself, and waits for nothing.
    std::thread::sleep(Duration::from_secs(1));
    kill(pid, Signal::SIGCONT).unwrap();
    remarks.read_to_string(&mut said).unwrap();
    assert!(run.wait_with_output().unwrap().status.success(), "{said}");
    for text in [said, fs::read_to_string(tool.path("report/timeline.html")).unwrap()] {
        expect_words(&text, &["The host was overloaded", " ms late"]);
    }

    // The simulator writes no such file.
    let mut run: Value = serde_json::from_slice(&fs::read(tool.path("report/run.json")).unwrap()).unwrap();
    run["files"].as_object_mut().unwrap().remove("host.jsonl").unwrap();
    tool.file("report/run.json", &run.to_string());
    fs::remove_file(tool.path("report/host.jsonl")).unwrap();
    assert!(!tool.says(0, "check report --timeline old.html").contains("overloaded"));
}

#[test]
#[ignore = "needs Chromium"]
fn on_a_phone_the_time_line_shows_the_whole_run_and_marks_the_violation() {
    let tool = Tool::new();
    tool.says(0, "example lost-disk scenario.toml");
    tool.says(1, &format!("run --scenario scenario.toml --report report {}", heal_bound()));
    let mut page = Browser::start(Command::new("sh"));
    let phone = json!({"width": 390, "height": 700, "deviceScaleFactor": 1, "mobile": true});
    page.ask("Emulation.setDeviceMetricsOverride", phone);
    page.open(&format!("file://{}", tool.path("report/timeline.html").display()));
    page.sees("The protocol does not promise this");
    page.until("[...document.querySelectorAll('.chart')].every(chart => chart.querySelector('.mark'))");
    page.until(
        "[...document.querySelectorAll('.chart > svg, .caption')].every(e => e.getBoundingClientRect().right <= 390)",
    );
    assert_eq!(page.eval("document.documentElement.scrollWidth"), 390);
}

/// Replaces one file of the report, expects a violation of `promise`, and restores the file.
#[track_caller]
fn violated(tool: &Tool, name: &str, content: &str, promise: &str, said: &str) {
    let report = tool.path("report");
    let (before, run) = (fs::read(report.join(name)).unwrap(), fs::read(report.join("run.json")).unwrap());
    assert_ne!(before, content.as_bytes(), "{name} was not changed");
    fs::write(report.join(name), content).unwrap();
    sized(&report, name, content.len());
    let output = tool.run(&["check", "report"]);
    let told = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{told}");
    let line = told.lines().find(|line| line.starts_with(&format!("{promise}:"))).unwrap_or_default();
    assert!(!line.is_empty() && told.contains(said), "{promise} is not violated:\n{told}");
    fs::write(report.join(name), before).unwrap();
    fs::write(report.join("run.json"), run).unwrap();
}

/// Updates a file's size in `run.json`, so that the change is not taken for damage.
fn sized(report: &Path, name: &str, bytes: usize) {
    let mut run: Value = serde_json::from_slice(&fs::read(report.join("run.json")).unwrap()).unwrap();
    run["files"][name] = bytes.into();
    fs::write(report.join("run.json"), serde_json::to_vec(&run).unwrap()).unwrap();
}

/// The history without the line that says that its agent has ended.
fn without_end(history: &str) -> &str {
    let last = history.trim_end().rfind('\n').unwrap() + 1;
    assert!(history[last..].contains("\"ended\":true"), "{}", &history[last..]);
    &history[..last]
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}
