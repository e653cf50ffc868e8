//! Options of `embermesh chaos`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum as _};
use embermesh_chaos::evidence::Stage;
use embermesh_chaos::examples;
use embermesh_chaos::fault::{Kind, Way};
use embermesh_node::config::EngineKind;

use super::agent::engine_among;
use super::{Cli, Command, OperatorCommand, values};

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ChaosCommand {
    /// Inject a fault at a node, or show or heal its faults
    #[command(after_help = INJECT_EXAMPLES)]
    Inject(InjectArgs),

    /// Start a temporary mesh on this machine, send traffic, inject faults, and judge the result
    #[command(after_help = RUN_EXAMPLES)]
    Run(ChaosRunArgs),

    /// Judge the report of a run, or histories that agents wrote with --history
    #[command(after_help = CHECK_EXAMPLES)]
    Check(CheckArgs),
    /// Print a commented scenario to start from
    #[command(
        after_help = "Examples:\n  embermesh chaos example > mine.toml\n  embermesh chaos example slow-clock slow-clock.toml"
    )]
    Example {
        /// Which one
        #[arg(default_value = "starter", value_parser = example())]
        name: String,
        /// A new file to write it to
        #[arg(value_parser = values::path())]
        file: Option<PathBuf>,
    },
    /// Run a scenario over values of its settings and over seeds, and plot the figures
    #[command(after_help = SWEEP_EXAMPLES)]
    Sweep(SweepArgs),
    /// Set the verdicts and figures of two reports side by side
    #[command(after_help = "Examples:\n  embermesh chaos compare ./before ./after")]
    Compare {
        /// A report's folder
        #[arg(value_parser = values::path())]
        first: PathBuf,
        /// Another one
        #[arg(value_parser = values::path())]
        second: PathBuf,
    },
    /// Find the faults that a broken promise needs
    #[command(after_help = "Examples:\n  embermesh chaos shrink ./report")]
    Shrink(ShrinkArgs),
}

const RUN_EXAMPLES: &str = "\
Agents are real processes of this program, on loopback, with everything in one temporary folder.
They get blocking and non-blocking calls in an open loop. After the last fault the mesh must heal.
The promises are then judged by the nodes' histories, the actions' notes and any leftovers.
Exits 1 when a promise is violated, and 5 when the run is inconclusive, as when a fault never struck.
Ctrl-C stops the run and removes everything.

Without root the disk fault is reported as left out.
The scenario format is in /usr/share/doc/embermesh/docs/reference/chaos.md.

Examples:
  embermesh chaos run --duration 30s
  embermesh chaos run --faults kill,partition --seed 7 --report ./report
  embermesh chaos run --scenario two-sides.toml --report ./report
  embermesh chaos check ./report";

#[derive(Debug, Clone, Args)]
pub(crate) struct ChaosRunArgs {
    #[command(flatten)]
    pub(crate) what: ScenarioArgs,

    /// Use the mesh of the node at --api, whose agents all have --enable-fault-injection and --history
    #[arg(long, conflicts_with_all = ["simulate", "nodes", "engine"])]
    pub(crate) running: bool,

    /// Start the agents from another build of this version, such as one with planted bugs
    #[arg(long, hide = true, value_name = "FILE", value_parser = values::path(), conflicts_with_all = ["simulate", "running"])]
    pub(crate) agent_program: Option<PathBuf>,

    /// For the runs of `sweep` and `shrink`
    #[arg(long, hide = true)]
    pub(crate) ends_with_parent: bool,

    /// A new folder for the evidence, the verdicts, the figures and the time line
    #[arg(long, value_name = "DIR", value_parser = values::path())]
    pub(crate) report: Option<PathBuf>,
}

const SWEEP_EXAMPLES: &str = "\
Exits 1 when a run violates a promise, or else 5 when one is inconclusive. Keys are as for --set.

Examples:
  embermesh chaos sweep --scenario lease-time.toml protocol.ttl=200ms,1s,5s
  embermesh chaos sweep --scenario mine.toml --simulate --seeds 1000
  embermesh chaos sweep --faults all --seeds 20 journal.copies=1,2";

