//! Defines every command, option and help text. The implementations are in `commands`, `agent` and `demo`.

pub(crate) mod action;
pub(crate) mod agent;
pub(crate) mod app_file;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod chaos;
pub(crate) mod context;
mod dashes;
pub(crate) mod deploy;
mod doubts;
pub(crate) mod exec;
pub(crate) mod forward;
mod groups;
pub(crate) mod key;
pub(crate) mod limits;
pub(crate) mod manual;
mod node;
pub(crate) mod package;
mod pairs;
pub(crate) mod schedule;
pub(crate) mod secret;
pub(crate) mod trigger;
pub(crate) mod trust;
pub(crate) mod values;
pub(crate) mod volume;

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use embermesh_core::ContainerId;
use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_types::overview::SORTS;

pub(crate) use action::{ActionCommand, ActivationCommand, InvokeArgs};
pub(crate) use agent::{AgentArgs, DemoArgs, LaunchArgs, LogFormat};
pub(crate) use backup::{ExportArgs, ImportArgs};
pub(crate) use chaos::{ChaosCommand, ChaosRunArgs, CheckArgs, Fault, InjectArgs};
pub(crate) use node::{DoctorArgs, NodesArgs, SwapCommand};

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM"), ")");

const EXAMPLES: &str = "\
Start a node:
  embermesh agent --ingress 127.0.0.1:8080
In another terminal, run the web app in the folder `site`:
  embermesh deploy site --run 'python3 -m http.server $PORT'
  curl http://site.guest.localhost:8080
Or a function:
  embermesh deploy hello.py
  embermesh invoke hello -p name Ada

Exit codes:
  0  it worked                    4  vetoed, or in conflict with what is there
  1  it failed                    5  unavailable, or not done in time
  2  wrong usage                  6  not authorised
  3  not found";

/// A mesh of nodes that share their warm containers.
#[derive(Debug, Clone, Parser)]
#[command(name = "embermesh", version = VERSION, about, long_about = None, after_help = EXAMPLES)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) target: TargetArgs,

    #[command(subcommand)]
    pub(crate) command: Command,

    /// About values that other tools read differently.
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,
}

impl Cli {
    /// Parses a command line. Also returns a note for the user if the line was ambiguous.
    pub(crate) fn read(words: impl IntoIterator<Item = OsString>) -> Result<(Self, Option<String>), clap::Error> {
        let mut words: Vec<OsString> = words.into_iter().collect();
        let mut root = Self::command();
        root.build();
        let warnings = app_file::add_to(&mut words, &root)?;
        let (mut cli, note) = Self::read_pairs(&words, &root)?;
        cli.warnings.extend(warnings);
        Ok((cli, note))
    }

    fn read_pairs(words: &[OsString], root: &clap::Command) -> Result<(Self, Option<String>), clap::Error> {
        let first = pairs::separated(words, root, pairs::Next::TheCommand)?;
        let read = Self::parse_words(&first.words);
        let Some(doubtful) = first.doubtful.first() else { return Ok((read?, None)) };
        let other = pairs::separated(words, root, pairs::Next::TheKey);
        let other = other.and_then(|other| Self::parse_words(&other.words));
        match (read, other) {
            (Ok(cli), Ok(_)) if cli.command.has_its_file() => Ok((cli, None)),
            (Ok(cli), Err(_)) => Ok((cli, None)),
            (_, Ok(other)) => {
                let note = format!(
                    "`{doubtful}` is taken for a name, and the word after it for its value; if the value has spaces, put \
                     quotes around all of it"
                );
                Ok((other, Some(note)))
            }
            (Err(_), Err(error)) => Err(error),
        }
    }

    /// Lays the help out only if it is asked for.
    fn parse_words(words: &[OsString]) -> Result<Self, clap::Error> {
        let mut root = Self::command();
        let matches = root.try_get_matches_from_mut(words).map_err(|error| match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                groups::with_headings(Self::command()).try_get_matches_from(words).err().unwrap_or(error)
            }
            ErrorKind::InvalidSubcommand => with_inner_commands(error, &root, words),
            _ => error,
        })?;
        dashes::check(&root, &matches)?;
        let cli = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
        Ok(Self { warnings: doubts::of_options(&root, &matches), ..cli })
    }
}

/// Suggests `action logs` for `logs`, in place of commands that are only spelled alike.
fn with_inner_commands(mut error: clap::Error, root: &clap::Command, words: &[OsString]) -> clap::Error {
    let typed = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    let is_at_top = words.iter().take_while(|word| **word != *typed).all(|word| root.find_subcommand(word).is_none());
    let groups = root.get_subcommands().filter(|group| group.find_subcommand(&typed).is_some());
    let inner = Vec::from_iter(groups.map(|group| format!("{} {typed}", group.get_name())));
    if is_at_top && !inner.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(inner));
    }
    error
}

