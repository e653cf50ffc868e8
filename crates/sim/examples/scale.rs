//! Prints figures for docs/internals/testing.md: hundreds of nodes over a model of their gossip. A node's steps are production's.
//!
//! `cargo run --release -p embermesh-sim --example scale -- --help`
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use embermesh_sim::scale::baseline::{self, Comparison};
use embermesh_sim::scale::gossip::spread_alone;
use embermesh_sim::scale::pressure::{Kind, Pressure};
use embermesh_sim::scale::{GossipStats, Report, Setting, agents, busy, run, yardstick};

const HELP: &str = "\
Simulates many nodes and prints what was counted, as tables in Markdown.

Usage: scale [OPTIONS]

  --nodes LIST       sizes to simulate [default: 100,300,600]
  --containers N     containers over all nodes [default: 10000]
  --adverts N        adverts of one node at a time, at most 48 [default: 32]
  --seconds N        how long to count [default: 30; with --pressure 1800]
  --seed N           decides everything [default: 1]
  --pool LIST        compares a mesh of these sizes with one perfect pool and with nodes that share nothing
  --seeds N          with --pool: sums over N seeds, from --seed on [default: 1]
  --agents PROGRAM   the comparison for five real agents of this `embermesh` program, beside the simulation's
  --yardstick N      the waiting for slow starts over N seeds, beside what users would run instead
  --busy N           busy apps over N seeds, beside servers behind a load balancer
  --gossip LIST      gossip alone: ten adverts a node, one of them changed each second, at these sizes
  --pressure LIST    compares a mesh of these sizes with one perfect pool when memory is short
  --load LIST        with --pressure: of azure, zipf and flood [default: all]
  --working-set LIST with --pressure: what the called functions hold paused, times the memory [default: 0.5,1,2,4]
  --memory MB        with --pressure: each node's memory [default: 1024]
  --rate N           with --pressure: calls a second for each node [default: 2]
  --help             this text
";

const AGENTS: usize = 5;

#[derive(Default)]
struct Options {
    nodes: Vec<usize>,
    pool: Vec<usize>,
    gossip: Vec<usize>,
    pressure: Pressure,
    agents: Option<PathBuf>,
    seeds: u64,
    yardstick: u64,
    busy: u64,
    containers: usize,
    adverts: usize,
    seconds: u64,
    seed: u64,
}

fn main() -> ExitCode {
    match options(std::env::args().skip(1)) {
        Ok(Some(options)) => match print(&options) {
            Ok(()) => ExitCode::SUCCESS,
            Err(problem) => {
                eprintln!("error: {problem}");
                ExitCode::FAILURE
            }
        },
        Ok(None) => {
            print!("{HELP}");
            ExitCode::SUCCESS
        }
        Err(problem) => {
            eprintln!("error: {problem}; `--help` shows what there is");
            ExitCode::FAILURE
        }
    }
}

fn print(options: &Options) -> Result<(), String> {
    let Options { seconds, seed, seeds, adverts, .. } = *options;
    if !options.pool.is_empty() || options.agents.is_some() {
        println!("{}", Comparison::HEAD);
    }
    for nodes in &options.pool {
        for load in baseline::loads(*nodes) {
            println!("{}", Comparison::simulated(*nodes, load, seconds, seed..seed + seeds).row(load));
        }
    }
    if let Some(program) = &options.agents {
        for load in agents::loads(AGENTS) {
            println!(
                "{}",
                Comparison::simulated(AGENTS, load, seconds, seed..seed + 1).row(format!("{load}: simulated"))
            );
            let real = agents::compare(program, AGENTS, load, seconds, seed)
                .map_err(|error| format!("no figures from `{}`: {error}", program.display()))?;
            println!("{}", real.row(format!("{load}: real")));
        }
    }
    if !options.pressure.nodes.is_empty() {
        print!("{}", options.pressure.tables());
    }
    if options.yardstick > 0 {
        print!("{}", yardstick::tables(seed..seed + options.yardstick));
    }
    if options.busy > 0 {
        print!("{}", busy::table(seed..seed + options.busy));
    }
    if !options.gossip.is_empty() {
        println!("{}", GossipStats::head());
        for members in &options.gossip {
            println!("{}", spread_alone(*members, options.seconds, options.seed).row());
        }
    }
    if !options.nodes.is_empty() {
        println!("{}", Report::head());
    }
    for nodes in &options.nodes {
        let began = Instant::now();
        let base = Setting::new(*nodes, options.containers, options.seed);
        let report = run(&Setting { adverts, seconds, ..base });
        println!("{}", report.row());
        eprintln!("{:.0} s; {report}", began.elapsed().as_secs_f64());
    }
    Ok(())
}

