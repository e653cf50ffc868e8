//! `embermesh chaos run` and `chaos check DIR`: from the options to the printed verdicts and the exit code.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use clap::ValueEnum as _;
use embermesh_node::config::EngineKind;
use embermesh_types::text;

use super::checks::{self, Check, Verdict};
use super::report::Report;
use super::scenario::{Kind, Scenario, Span};
use super::testbed::Loopback;
use super::{disk, generate, run_scenario, timeline, validate};
use crate::cli::ChaosRunArgs;
use crate::commands::{CommandError, Exit};
use crate::harness::{Interrupted, interruption};
use crate::output::{Output, table, with_causes};

const DEFAULT_NODES: u32 = 5;
const DEFAULT_DURATION: Span = Span::ms(120_000);

pub(crate) async fn run(args: ChaosRunArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let requested = requested(&args)?;
    let (scenario, left_out) = feasible(requested, &args)?;
    let report = create_report(args.report.as_deref())?;
    for (kind, why) in &left_out {
        output.remark(&format!("left out: {}, {why}", kind.name()));
    }
    output.remark(&format!(
        "{} nodes for {}, {} faults; seed {}",
        scenario.mesh.nodes,
        scenario.duration,
        scenario.faults.len(),
        scenario.seed
    ));
    let run = async { run_scenario(scenario, left_out, &mut Loopback, report.folder(), interruption()?).await };
    if let Err(error) = run.await {
        if error.is::<Interrupted>() || !report.has_logs() {
            report.discard();
        } else if let Some(kept) = report.keep_if(true) {
            output.remark(&format!("the agents' logs and histories are in {}", kept.display()));
        }
        return Err(CommandError::Input(format!("the run was aborted: {}", with_causes(&error))));
    }
    let exit = report
        .judge()
        .map_err(|e| CommandError::Input(e.to_string()))
        .and_then(|checks| print_verdicts(&checks, output));
    if let Some(kept) = report.keep_if(!matches!(exit, Ok(Exit::Ok))) {
        output.remark(&format!("report: {}, time line: {}", kept.display(), kept.join("timeline.html").display()));
    }
    exit
}

/// `embermesh chaos check DIR`.
pub(crate) fn check(folder: &Path, timeline: Option<&Path>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let (evidence, checks) = checks::judge(folder).map_err(|e| CommandError::Input(e.to_string()))?;
    if let Some(path) = timeline {
        write_new(path, &timeline::draw(&evidence, &checks))?;
    }
    print_verdicts(&checks, output)
}

fn write_new(path: &Path, text: &str) -> Result<(), CommandError> {
    let written = std::fs::File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            CommandError::Conflict(format!("{} exists already, and is not touched: name a new file", path.display()))
        }
        _ => CommandError::Input(format!("the time line {} can't be written: {error}", path.display())),
    })
}

