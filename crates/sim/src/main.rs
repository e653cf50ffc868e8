//! `embermesh-sim`: plays seeds of the deterministic simulator.

use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use embermesh_sim::simulator::{Campaign, Mode, Outcome, Summary, play, run_plan};

/// Stop after this many failures: further ones tend to be duplicates.
const MOST_FAILURES: usize = 20;

/// Plays production nodes in a simulated network, on simulated clocks, disks and container engines. One seed decides
/// everything that happens; the same seed in the same build always plays the same.
#[derive(Debug, Parser)]
#[command(name = "embermesh-sim", version)]
#[command(group = clap::ArgGroup::new("what").required(true).multiple(true).args(["seed", "seeds", "minutes", "play"]))]
struct Args {
    /// Play this seed, print its plan, and shrink the plan if it fails.
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "minutes"])]
    seed: Option<u64>,
    /// Play these seeds: from A to before B.
    #[arg(long, value_name = "A..B", value_parser = parse_range)]
    seeds: Option<Range<u64>>,
    /// Time limit in minutes, such as 60 or 0.5. If no seeds are given, the first is derived from the current time.
    #[arg(long, value_name = "M", value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Play this folder's scenario.toml and write the evidence beside it, for `embermesh chaos run --simulate`.
    #[arg(long, value_name = "DIR")]
    #[arg(conflicts_with_all = ["seed", "seeds", "minutes", "mode", "nodes", "seconds", "jobs", "only", "trace", "out"])]
    play: Option<PathBuf>,

    /// What to check: safety only, or also that all work finishes after the faults end.
    #[arg(long, value_enum, default_value = "safety")]
    mode: Mode,
    /// How many nodes, 2 to 9; the seed decides if not given.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=9))]
    nodes: Option<u64>,
    /// Simulated seconds of calls and faults.
    #[arg(long, value_name = "S", default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Seeds at a time; as many as there are cores if not given.
    #[arg(long, value_name = "J")]
    jobs: Option<usize>,
    /// Keep only the events with these comma-separated numbers, or `none`.
    #[arg(long, value_name = "LIST", requires = "seed", value_parser = parse_numbers)]
    only: Option<Numbers>,
    /// Write all that happens to this file, which must not exist.
    #[arg(long, value_name = "FILE", requires = "seed")]
    trace: Option<PathBuf>,
    /// Where the time lines of failing seeds are written.
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Plant this bug to check that it is caught. Needs a build with the feature `mutations`.
    #[arg(long, value_name = "NAME")]
    mutation: Option<String>,
    /// Print the outcome as JSON and nothing else.
    #[arg(long, hide = true, requires = "seed")]
    outcome: bool,
}

#[derive(Debug, Clone)]
struct Numbers(Vec<usize>);

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all seeds passed.
fn run(args: &Args) -> Result<bool, String> {
    plant(args.mutation.as_deref())?;
    if let Some(folder) = &args.play {
        return play(folder).map(|()| true).map_err(|error| error.to_string());
    }
    // Check this first: the first timeline may be written only hours later.
    if !args.out.is_dir() {
        return Err(format!("--out {}: there is no such folder, make it first", args.out.display()));
    }
    let length = Duration::from_secs(args.seconds);
    let campaign = Campaign {
        program: std::env::current_exe().map_err(|e| format!("this program can't be found: {e}"))?,
        mode: args.mode,
        nodes: args.nodes.map(|n| n as usize),
        length,
        jobs: args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)),
        enough: MOST_FAILURES,
        mutation: args.mutation.clone(),
    };
    if let Some(seed) = args.seed {
        return one(args, &campaign, seed);
    }
    let until = args.minutes.map(|minutes| Instant::now() + minutes);
    let seeds = args.seeds.clone().unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
        now * 1_000_000..u64::MAX
    });
    println!("{:?} mode, seeds from {}, {} at a time", args.mode, seeds.start, campaign.jobs);
    let shows = io::stderr().is_terminal();
    let report = |seed: u64, outcome: &Outcome, so_far: &Summary| {
        if let Some(violation) = &outcome.violation {
            println!("{}\n  {violation}\n  {}", campaign.plan(seed, None), campaign.reproduction(seed, None));
        }
        if shows || so_far.seeds.is_multiple_of(50) {
            let line = format!("{} seeds, {} failed", so_far.seeds, so_far.failures.len());
            if shows {
                eprint!("\r{line} ")
            } else {
                eprintln!("{line}")
            }
            io::stderr().flush().ok();
        }
    };
    let summary = campaign.run(seeds, until, report).map_err(|e| format!("a seed can't be played: {e}"))?;
    if shows {
        eprintln!();
    }
    print_summary(&summary);
    if let Some((seed, violation)) = summary.failures.first_key_value() {
        shrink(args, &campaign, *seed, violation)?;
    }
    Ok(summary.failures.is_empty())
}

