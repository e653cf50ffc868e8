//! `embermesh chaos sweep`: a run for each combination of values and each seed, each in a process of its own.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use embermesh_chaos::experiment::{Experiment, PAGE, Variant};
use embermesh_chaos::scenario::Scenario;
use futures::stream::{self, StreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};

use super::command::{create_report, failed};
use super::plan::{self, Plan};
use super::{simulator, trial};
use crate::commands::cli::chaos::SweepArgs;
use crate::commands::output::{Output, table};
use crate::commands::{CommandError, Exit};
use crate::lab::harness::interruption;

const MOST_VARIANTS: usize = 100;
/// Besides each variant's first, so many reports of broken runs are kept, and as many of inconclusive ones.
const MOST_KEPT: usize = 20;

pub(crate) async fn run(args: SweepArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let (what, simulates) = (&args.what, args.what.simulate);
    let (mut experiment, scenarios) = variants(&args)?;
    let plans =
        scenarios.iter().map(|base| Plan::new(base.clone(), what, what.stage())).collect::<Result<Vec<_>, _>>()?;
    let remarks: BTreeSet<_> = plans.iter().flat_map(|plan| plan.remarks(what.stage())).collect();
    remarks.iter().for_each(|remark| output.remark(remark));
    simulates.then(simulator::find).transpose()?;
    let report = create_report(Some(&args.report))?;
    let (folder, count) = (report.folder(), u64::from(args.seeds) * scenarios.len() as u64);
    output.remark(&format!("{count} runs of {}; seeds from {}", scenarios[0].duration, scenarios[0].seed));
    // Variants take turns, so that a change of the machine's speed hits them alike.
    let runs = (0..args.seeds).flat_map(|round| (0..scenarios.len()).map(move |variant| (round, variant)));
    let cancelled = interruption().map_err(failed)?;
    let trials = stream::iter(runs).map(async |(round, variant)| {
        let seed = scenarios[variant].seed.wrapping_add(round.into());
        let Plan { scenario, .. } = Plan::new(Scenario { seed, ..scenarios[variant].clone() }, what, what.stage())?;
        let own = folder.join(format!("variant-{}-seed-{seed}", variant + 1));
        let ended = tokio::process::Command::from(trial::command(&scenario, simulates, &own)?).output().await;
        Ok::<_, CommandError>((variant, trial::outcome(seed, &own, ended)?))
    });
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut trials = Box::pin(
        trials.buffered(args.jobs.map_or(if simulates { cores } else { 1 }, usize::from)).take_until(cancelled),
    );
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} runs, {eta} left").map_err(failed)?;
    let (bar, mut broken, mut error) = (ProgressBar::new(count).with_style(style), 0, None);
    let mut inconclusive = 0;
    bar.tick();
    while let Some(next) = trials.next().await {
        let Ok((variant, mut trial)) = next.map_err(|cause| error = Some(cause)) else { break };
        let (earlier, is_broken) = (&mut experiment.variants[variant].trials, !trial.violated.is_empty());
        broken += usize::from(is_broken);
        let is_inconclusive = !trial.inconclusive.is_empty();
        inconclusive += usize::from(is_inconclusive);
        let is_kept =
            earlier.is_empty() || is_broken && broken <= MOST_KEPT || is_inconclusive && inconclusive <= MOST_KEPT;
        if let Some(name) = trial.report.take_if(|_| !is_kept) {
            fs::remove_dir_all(folder.join(name)).ok();
        }
        earlier.push(trial);
        bar.inc(1);
        if bar.is_hidden() && bar.position().is_multiple_of(count.div_ceil(20)) {
            output.remark(&format!("{} of {count} runs, {broken} broken", bar.position()));
        }
    }
    let is_cancelled = bar.position() < count && error.is_none();
    bar.finish_and_clear();
    show(&experiment, folder, output)?;
    match error {
        _ if is_cancelled => Err(failed("the sweep was interrupted")),
        Some(error) => Err(error),
        None if broken > 0 => Ok(Exit::Failure),
        None if inconclusive > 0 => Ok(Exit::Unavailable),
        None => Ok(Exit::Ok),
    }
}

fn variants(args: &SweepArgs) -> Result<(Experiment, Vec<Scenario>), CommandError> {
    let mut all = vec![(Vec::new(), plan::base(&args.what)?)];
    for (key, values) in &args.values {
        // A list, such as a range of run times, keeps its commas.
        let mut depth = 0;
        let values: Vec<_> = values
            .split(|c| {
                depth += i32::from("[{".contains(c)) - i32::from("]}".contains(c));
                c == ',' && depth == 0
            })
            .map(str::trim)
            .collect();
        if all.len() * values.len() > MOST_VARIANTS {
            return Err(CommandError::Usage(format!(
                "with `{key}` there are more than {MOST_VARIANTS} combinations: give fewer values"
            )));
        }
        let pairs = all.iter().flat_map(|before| values.iter().map(move |value| (before, *value)));
        let longer = pairs.map(|((earlier, scenario), value)| {
            Ok(([&earlier[..], &[value.to_owned()]].concat(), scenario.with(key, value)?))
        });
        all = longer.collect::<Result<_, _>>().map_err(CommandError::Usage)?;
    }
    let (variants, scenarios) =
        all.into_iter().map(|(values, scenario)| (Variant { values, trials: Vec::new() }, scenario)).unzip();
    Ok((Experiment { keys: args.values.iter().map(|(key, _)| key.clone()).collect(), variants }, scenarios))
}

fn show(experiment: &Experiment, folder: &Path, output: &mut Output<'_>) -> Result<(), CommandError> {
    experiment.write(folder).map_err(failed)?;
    let heads = experiment.heads();
    output.answer(&serde_json::to_vec(experiment).map_err(failed)?, || {
        table(&Vec::from_iter(heads.iter().map(String::as_str)), experiment.rows())
    })?;
    for (verdict, checks) in [("is inconclusive", experiment.doubts()), ("does not hold", experiment.failures())] {
        for (name, trials) in checks {
            let first =
                trials.iter().find_map(|trial| trial.report.clone()).unwrap_or(format!("seed {}", trials[0].seed));
            output.remark(&format!("error: `{name}` {verdict} in {} runs, such as {first}", trials.len()));
        }
    }
    experiment.caveats().iter().for_each(|(cause, says)| output.remark(&format!("note: {}. {says}", cause.title())));
    output.remark(&format!("plots: {}", folder.join(PAGE).display()));
    Ok(())
}