/// Prints the verdicts. The exit code is a failure if a promise is violated or none was judged.
pub(crate) fn print_verdicts(checks: &[Check], output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let json = serde_json::to_vec(checks).map_err(|e| CommandError::Input(e.to_string()))?;
    let shown = output.answer(&json, || {
        let row = |check: &Check| {
            let verdict = match check.verdict {
                Verdict::Held => "held",
                Verdict::Violated => "VIOLATED",
                Verdict::NotJudged => "not judged",
            };
            // The details of a violation follow the table.
            let seen = check.seen.lines().next().unwrap_or_default().to_owned();
            vec![check.name.clone(), check.by.name().to_owned(), verdict.to_owned(), seen]
        };
        let mut text = table(&["PROMISE", "BY", "VERDICT", "SEEN"], checks.iter().map(row));
        for check in checks.iter().filter(|check| check.verdict == Verdict::Violated) {
            text.push_str(&format!("\n\n{}: {}\n{}", check.name, check.says, check.seen));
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
    if violated == 0 && held == 0 {
        output.remark("error: nothing could be judged: the input has no records");
        return Ok(Exit::Failure);
    }
    if violated == 0 {
        let promises = if held == 1 { "promise" } else { "promises" };
        output.remark(&format!("{held} {promises} held, {} not judged", count(Verdict::NotJudged)));
        return Ok(Exit::Ok);
    }
    output.remark(&format!("error: {violated} of {} promises do not hold", checks.len()));
    Ok(Exit::Failure)
}

/// The scenario that the options ask for. Only a scenario file can contain faults that this host can't inject.
fn requested(args: &ChaosRunArgs) -> Result<Scenario, CommandError> {
    let Some(path) = &args.scenario else {
        let kinds = if args.faults.is_empty() { Kind::value_variants().to_vec() } else { args.faults.clone() };
        let kinds: Vec<Kind> = kinds.into_iter().collect::<std::collections::BTreeSet<_>>().into_iter().collect();
        let mut options = generate::Options {
            nodes: args.nodes.unwrap_or(DEFAULT_NODES),
            duration: args.duration.map_or(DEFAULT_DURATION, Span),
            kinds,
            seed: args.seed.unwrap_or_else(generate::random_seed),
            engine: engine(args, None),
        };
        // Check the size first, because generating faults for a huge run takes long.
        refuse(&validate::out_of_bounds(options.nodes, options.duration))?;
        let calm = options.without_faults();
        options.kinds.retain(|kind| disk::unavailable_because(*kind, &calm).is_none());
        return Ok(generate::scenario(&options));
    };
    let wrong = |why: String| CommandError::Usage(format!("the scenario {}: {why}", path.display()));
    let text = text::read(path).map_err(|e| wrong(format!("the file can't be read: {e}")))?;
    let mut scenario = Scenario::parse(&text).map_err(wrong)?;
    scenario.seed = args.seed.unwrap_or(scenario.seed);
    scenario.mesh.engine = engine(args, Some(&scenario));
    Ok(scenario)
}

fn engine(args: &ChaosRunArgs, scenario: Option<&Scenario>) -> EngineKind {
    let default = scenario.map_or(EngineKind::Process, |scenario| scenario.mesh.engine);
    args.engine.unwrap_or(default)
}

fn refuse(problems: &[String]) -> Result<(), CommandError> {
    if problems.is_empty() {
        return Ok(());
    }
    let list = problems.join("\n  - ");
    Err(CommandError::Usage(format!("this scenario is impossible:\n  - {list}")))
}

/// Validates the scenario and removes the faults that this host can't inject. Also returns the reasons.
fn feasible(mut scenario: Scenario, args: &ChaosRunArgs) -> Result<(Scenario, BTreeMap<Kind, String>), CommandError> {
    refuse(&scenario.problems())?;
    let mut left_out = BTreeMap::new();
    let asked: Vec<Kind> = match (&args.scenario, args.faults.as_slice()) {
        (Some(_), _) => scenario.faults.iter().map(|fault| fault.kind).collect(),
        (None, []) => Kind::value_variants().to_vec(),
        (None, some) => some.to_vec(),
    };
    for kind in asked {
        if let Some(why) = disk::unavailable_because(kind, &scenario) {
            left_out.insert(kind, why);
        } else if !scenario.faults.iter().any(|fault| fault.kind == kind) {
            left_out.insert(
                kind,
                format!("a run of {} is too short for this fault: give a longer --duration", scenario.duration),
            );
        }
    }
    let had = scenario.faults.len();
    scenario.faults.retain(|fault| !left_out.contains_key(&fault.kind));
    if scenario.faults.is_empty() && (had > 0 || args.scenario.is_none()) {
        let whys: Vec<String> = left_out.iter().map(|(kind, why)| format!("{}: {why}", kind.name())).collect();
        return Err(CommandError::Usage(format!("none of the faults can be injected: {}", whys.join("; "))));
    }
    Ok((scenario, left_out))
}

fn create_report(folder: Option<&Path>) -> Result<Report, CommandError> {
    Report::create(folder).map_err(|error| match folder.map(Path::display) {
        None => CommandError::Input(format!("a temporary folder can't be created: {error}")),
        Some(folder) if error.kind() == std::io::ErrorKind::AlreadyExists => CommandError::Conflict(format!(
            "the report {folder} exists already, and is not touched: name a new folder, or remove that one"
        )),
        Some(folder) => CommandError::Input(format!("the report {folder} can't be created: {error}")),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ChaosRunArgs,
    }

    fn asked_for(options: &str) -> Scenario {
        requested(&Line::parse_from(format!("run {options}").split(' ')).args).unwrap()
    }

    #[test]
    fn the_seed_of_the_command_line_decides_faults_and_calls() {
        let seven = asked_for("--seed 7");
        assert_eq!(seven, asked_for("--seed 7"));
        assert_eq!(seven.seed, 7, "calls go by it");
        assert_ne!(seven.faults, asked_for("--seed 8").faults);
    }

    #[test]
    fn no_disk_is_filled_in_a_run_whose_records_fit_on_no_small_one() {
        let (kinds, engine) = (Vec::new(), EngineKind::Process);
        let day = generate::Options { nodes: 5, duration: Span::ms(24 * 3600 * 1000), kinds, seed: 1, engine };
        let why = disk::unavailable_because(Kind::Disk, &day.without_faults()).unwrap();
        assert!(why.contains("shorten the run"), "{why}");
    }
}
