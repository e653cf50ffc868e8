//! Runs `embermesh chaos` with its own temporary folder. The folder's path identifies the processes that it starts.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use embermesh::lab::harness::poll;
use embermesh::lab::harness::processes::processes_of;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::api::text;
use crate::support::{expect_words, is_quiet};

/// The timeout for quick operations. It allows for a machine that is busy with other tests.
const SOON: Duration = Duration::from_secs(20);

pub(crate) struct Tool {
    /// Holds the temporary folder of the tool, and what tests write.
    folder: TempDir,
}

impl Tool {
    pub(crate) fn new() -> Self {
        let folder = tempfile::Builder::new().prefix("chaos-").tempdir().unwrap();
        std::fs::create_dir(folder.path().join("tmp")).unwrap();
        Self { folder }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn file(&self, name: &str, content: &str) -> PathBuf {
        std::fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_embermesh"));
        command.arg("chaos").args(args).current_dir(self.folder.path()).env("TMPDIR", self.path("tmp"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn start(&self, args: &[&str]) -> Child {
        self.command(args).spawn().unwrap()
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command that must end with `code`, and returns all that it printed.
    #[track_caller]
    pub(crate) fn says(&self, code: i32, line: &str) -> String {
        let output = self.run(&Vec::from_iter(line.split(' ')));
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {said}");
        said
    }

    /// Returns the exit code and the standard error.
    pub(crate) fn refused(&self, args: &[&str]) -> (Option<i32>, String) {
        let output = self.run(args);
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Fails unless every process is gone, and every file that is not a test's own.
    #[track_caller]
    pub(crate) fn expect_nothing_left(&self) {
        self.expect_no_processes();
        // Without root, agents share a folder for their locks. It may stay if it is empty.
        let user = self.path("tmp").metadata().unwrap().uid();
        std::fs::remove_dir(self.path("tmp").join(format!("embermesh-{user}"))).ok();
        let left: Vec<_> = std::fs::read_dir(self.path("tmp")).unwrap().map(|e| e.unwrap().path()).collect();
        assert!(left.is_empty(), "left behind: {left:?}");
    }

    #[track_caller]
    pub(crate) fn expect_no_processes(&self) {
        until("all processes are gone", || processes_of(&self.path("tmp")).is_empty());
    }
}

/// The option that bounds the healing of real agents. Beside other tests their backlog takes long to clear. The nemesis
/// and the simulator hold a mesh to its scenario's own limit.
pub(crate) fn heal_bound() -> &'static str {
    if is_quiet() { "--set=expect.healed_within=20s" } else { "--set=expect.healed_within=60s" }
}

/// Asserts a run's exit code, and words of its standard error.
#[track_caller]
pub(crate) fn expect_exit((code, said): (Option<i32>, String), expected: i32, words: &[&str]) {
    assert_eq!(code, Some(expected), "{said}");
    expect_words(&said, words);
}

/// The verdicts of `checks.json`, by name.
pub(crate) fn verdicts(report: &Path) -> Vec<(String, String)> {
    checks(report).iter().map(|check| (text(check, "name"), text(check, "verdict"))).collect()
}

fn checks(report: &Path) -> Vec<Value> {
    serde_json::from_slice(&std::fs::read(report.join("checks.json")).unwrap()).unwrap()
}

#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    assert!(poll(SOON, || holds().then_some(())).is_some(), "not within {SOON:?}: {what}");
}