#[derive(Debug, Clone, Args)]
pub(crate) struct SweepArgs {
    /// The values to try; several keys give all combinations
    #[arg(value_name = "KEY=VALUE,VALUE", value_parser = assignment)]
    pub(crate) values: Vec<(String, String)>,

    /// How many seeds for each combination, counted from --seed
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) seeds: u32,

    /// Runs at a time [default: 1, or the number of cores with --simulate]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub(crate) jobs: Option<u8>,

    /// A new folder for the table, the plots and some of the reports
    #[arg(long, value_name = "DIR", default_value = "sweep", value_parser = values::path())]
    pub(crate) report: PathBuf,

    #[command(flatten)]
    pub(crate) what: ScenarioArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ShrinkArgs {
    /// The report of a run that violated a promise
    #[arg(value_name = "REPORT", value_parser = values::path())]
    pub(crate) broken: PathBuf,

    /// How often real agents must keep the promise without a fault, before that fault counts as needed
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    pub(crate) repeat: u8,

    /// A new folder for the smaller scenario and its reports
    #[arg(long, value_name = "DIR", default_value = "shrunk", value_parser = values::path())]
    pub(crate) report: PathBuf,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ScenarioArgs {
    /// How many nodes [default: 5]
    #[arg(long, value_name = "N", conflicts_with = "scenario")]
    pub(crate) nodes: Option<u32>,

    /// How long calls are made and faults come and go, e.g. 10m [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = values::duration, conflicts_with = "scenario")]
    pub(crate) duration: Option<Duration>,

    /// Kinds of faults, with commas [default: the first eight]
    #[arg(long, value_parser = kind_or_all(),
        ignore_case = true,
        value_name = "KINDS",
        value_delimiter = ',',
        conflicts_with = "scenario"
    )]
    pub(crate) faults: Vec<Option<Kind>>,

    /// The same seed makes the same faults and calls at the same times [default: any]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,

    /// What runs the containers [default: process]
    #[arg(long, value_parser = engine_among(&["process", "docker"]), ignore_case = true, value_name = "ENGINE")]
    pub(crate) engine: Option<EngineKind>,

    /// A scenario file (TOML), instead of faults generated from the seed
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) scenario: Option<PathBuf>,

    /// Change a key of the scenario (workload.rate, faults.1.for) or a setting of its agents (protocol.ttl)
    #[arg(long, value_name = "KEY=VALUE", value_parser = assignment)]
    pub(crate) set: Vec<(String, String)>,

    /// Run in the deterministic simulator, where a seed replays exactly
    #[arg(long)]
    pub(crate) simulate: bool,
}

impl ScenarioArgs {
    pub(crate) fn stage(&self) -> Stage {
        if self.simulate { Stage::Simulator } else { Stage::OwnAgents }
    }
}

fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or("write KEY=VALUE, such as protocol.ttl=1s; a file follows --scenario")?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

fn kind_or_all() -> impl TypedValueParser<Value = Option<Kind>> {
    let all = PossibleValue::new("all").help("Every kind, also at moments of the protocol and at all nodes at once");
    PossibleValuesParser::new(Kind::value_variants().iter().filter_map(Kind::to_possible_value).chain([all]))
        .map(|name| Kind::from_str(&name, true).ok())
}

fn example() -> PossibleValuesParser {
    let purpose = |text: &'static str| text.lines().next().unwrap_or_default().trim_matches(['#', ' ', '.']);
    PossibleValuesParser::new(examples::ALL.iter().map(|(name, text)| PossibleValue::new(name).help(purpose(text))))
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CheckArgs {
    /// A report's folder, or the histories of a mesh's nodes
    #[arg(value_name = "DIR|FILE", required = true, value_parser = values::path())]
    pub(crate) files: Vec<PathBuf>,

    /// Accept histories that lack their end because their agents were killed or still run
    #[arg(long)]
    pub(crate) unfinished: bool,

    /// Draw the report's time line into a new file, with these verdicts
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) timeline: Option<PathBuf>,
}

