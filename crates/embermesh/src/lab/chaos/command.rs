//! The commands about single runs: `run`, `check`, `compare` and `example`.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use embermesh_chaos::checks::{Check, Verdict};
use embermesh_chaos::evidence::{Evidence, Stage};
use embermesh_chaos::fault::word;
use embermesh_chaos::figures::short;
use embermesh_chaos::report::{Findings, PAGE, Report};
use embermesh_chaos::{counterexample, examples};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use serde_json::json;

use super::plan::{self, Plan};
use super::running::Running;
use super::testbed::Loopback;
use super::{run_scenario, simulator};
use crate::commands::cli::ChaosRunArgs;
use crate::commands::client::Client;
use crate::commands::output::{Output, table, with_causes};
use crate::commands::{CommandError, Exit};
use crate::lab::harness::{Interrupted, interruption};

/// `client` calls a node of the running mesh, if the run is meant for one.
pub(crate) async fn run(
    args: ChaosRunArgs,
    client: Option<Client>,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    if args.ends_with_parent {
        set_pdeathsig(Signal::SIGTERM).map_err(failed)?;
    }
    let mut base = plan::base(&args.what)?;
    let running = match client {
        Some(client) => Some(Running::find(&client, &mut base).await?),
        None => None,
    };
    let stage = if running.is_some() { Stage::RunningMesh } else { args.what.stage() };
    let plan = Plan::new(base, &args.what, stage)?;
    let simulator = args.what.simulate.then(simulator::find).transpose()?;
    let report = create_report(args.report.as_deref())?;
    plan.remarks(stage).for_each(|remark| output.remark(&remark));
    let (Plan { scenario, left_out }, folder) = (plan, report.folder());
    output.remark(&format!(
        "{} nodes for {}, {} faults; seed {}",
        scenario.mesh.nodes,
        scenario.duration,
        scenario.faults.len(),
        scenario.seed
    ));
    let mut loopback = Loopback { program: args.agent_program };
    let run = async {
        let cancelled = interruption()?;
        match (simulator, running) {
            (Some(program), _) => {
                simulator::play(&program, &scenario, folder, cancelled).await?;
                let mut evidence = Evidence::read(folder)?;
                evidence.run.left_out = left_out;
                Ok(evidence.write(folder)?)
            }
            (_, Some(mut running)) => Box::pin(run_scenario(scenario, left_out, &mut running, folder, cancelled)).await,
            _ => Box::pin(run_scenario(scenario, left_out, &mut loopback, folder, cancelled)).await,
        }
    };
    if let Err(error) = run.await {
        if error.is::<Interrupted>() || !report.has_logs() {
            report.discard();
        } else if let Some(kept) = report.keep_if(true) {
            output.remark(&format!("the agents' logs and histories are in {}", kept.display()));
        }
        return Err(CommandError::Input(format!("the run was aborted: {}", with_causes(&error))));
    }
    let exit = report.judge().map_err(failed).and_then(|findings| print_findings(&findings, output));
    if let Some(kept) = report.keep_if(!matches!(exit, Ok(Exit::Ok))) {
        output.remark(&format!("report: {}, time line: {}", kept.display(), kept.join(PAGE).display()));
    }
    exit
}

pub(crate) fn check(folder: &Path, timeline: Option<&Path>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let findings = Findings::of(folder).map_err(failed)?;
    if let Some(path) = timeline {
        write_new(path, &findings.page())?;
    }
    print_findings(&findings, output)
}

