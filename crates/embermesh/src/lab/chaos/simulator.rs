//! Hands a scenario to the simulator. That is a program of its own, because it replaces libc's clocks and randomness.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use embermesh_chaos::evidence::SCENARIO;
use embermesh_chaos::scenario::Scenario;
use tokio::process::Command;

use crate::commands::CommandError;

const PROGRAM: &str = "embermesh-sim";

pub(super) fn find() -> Result<PathBuf, CommandError> {
    let (beside, path) =
        (env::current_exe().map(|own| own.with_file_name(PROGRAM)), env::var_os("PATH").unwrap_or_default());
    let found = beside
        .into_iter()
        .chain(env::split_paths(&path).map(|folder| folder.join(PROGRAM)))
        .find(|file| file.is_file());
    found.ok_or_else(|| CommandError::Usage(format!("--simulate needs `{PROGRAM}` beside this program or on the PATH: install a package, which has both; in the sources, `cargo build --release -p {PROGRAM}` builds it")))
}

pub(super) async fn play(
    program: &Path,
    scenario: &Scenario,
    folder: &Path,
    cancelled: impl Future<Output = anyhow::Error>,
) -> anyhow::Result<()> {
    std::fs::write(folder.join(SCENARIO), scenario.to_toml()?).context("the report can't be written")?;
    // A simulator that is killed leaves its data folders behind.
    let scratch = tempfile::tempdir()?;
    let mut command = Command::new(program);
    command.arg("--play").arg(folder).env("TMPDIR", scratch.path()).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::select! {
        biased;
        error = cancelled => return Err(error),
        output = command.output() => output.with_context(|| format!("{} can't be started", program.display()))?,
    };
    ensure!(
        output.status.success(),
        "the simulator ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