/// `None`: help is wanted.
fn options(arguments: impl Iterator<Item = String>) -> Result<Option<Options>, String> {
    let mut options = Options { containers: 10_000, adverts: 32, seconds: 30, seed: 1, seeds: 1, ..Options::default() };
    let mut nodes = None;
    let mut arguments = arguments;
    while let Some(name) = arguments.next() {
        if name == "--help" || name == "-h" {
            return Ok(None);
        }
        let value = arguments.next().ok_or_else(|| format!("`{name}` needs a value"))?;
        match name.as_str() {
            "--nodes" => nodes = Some(list(&value, |text| within(text, 2, 2_000))?),
            "--pool" => options.pool = list(&value, |text| within(text, 2, 1_000))?,
            "--gossip" => options.gossip = list(&value, |text| within(text, 2, 1_200))?,
            "--pressure" => options.pressure.nodes = list(&value, |text| within(text, 2, 1_000))?,
            "--load" => options.pressure.kinds = list(&value, kind)?,
            "--working-set" => options.pressure.working_sets = list(&value, multiple)?,
            "--memory" => options.pressure.memory_mb = within(&value, 512, 65_536)? as u64,
            "--rate" => options.pressure.calls_per_node_s = within(&value, 1, 1_000)? as u64,
            "--agents" => options.agents = Some(value.into()),
            "--busy" => options.busy = within(&value, 1, 10_000)? as u64,
            "--yardstick" => options.yardstick = within(&value, 1, 10_000)? as u64,
            "--seeds" => options.seeds = within(&value, 1, 10_000)? as u64,
            "--containers" => options.containers = within(&value, 40, 1_000_000)?,
            "--adverts" => options.adverts = within(&value, 1, 48)?,
            "--seconds" => {
                options.seconds = within(&value, 1, 3_600)? as u64;
                options.pressure.seconds = options.seconds;
            }
            "--seed" => options.seed = within(&value, 0, usize::MAX / 2)? as u64,
            _ => return Err(format!("`{name}` is no option")),
        }
    }
    options.pressure.seed = options.seed;
    let sizes = [&options.gossip, &options.pool, &options.pressure.nodes];
    let alone =
        sizes.iter().any(|sizes| !sizes.is_empty()) || options.agents.is_some() || options.yardstick + options.busy > 0;
    let usual = if alone { Vec::new() } else { vec![100, 300, 600] };
    options.nodes = nodes.unwrap_or(usual);
    Ok(Some(options))
}

fn list<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    text.split(',').map(read).collect()
}

fn kind(text: &str) -> Result<Kind, String> {
    match text {
        "azure" => Ok(Kind::Azure),
        "zipf" => Ok(Kind::Zipf),
        "flood" => Ok(Kind::Flood),
        _ => Err(format!("`{text}` is not azure, zipf or flood")),
    }
}

fn multiple(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|times| (0.1..=16.0).contains(times));
    number.ok_or_else(|| format!("`{text}` is not a number from 0.1 to 16"))
}

fn within(text: &str, least: usize, most: usize) -> Result<usize, String> {
    let number = text.parse().ok().filter(|n| (least..=most).contains(n));
    number.ok_or_else(|| format!("`{text}` is not a number from {least} to {most}"))
}
