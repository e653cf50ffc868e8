//! `embermesh chaos shrink`: repeats a broken run with ever fewer faults.

use std::process::{self, Command};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use embermesh_chaos::checks::By;
use embermesh_chaos::evidence::{SCENARIO, Stage};
use embermesh_chaos::fault::Fault;
use embermesh_chaos::report::Findings;
use embermesh_chaos::scenario::Scenario;
use embermesh_chaos::shrink::shrink;
use serde_json::json;

use super::command::{create_report, failed};
use super::trial;
use crate::commands::cli::chaos::ShrinkArgs;
use crate::commands::output::Output;
use crate::commands::{CommandError, Exit};

const MOST_TRIES: u32 = 60;
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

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
    // The sets of faults that were neither seen to break the promise, nor to keep it.
    let mut undecided = Vec::new();
    let fails = |faults: &[Fault]| {
        let scenario = Scenario { faults: faults.to_vec(), ..evidence.scenario.clone() };
        // A simulated run would end the same way again.
        let (needed_passes, most_runs) = if simulates { (1, 1) } else { (args.repeat, args.repeat.saturating_mul(2)) };
        let mut passes = 0;
        for _ in 0..most_runs {
            runs += 1;
            let folder = report.folder().join(format!("run-{runs}"));
            output.remark(&format!("run {runs}: {} faults in {}", faults.len(), scenario.duration));
            let command = trial::command(&scenario, simulates, &folder)?;
            let trial = trial::outcome(scenario.seed, &folder, run_aloud(command, output))?;
            if trial.violated.contains(promise) {
                output.remark(&format!("  {promise} breaks"));
                fs::copy(folder.join(SCENARIO), &file).map_err(failed)?;
                smallest = folder;
                return Ok(true);
            }
            if let Some(check) = trial.inconclusive.first() {
                output.remark(&format!(
                    "  `{check}` is inconclusive, so this run shows nothing: see {}",
                    folder.display()
                ));
                continue;
            }
            output.remark(&format!("  {promise} does not break"));
            fs::remove_dir_all(folder).ok();
            passes += 1;
            if passes == needed_passes {
                undecided.retain(|tried| tried != faults);
                return Ok(false);
            }
        }
        undecided.push(scenario.faults);
        Ok::<_, CommandError>(false)
    };
    let (faults, tries) = shrink(evidence.scenario.faults.clone(), MOST_TRIES, fails)?;
    let is_inconclusive =
        undecided.iter().any(|tried| tried.len() < faults.len() && tried.iter().all(|fault| faults.contains(fault)));

    let json = json!({
        "promise": promise,
        "faults": faults,
        "report": smallest.display().to_string(),
        "inconclusive": is_inconclusive,
    });
    output.answer(json.to_string().as_bytes(), || {
        let head = format!("{promise} breaks with {} of the {} faults", faults.len(), evidence.scenario.faults.len());
        faults.iter().fold(head, |text, fault| format!("{text}\n  at {}: {fault}", fault.at))
    })?;
    if is_inconclusive {
        output.remark("warning: runs with fewer of these faults were inconclusive, so not all of them may be needed");
    }
    if tries == MOST_TRIES {
        output.remark(&format!("note: that is after {MOST_TRIES} tries; shrink the report again for more"));
    }
    output.remark(&format!("scenario: {}, report: {}", file.display(), smallest.display()));
    Ok(Exit::Ok)
}

/// Waits for a run, which may take minutes, and says that it goes on.
fn run_aloud(mut command: Command, output: &mut Output<'_>) -> io::Result<process::Output> {
    let began = Instant::now();
    let (sender, ended) = mpsc::sync_channel(1);
    thread::spawn(move || sender.send(command.output()));
    loop {
        match ended.recv_timeout(PROGRESS_EVERY) {
            Err(RecvTimeoutError::Timeout) => output.remark(&format!("  running for {} s", began.elapsed().as_secs())),
            ended => return ended.map_err(io::Error::other)?,
        }
    }
}
