//! Without root, faults that need it are reported as left out and never count as passed.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use super::tool::{Tool, expect_exit, heal_bound, verdicts};
use crate::support::program;

const NOBODY: u32 = 65534;

#[test]
#[ignore = "needs root"]
fn without_root_the_disk_is_left_out_and_not_judged_and_alone_nothing_is_left_to_be_made() {
    let tool = of_nobody();
    expect_exit(
        refused(&tool, &["run", "--seed=1", "--faults", "disk", "--report", "report"]),
        2,
        &["none of the faults can be injected: disk: mounting a small disk needs root"],
    );
    assert!(!tool.path("report").exists(), "nothing was begun");

    let run = ["run", "--nodes=2", "--duration=8s", "--seed=1", "--faults=clock,disk", "--report=report", heal_bound()];
    expect_exit(refused(&tool, &run), 0, &["left out: disk, mounting a small disk needs root"]);
    let verdicts = verdicts(&tool.path("report"));
    let of = |name: &str| verdicts.iter().filter(|(n, _)| n == name).map(|(_, v)| v.as_str()).collect::<Vec<_>>();
    assert_eq!(of("fault disk"), ["not_judged"]);
    assert_eq!(of("faults were made"), ["held"]);
    let faults = std::fs::read_to_string(tool.path("report").join("faults.jsonl")).unwrap();
    assert!(faults.contains("\"clock\"") && !faults.contains("\"disk\""), "{faults}");

    // `chaos check` also reports the fault as left out.
    let checked = tool.run(&["check", "report"]);
    let told = String::from_utf8_lossy(&checked.stdout);
    let line = told.lines().find(|line| line.starts_with("fault disk")).unwrap_or_default();
    assert!(line.contains("not judged") && line.contains("left out: mounting a small disk needs root"), "{told}");
    tool.expect_nothing_left();
}

/// Prepares a copy of the tool for the user `nobody`, who can't read the build folder. Switching users needs root.
fn of_nobody() -> Tool {
    let tool = Tool::new();
    program::copy_to(&tool.path("embermesh"));
    for own in ["", "tmp"] {
        chown(tool.path(own), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    tool
}

/// Runs the tool as `nobody`. Returns the exit code and the standard error.
fn refused(tool: &Tool, args: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(tool.path("embermesh"));
    command.arg("chaos").args(args).current_dir(tool.path("")).env_clear().env("TMPDIR", tool.path("tmp"));
    command.env("PATH", std::env::var_os("PATH").unwrap()).uid(NOBODY).gid(NOBODY);
    let output = command.stdin(Stdio::null()).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}
