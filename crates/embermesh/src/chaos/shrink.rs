//! `embermesh chaos shrink`: repeats a broken run with ever fewer faults.

use std::fs;

use embermesh_chaos::checks::By;
use embermesh_chaos::evidence::{SCENARIO, Stage};
use embermesh_chaos::fault::Fault;
use embermesh_chaos::report::Findings;
use embermesh_chaos::scenario::Scenario;
use embermesh_chaos::shrink::shrink;
use serde_json::json;

use super::command::{create_report, failed};
use super::trial;
use crate::cli::chaos::ShrinkArgs;
use crate::commands::{CommandError, Exit};
use crate::output::Output;

const MOST_TRIES: u32 = 60;

pub(crate) fn run(args: &ShrinkArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let Findings { evidence, checks, .. } = Findings::of(&args.broken).map_err(failed)?;
    let refused = |why: &str| CommandError::Usage(format!("{} {why}", args.broken.display()));
    // An invariant says more than the missed expectations that may follow from it.
    let broken = checks.iter().filter(|check| check.is_violated()).min_by_key(|check| check.by != By::Histories);
    let promise = &broken.ok_or_else(|| refused("breaks no promise: give the report of a run that failed"))?.name;
    if evidence.run.stage == Stage::RunningMesh {
        return Err(refused("is of a running mesh: repeat the scenario without --running, and shrink that report"));
    }
    let (simulates, report) = (evidence.run.stage == Stage::Simulator, create_report(Some(&args.report))?);
    let (mut smallest, mut runs) = (args.broken.clone(), 0);
    let file = report.folder().join(SCENARIO);
    fs::copy(smallest.join(SCENARIO), &file).map_err(failed)?;
    let fails = |faults: &[Fault]| {
        let scenario = Scenario { faults: faults.to_vec(), ..evidence.scenario.clone() };
        for _ in 0..if simulates { 1 } else { args.repeat } {
            runs += 1;
            let folder = report.folder().join(format!("run-{runs}"));
            let ended = trial::command(&scenario, simulates, &folder)?.output();
            let trial = trial::outcome(scenario.seed, &folder, ended)?;
            let breaks = trial.violated.contains(promise);
            let verdict = match breaks {
                true => "breaks",
                false if trial.inconclusive.is_empty() => "holds",
                false => "does not break, in an inconclusive run",
            };
            output.remark(&format!("with {} faults {promise} {verdict}", faults.len()));
            if breaks {
                fs::copy(folder.join(SCENARIO), &file).map_err(failed)?;
                smallest = folder;
                return Ok(true);
            }
            fs::remove_dir_all(folder).ok();
        }
        Ok::<_, CommandError>(false)
    };
    let (faults, tries) = shrink(evidence.scenario.faults.clone(), MOST_TRIES, fails)?;

    let json = json!({"promise": promise, "faults": faults, "report": smallest.display().to_string()});
    output.answer(json.to_string().as_bytes(), || {
        let head = format!("{promise} breaks with {} of the {} faults", faults.len(), evidence.scenario.faults.len());
        faults.iter().fold(head, |text, fault| format!("{text}\n  at {}: {fault}", fault.at))
    })?;
    if tries == MOST_TRIES {
        output.remark(&format!("note: that is after {MOST_TRIES} tries; shrink the report again for more"));
    }
    output.remark(&format!("scenario: {}, report: {}", file.display(), smallest.display()));
    Ok(Exit::Ok)
}