impl Command {
    /// Whether the action's optional FILE argument is given, and either exists or looks like a file name.
    fn has_its_file(&self) -> bool {
        let file = match self {
            Self::Operator(OperatorCommand::Action(ActionCommand::Create(create))) => create.file.as_deref(),
            Self::Operator(OperatorCommand::Action(ActionCommand::Update(update))) => update.file.as_deref(),
            Self::Operator(OperatorCommand::Deploy(deploy)) => Some(deploy.file.as_str()),
            _ => None,
        };
        let is_named_like_one = |file: &str| file.starts_with("builtin:") || Path::new(file).extension().is_some();
        file.is_some_and(|file| is_named_like_one(file) || Path::new(file).exists())
    }
}

/// Selects the target node and the output format.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Node and output")]
pub(crate) struct TargetArgs {
    /// The node's HTTP API, or several with commas [env: EMBERMESH_API] [default: the context's, else this host's node]
    // `commands` resolves the environment variable and the default. clap would also apply them to the agent's `--api`,
    // which is a listen address.
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) api: Option<String>,

    /// The API key; not needed on a node's own host. Other users can see options, so prefer [env: EMBERMESH_AUTH]
    #[arg(long, global = true, value_name = "UUID:SECRET")]
    pub(crate) auth: Option<String>,

    /// The CA to trust: the mesh's pin, or a PEM file [env: EMBERMESH_CA] [default: this host's CAs]
    #[arg(long, global = true, value_name = "PIN|FILE")]
    pub(crate) ca: Option<String>,

    /// The saved addresses, key and CA to use [env: EMBERMESH_CONTEXT] [default: see `embermesh context list`]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) context: Option<String>,

    /// How to print the answer: a table, or the API's JSON unchanged
    #[arg(short = 'o', long = "output", global = true, value_enum, ignore_case = true, value_name = "FORMAT")]
    #[arg(default_value_t = Format::Table, hide_possible_values = false)]
    pub(crate) format: Format,

    /// How long to wait for an answer, on top of what the command itself waits for
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::duration)]
    #[arg(default_value = "30s")]
    pub(crate) request_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

#[derive(Debug, Clone, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub(crate) enum Command {
    #[command(flatten)]
    Enrol(trust::EnrolCommand),

    /// Run a node of the mesh
    Agent(AgentArgs),

    /// Give this host an encrypted swap, so that a full node keeps its containers
    #[command(subcommand)]
    Swap(SwapCommand),

    /// Start a mesh of three nodes on this machine and show what it does
    Demo(DemoArgs),

    /// Measure latency and throughput on a temporary mesh on this machine
    Bench(bench::BenchArgs),

    #[command(flatten)]
    Operator(OperatorCommand),

    /// Print the script that completes commands and options in a shell
    #[command(after_help = "Example:\n  source <(embermesh completions bash)")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// The commands that act as clients of a running node.
#[derive(Debug, Clone, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub(crate) enum OperatorCommand {
    /// Create or update an action, once its new revision has shown that it starts
    Deploy(deploy::DeployArgs),

    /// Register, change, show and delete actions
    #[command(subcommand)]
    Action(ActionCommand),

    /// Group actions, and give them parameters
    #[command(subcommand)]
    Package(package::PackageCommand),

    /// Run actions by the clock, once in the whole mesh
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),

    /// Name events, and fire them
    #[command(subcommand)]
    Trigger(trigger::TriggerCommand),

    /// Run an action whenever a trigger fires
    #[command(subcommand)]
    Rule(trigger::RuleCommand),

    /// Keep values that actions get in their environment, and that are never shown
    #[command(subcommand)]
    Secret(secret::SecretCommand),

    /// List, move, recover, save, fill and delete the folders that `deploy --volume` keeps
    #[command(subcommand)]
    Volume(volume::VolumeCommand),

    /// Save the addresses, key and CA of a mesh under a name
    #[command(subcommand)]
    Context(context::ContextCommand),

    /// Run an action and show its outcome
    Invoke(InvokeArgs),

    /// Run a program or a shell in a container of a service
    Exec(exec::ExecArgs),

    /// Bring a TCP service, such as a database, to a port of this machine
    Forward(forward::ForwardArgs),

    /// Show what became of activations: records, logs and results
    #[command(subcommand)]
    Activation(ActivationCommand),

    /// Show whether the node is ready, what it holds and what it has done
    Status(NodesArgs),

    /// Open the mesh's live page in a browser, signed in with your key, until Ctrl-C
    Ui(UiArgs),

    /// Show functions, nodes and namespaces live; without a terminal, print the functions once
    Top(TopArgs),

    /// Check ports, clocks, engine, rights, MTU and disk, and show the mend for what is wrong
    Doctor(DoctorArgs),

    /// List the nodes that this one knows
    Members,

    /// List containers: the node's own, or those of all nodes
    Containers(ContainersArgs),

    /// List the leases that the node holds at peers and those it granted to them
    Leases,

    /// List the open intents to pause or remove a container
    Intents,

    /// Follow what happens, one line an event, until Ctrl-C
    Watch(WatchArgs),

    /// Ask the peers whether a container may be paused, and show how that ended
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(IntentArgs),

    /// Ask the peers whether a container may be removed, and show how that ended
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(IntentArgs),

    /// Veto an open intent on behalf of the target node
    Veto(VetoArgs),

    /// Give a lease back before it runs out
    Release(ReleaseArgs),

    /// Create, list and revoke API keys
    #[command(subcommand)]
    Key(key::KeyCommand),

    /// Set and show the limits of namespaces
    #[command(subcommand)]
    Limits(limits::LimitsCommand),
    /// Show calls and memory by namespace and action, and what nodes lent to each other
    Usage(limits::UsageArgs),
    /// Write all actions, packages and limits to a file, with their parameters and code
    Export(ExportArgs),

    /// Create the actions, packages and limits that `export` wrote
    Import(ImportArgs),

    #[command(flatten)]
    Security(trust::SecurityCommand),

    /// Empty the node: move its volumes, refuse new work, finish accepted activations, then remove all containers
    Drain(DrainArgs),

    /// Put a drained node back into service, or call off a leave that still waits
    Undrain(NodesArgs),

    /// Take the node out of the mesh and end its agent, once all activations that it accepted have ended
    Leave {
        /// Leave at once: accepted activations that have not ended stay in the data folder
        #[arg(long)]
        force: bool,

        #[command(flatten)]
        nodes: NodesArgs,
    },

    /// Remove dead nodes from the members of all nodes; they may come back
    Forget {
        /// Their ids, as `embermesh members` lists them
        #[arg(required = true, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        nodes: Vec<String>,
    },

    /// Inject faults and check how a mesh handles them
    #[command(subcommand)]
    Chaos(ChaosCommand),
}