/// Shows the verdicts that differ or are broken, and all figures.
pub(crate) fn compare(folders: &[PathBuf; 2], output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let both = [Findings::of(&folders[0]).map_err(failed)?, Findings::of(&folders[1]).map_err(failed)?];
    let names = folders.each_ref().map(|folder| folder.display().to_string());
    let json =
        json!([0, 1].map(|n| json!({"report": names[n], "checks": both[n].checks, "figures": both[n].figures.totals})));
    let promises: BTreeSet<_> = both.iter().flat_map(|findings| &findings.checks).map(|check| &check.name).collect();
    let verdicts = promises.into_iter().filter_map(|name| {
        let checks = both.each_ref().map(|findings| findings.checks.iter().find(|check| check.name == *name));
        let [one, other] = checks.map(|check| check.map_or("-", Check::word));
        (one != other || checks[0].is_some_and(Check::fails))
            .then(|| [name.as_str(), one, other, ""].map(str::to_owned).into())
    });
    let figures = both[0].figures.totals.iter().zip(&both[1].figures.totals).map(|(one, other)| {
        let ratio = one.value.filter(|one| *one > 0.0).zip(other.value).map(|(one, other)| other / one);
        vec![one.name.clone(), short(one.value), short(other.value), short(ratio)]
    });
    output.answer(json.to_string().as_bytes(), || {
        table(&["", names[0].as_str(), &names[1], "RATIO"], verdicts.chain(figures))
    })?;
    for (name, findings) in names.iter().zip(&both) {
        findings
            .caveats
            .iter()
            .for_each(|it| output.remark(&format!("note: {name}: {}. {}", it.cause.title(), it.says)));
    }
    Ok(Exit::Ok)
}

pub(crate) fn example(name: &str, file: Option<&Path>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let text = examples::named(name).unwrap_or_default();
    match file.filter(|file| *file != Path::new("-")) {
        Some(path) => write_new(path, text)?,
        None => output.line(text.trim_end())?,
    }
    Ok(Exit::Ok)
}

fn print_findings(findings: &Findings, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let exit = print_verdicts(&findings.checks, output)?;
    findings.caveats.iter().for_each(|it| output.remark(&format!("note: {}. {}", it.cause.title(), it.says)));
    Ok(exit)
}

/// Prints the verdicts, and last the counterexamples, where a terminal shows them.
pub(crate) fn print_verdicts(checks: &[Check], output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let shown = output.answer(&serde_json::to_vec(checks).map_err(failed)?, || {
        let row = |check: &Check| {
            let seen = if check.is_violated() { "see below" } else { &check.seen };
            vec![check.name.clone(), word(check.by), check.word().to_owned(), seen.to_owned()]
        };
        let mut text = table(&["PROMISE", "BY", "VERDICT", "SEEN"], checks.iter().map(row));
        for check in checks.iter().filter(|check| check.is_violated()) {
            text += format!(
                "\n\n{}: {}\n{}\n\n{}",
                check.name,
                check.says,
                check.seen,
                counterexample::text(&check.counterexample)
            )
            .trim_end();
        }
        text
    });
    match shown {
        // A reader that closes the pipe does not change the exit code.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {}
        shown => shown?,
    }
    let count = |verdict| checks.iter().filter(|check| check.verdict == verdict).count();
    let (held, violated) = (count(Verdict::Held), count(Verdict::Violated));
    for check in checks.iter().filter(|check| check.is_inconclusive()) {
        output.remark(&format!("warning: {}: {}", check.doubt(), check.seen));
    }
    if violated > 0 {
        output.remark(&format!("error: {violated} of {} promises do not hold", checks.len()));
        return Ok(Exit::Failure);
    }
    if count(Verdict::Inconclusive) > 0 {
        output.remark("error: the run is inconclusive: it shows no broken promise, but it is no pass");
        return Ok(Exit::Unavailable);
    }
    let promises = if held == 1 { "promise" } else { "promises" };
    output.remark(&format!("{held} {promises} held, {} not judged or not exercised", count(Verdict::NotJudged)));
    Ok(Exit::Ok)
}

pub(super) fn failed(error: impl ToString) -> CommandError {
    CommandError::Input(error.to_string())
}

fn write_new(path: &Path, text: &str) -> Result<(), CommandError> {
    let written = std::fs::File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            CommandError::Conflict(format!("{} exists already, and is not touched: name a new file", path.display()))
        }
        _ => CommandError::Input(format!("{} can't be written: {error}", path.display())),
    })
}

pub(super) fn create_report(folder: Option<&Path>) -> Result<Report, CommandError> {
    Report::create(folder).map_err(|error| match folder.map(Path::display) {
        None => CommandError::Input(format!("a temporary folder can't be created: {error}")),
        Some(folder) if error.kind() == std::io::ErrorKind::AlreadyExists => CommandError::Conflict(format!(
            "the report {folder} exists already, and is not touched: name a new folder, or remove that one"
        )),
        Some(folder) => CommandError::Input(format!("the report {folder} can't be created: {error}")),
    })
}