fn one(args: &Args, campaign: &Campaign, seed: u64) -> Result<bool, String> {
    let plan = campaign.plan(seed, args.only.as_ref().map(|numbers| numbers.0.clone()));
    if let Some(Numbers(only)) = &args.only {
        let events = campaign.plan(seed, None).events.len();
        if let Some(unknown) = only.iter().find(|number| **number >= events) {
            return Err(format!("--only: seed {seed} has no event {unknown}, its {events} events count from 0"));
        }
    }
    let faults = plan.events.iter().filter(|(_, event)| event.is_fault()).count();
    if !args.outcome {
        println!("{plan}");
        println!("{} calls and {faults} faults in {:?}", plan.events.len() - faults, plan.length);
    }
    let outcome = run_plan(&plan, args.trace.is_some());
    if let (Some(path), Some(trace)) = (&args.trace, &outcome.trace) {
        write_new(path, &trace.join("\n"))?;
    }
    let fine = outcome.violation.is_none();
    if args.outcome {
        println!("{}", serde_json::to_string(&outcome).map_err(|e| e.to_string())?);
        return Ok(fine);
    }
    let speed = outcome.simulated_ms as f64 / outcome.real_ms.max(1) as f64;
    let Outcome { simulated_ms, calls, records, trace_hash, .. } = &outcome;
    println!(
        "{:.1} s simulated at {speed:.0} times real time: {calls} calls, {records} records, trace {trace_hash}",
        *simulated_ms as f64 / 1000.0
    );
    if let Some(violation) = &outcome.violation {
        println!("VIOLATION {violation}");
        if args.only.is_none() {
            shrink(args, campaign, seed, violation)?;
        }
    }
    Ok(fine)
}

/// Shrinks a failing plan to the events that the failure needs, and writes its timeline.
fn shrink(args: &Args, campaign: &Campaign, seed: u64, violation: &str) -> Result<(), String> {
    println!("shrinking seed {seed}…");
    let failed = |e: io::Error| format!("the seed can't be played again: {e}");
    let failure = campaign.minimise(seed, violation).map_err(failed)?;
    let name = format!("simulation-{:?}-{seed}", campaign.mode).to_lowercase();
    let path = (1..).map(|n| args.out.join(format!("{name}-{n}.txt"))).find(|path| !path.exists());
    let path = path.ok_or("no name is free for the time line")?;
    let last = campaign.run_seed(seed, Some(&failure.only), Some(&path)).map_err(failed)?;
    let time_line = match (path.exists(), last.violation) {
        (true, Some(_)) => path.display().to_string(),
        (true, None) => format!("{}, but the violation did not recur", path.display()),
        // A child process that panics or can't write the file reports why, and leaves no file.
        (false, why) => {
            format!("{} was not written: {}", path.display(), why.as_deref().unwrap_or("no reason was reported"))
        }
    };
    println!(
        "{} of {} events are left after {} tries: {}\nreproduce: {}\ntime line: {}",
        failure.only.len(),
        failure.of,
        failure.tries,
        failure.violation,
        campaign.reproduction(seed, Some(&failure.only)),
        time_line
    );
    Ok(())
}

fn print_summary(summary: &Summary) {
    for (what, times) in &summary.counts {
        println!("{times:>10}  {what}");
    }
    println!(
        "{} seeds, {} failed; {:.0} s simulated in {:.0} s ({:.0} times real time in one process); {} calls, {} records",
        summary.seeds,
        summary.failures.len(),
        summary.simulated.as_secs_f64(),
        summary.took.as_secs_f64(),
        summary.speed(),
        summary.calls,
        summary.records
    );
}

fn write_new(path: &Path, text: &str) -> Result<(), String> {
    let mut file = fs::File::create_new(path).map_err(|e| format!("{} can't be written: {e}", path.display()))?;
    file.write_all(text.as_bytes()).and_then(|()| file.write_all(b"\n")).map_err(|e| format!("{}: {e}", path.display()))
}

fn parse_range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("give a range such as 0..200")?;
    let number =
        |text: &str| text.parse::<u64>().map_err(|_| format!("`{text}` is no number: give a range such as 0..200"));
    let range = number(from)?..number(to)?;
    if range.is_empty() { Err(format!("there is no seed from {from} to before {to}")) } else { Ok(range) }
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| (0.001..=1e6).contains(minutes));
    let seconds = 60.0 * minutes.ok_or_else(|| format!("`{text}` is no time: give minutes such as 60 or 0.5"))?;
    Ok(Duration::from_secs_f64(seconds))
}

fn parse_numbers(text: &str) -> Result<Numbers, String> {
    if text == "none" {
        return Ok(Numbers(Vec::new()));
    }
    let number =
        |text: &str| text.trim().parse().map_err(|_| format!("`{text}` is no event's number: give 3,7,12 or none"));
    text.split(',').map(number).collect::<Result<_, _>>().map(Numbers)
}

#[cfg(feature = "mutations")]
fn plant(name: Option<&str>) -> Result<(), String> {
    name.map_or(Ok(()), embermesh_core::mutations::plant)
}

#[cfg(not(feature = "mutations"))]
fn plant(name: Option<&str>) -> Result<(), String> {
    match name {
        Some(name) => Err(format!("this build can't plant `{name}`: build with --features mutations")),
        None => Ok(()),
    }
}