const PAUSE_EXAMPLES: &str = "\
The intent stays open for one window; a peer that expects to need the container can veto it,
and a run or a lease in the window cancels it. Exits 4 when the container was not paused.
With --force no veto counts, and leases are taken back; a run still cancels it.

Examples:
  embermesh pause n1-hodoimb5be-1
  embermesh pause n1-hodoimb5be-1 --force";

const REMOVE_EXAMPLES: &str = "\
The intent stays open for one window; a peer that expects to need the container can veto it,
and a run or a lease in the window cancels it. Exits 4 when the container was not removed.
With --force no peer is asked: the container takes no new run and is removed after its last one.

Examples:
  embermesh remove n1-hodoimb5be-1
  embermesh remove n1-hodoimb5be-1 --force";

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  embermesh containers\n  embermesh containers --all-nodes -o json")]
pub(crate) struct ContainersArgs {
    /// Include the containers of all peers
    #[arg(short, long)]
    pub(crate) all_nodes: bool,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  embermesh watch\n  embermesh watch -o json --count 10")]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    pub(crate) nodes: NodesArgs,

    /// Stop after so many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct IntentArgs {
    /// The container's id, as `embermesh containers` lists it
    #[arg(value_name = "CONTAINER", value_parser = values::id::<ContainerId>)]
    pub(crate) container_id: ContainerId,

    /// Proceed even if peers veto
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  embermesh veto n1-hodoimb5be-1-r1 --hold 20s")]
pub(crate) struct VetoArgs {
    /// The intent's id, as `embermesh intents` lists it
    #[arg(value_name = "INTENT", value_parser = values::id::<IntentId>)]
    pub(crate) intent_id: IntentId,

    /// How long the container should be kept, e.g. 20s [default: the longest that the mesh allows]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) hold: Option<Duration>,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  embermesh release n2-hodoimb5be-L7")]
pub(crate) struct ReleaseArgs {
    /// The lease's id, as `embermesh leases` lists it
    #[arg(value_name = "LEASE", value_parser = values::id::<LeaseId>)]
    pub(crate) lease_id: LeaseId,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Waits until the node is empty: runs have ended, here and at peers, and everything that was
accepted with a 202 has its record. Work that remains at the deadline is listed, and the
command exits 5; the node stays draining.

Examples:
  embermesh drain --deadline 2m
  embermesh drain --deadline 30s --force")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) nodes: NodesArgs,

    /// How long to wait for runs to end, e.g. 2m [default: what the node is configured with]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) deadline: Option<Duration>,

    /// Kill this node's remaining runs at the deadline; accepted activations that have not started fail
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct UiArgs {
    /// The port on loopback, e.g. for an SSH tunnel [default: any free one]
    #[arg(long)]
    pub(crate) port: Option<u16>,

    /// Only print the address
    #[arg(long)]
    pub(crate) no_browser: bool,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  embermesh top --sort p99 --filter shop/")]
pub(crate) struct TopArgs {
    /// What comes first
    #[arg(long, value_name = "FIGURE", default_value = SORTS[0], value_parser = SORTS)]
    pub(crate) sort: String,

    /// Show only names that contain this
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) filter: String,

    /// How far back the figures go, 1 to 10
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=10))]
    pub(crate) minutes: u64,
}

#[cfg(test)]
mod tests;
