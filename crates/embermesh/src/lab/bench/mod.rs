//! `embermesh bench`: measures a temporary mesh on this machine, each figure beside its limit.

pub(crate) mod bare_function;
pub(crate) mod bare_proxy;
mod interpreters;
mod load;
mod pressure;
mod report;
mod scenarios;
mod tenants;

use std::process::ExitCode;

use anyhow::Context as _;

use crate::commands::cli::bench::{BenchArgs, Scenario};
use crate::commands::cli::{Format, TargetArgs};
use crate::commands::output::with_causes;
use crate::lab::demo::print;
use crate::lab::harness::interruption;
use report::Report;

pub(crate) fn run(target: &TargetArgs, args: &BenchArgs) -> ExitCode {
    if let Some(mistake) = mistake(target, args) {
        eprintln!("error: {mistake}");
        return ExitCode::from(2);
    }
    crate::agent::allow_all_files();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let report =
        runtime.context("the async runtime can't be started").and_then(|runtime| runtime.block_on(measure(args)));
    let as_json = args.json || target.format == Format::Json;
    match report
        .and_then(|report| print(&if as_json { serde_json::to_string_pretty(&report)? } else { report.table() }))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: the benchmark failed: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

fn mistake(target: &TargetArgs, args: &BenchArgs) -> Option<String> {
    if let Some(api) = &target.api {
        return Some(format!("`bench` starts a mesh of its own and does not call {api}: leave out --api"));
    }
    if args.scenario == Scenario::Pressure {
        return (args.functions.len() > 1 || args.connections.len() > 1)
            .then(|| "`pressure` runs one load: give --functions and --connections one number each".to_owned());
    }
    if args.nodes.is_some() || args.memory.is_some() {
        return Some("only `pressure` has a mesh of any size: leave out --nodes and --memory".to_owned());
    }
    if args.scenario == Scenario::Tenants && (args.functions.len() > 1 || !args.connections.is_empty()) {
        return Some(
            "`tenants` has loads of its own: leave out --connections, and give --functions one number".to_owned(),
        );
    }
    if args.scenario == Scenario::First
        && (args.rate.is_some() || !args.connections.is_empty() || args.functions.len() > 1)
    {
        return Some(
            "`first` calls each function once: leave out --rate and --connections, and give --functions one number"
                .to_owned(),
        );
    }
    if args.scenario == Scenario::Interpreters && !args.functions.is_empty() {
        return Some("`interpreters` has one function of each kind: leave out --functions".to_owned());
    }
    let shapes_load = args.rate.is_some() || !args.connections.is_empty() || !args.functions.is_empty();
    (args.scenario == Scenario::Reuse && shapes_load).then(|| {
        "`reuse` makes single calls: leave out --rate, --connections and --functions, or use `lease`".to_owned()
    })
}

async fn measure(args: &BenchArgs) -> anyhow::Result<Report> {
    let interrupted = interruption()?;
    let mut mesh = scenarios::mesh_for(args).await?;
    let report = tokio::select! {
        report = Box::pin(scenarios::run(&mut mesh, args)) => report,
        error = interrupted => Err(error),
    };
    // Containers end with their agent, and no record is worth a hand-over.
    mesh.abort().await;
    report
}
