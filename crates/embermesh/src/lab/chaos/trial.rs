//! One run of a sweep or of a shrinking, as a child process.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::{fs, io};

use embermesh_chaos::caveats::{Cause, Caveat};
use embermesh_chaos::checks::Check;
use embermesh_chaos::experiment::Trial;
use embermesh_chaos::figures::Figures;
use embermesh_chaos::report::{CAVEATS, CHECKS, FIGURES};
use embermesh_chaos::scenario::Scenario;

use super::command::failed;
use crate::commands::CommandError;

/// The run's report goes to the new `folder`.
pub(super) fn command(scenario: &Scenario, simulates: bool, folder: &Path) -> Result<Command, CommandError> {
    let file = folder.with_extension("toml");
    fs::write(&file, scenario.to_toml().map_err(failed)?)
        .map_err(|error| failed(format!("{}: {error}", file.display())))?;
    let mut command = Command::new("/proc/self/exe");
    command
        .args(["chaos", "run", "--ends-with-parent", "--scenario"])
        .arg(&file)
        .arg("--report")
        .arg(folder)
        .args(simulates.then_some("--simulate"));
    command.stdin(Stdio::null());
    Ok(command)
}

pub(super) fn outcome(seed: u64, folder: &Path, ended: io::Result<Output>) -> Result<Trial, CommandError> {
    let (ended, file) = (ended.map_err(failed)?, folder.with_extension("toml"));
    let [Ok(checks), Ok(caveats), Ok(figures)] = [CHECKS, CAVEATS, FIGURES].map(|name| fs::read(folder.join(name)))
    else {
        let said = String::from_utf8_lossy(&ended.stderr);
        return Err(failed(format!(
            "{}: {}",
            file.display(),
            said.split_once("error: ").map_or(&*said, |(_, why)| why).trim()
        )));
    };
    fs::remove_file(file).ok();
    let checks = serde_json::from_slice::<Vec<Check>>(&checks).map_err(failed)?;
    let inconclusive = checks.iter().filter(|check| check.is_inconclusive()).map(|check| check.name.clone()).collect();
    let broken = Vec::from_iter(checks.into_iter().filter(Check::is_violated));
    let mut caveats = serde_json::from_slice::<Vec<Caveat>>(&caveats).map_err(failed)?;
    // A sweep must not excuse a violation that no caveat explains.
    let is_excused = !broken.is_empty() && broken.iter().all(|check| caveats.iter().any(|it| it.explains(check)));
    caveats.retain(|caveat| caveat.cause != Cause::Assumptions || is_excused);
    let violated: BTreeSet<_> = broken.into_iter().map(|check| check.name).collect();
    Ok(Trial {
        seed,
        violated: violated.into_iter().collect(),
        inconclusive,
        caveats: BTreeSet::from_iter(caveats.iter().map(|caveat| caveat.cause)).into_iter().collect(),
        figures: serde_json::from_slice::<Figures>(&figures).map_err(failed)?.totals,
        report: folder.file_name().map(|name| name.display().to_string()),
    })
}