const CHECK_EXAMPLES: &str = "\
Exits 1 and names the invariant, with what happened before, when one does not hold; and when
nothing can be judged, or a history is cut off. No node is asked.

Examples:
  embermesh chaos check ./report
  embermesh chaos check ./report --timeline again.html
  embermesh agent --node-id n1 --data-dir ./n1 --history n1.history
  embermesh chaos check n1.history n2.history
  embermesh chaos check --unfinished killed.history n2.history";

const INJECT_EXAMPLES: &str = "\
Only agents that were started with --enable-fault-injection take faults. A link's faults concern
what this node sends and receives on connections that it made itself, and in gossip: to cut a link
altogether, cut it at both ends; to cut it one way, cut `--way send` at one end and `--way receive`
at the other.

Examples:
  embermesh chaos inject partition n2 n3 --for 20s
  embermesh chaos inject partition n2 --way send
  embermesh chaos inject link n2 --delay 200ms --loss 0.1
  embermesh chaos inject stall --for 10s
  embermesh chaos inject drift 5000
  embermesh chaos inject show
  embermesh chaos inject heal";

#[derive(Debug, Clone, Args)]
pub(crate) struct InjectArgs {
    #[command(subcommand)]
    pub(crate) fault: Fault,

    /// Wait this long, then heal all faults of the node
    #[arg(long = "for", global = true, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) duration: Option<Duration>,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Fault {
    /// Cut the links to peers
    Partition {
        /// Node ids, or mesh addresses
        #[arg(value_name = "PEER", required = true)]
        peers: Vec<String>,
        /// Which way
        #[arg(long, value_enum, ignore_case = true, default_value_t = Way::Both)]
        way: Way,
    },

    /// Make a link slow or lossy; without options, restore it
    Link {
        /// A node id, or a mesh address
        #[arg(value_name = "PEER")]
        peer: String,
        /// Delay outgoing traffic by this much
        #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "0ms")]
        delay: Duration,
        /// Share of gossip's datagrams that are lost, 0 to 1
        #[arg(long, value_name = "SHARE", value_parser = values::share, default_value_t = 0.0)]
        loss: f64,
        /// Share of gossip's datagrams that are sent twice, 0 to 1
        #[arg(long, value_name = "SHARE", value_parser = values::share, default_value_t = 0.0)]
        duplicate: f64,
        /// Which way
        #[arg(long, value_enum, ignore_case = true, default_value_t = Way::Both)]
        way: Way,
    },

    /// Stall the container engine: no container starts, pauses, resumes or is removed
    Stall,

    /// Let the node's clock run fast (or slow) by so many parts per million
    #[command(allow_negative_numbers = true)]
    Drift {
        /// From -500000 to 500000; the mesh tolerates 10000
        #[arg(value_name = "PPM")]
        ppm: i64,
    },

    /// Show the active faults
    Show,

    /// Clear all faults
    Heal,
}

impl Cli {
    /// The verdict on a temporary mesh must not pass for one on the mesh that the user has named.
    pub(crate) fn uncalled_mesh_note(&self, has_api_variable: bool) -> Option<&'static str> {
        let Command::Operator(OperatorCommand::Chaos(ChaosCommand::Run(args))) = &self.command else { return None };
        let names_mesh = self.target.api.is_some() || self.target.context.is_some() || has_api_variable;
        (names_mesh && !args.running).then_some(
            "--api, --context and EMBERMESH_API are ignored: without --running this command tests a temporary mesh of its own",
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_run_says_so_if_it_does_not_test_the_named_mesh() {
        for (line, has_api_variable, has_note) in [
            ("--api h chaos run", false, true),
            ("chaos run", true, true),
            ("--api h chaos run --running", false, false),
            ("members --api h", true, false),
        ] {
            let (cli, _) = Cli::read(["embermesh"].into_iter().chain(line.split(' ')).map(Into::into)).unwrap();
            assert_eq!(cli.uncalled_mesh_note(has_api_variable).is_some(), has_note, "{line}");
        }
    }
}
