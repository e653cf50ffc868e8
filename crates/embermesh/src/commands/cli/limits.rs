//! Options of `embermesh limits` and `embermesh usage`.

use std::time::Duration;

use clap::{Arg, ArgMatches, Args, FromArgMatches, Subcommand};
use embermesh_core::quota::Limit;
use embermesh_types::{ports, quantity};

use super::values::{self, OrNone};

const EXAMPLES: &str = "\
Limits that are not given stay as they are, and `none` removes one.

Examples:
  embermesh limits set shop --invocations-per-minute 6000 --containers 50 --memory 4GiB
  embermesh limits set shop --containers none";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum LimitsCommand {
    /// Set limits of a namespace, for the whole mesh
    #[command(after_help = EXAMPLES)]
    Set {
        /// The namespace, which need not exist yet
        #[arg(value_parser = values::namespace)]
        namespace: String,
        #[command(flatten)]
        numbers: Numbers,
        /// Run its actions only on nodes with these labels
        #[arg(long, value_name = "LABEL,…", value_delimiter = ',', value_parser = values::label_or_none)]
        require: Vec<OrNone<String>>,
        /// The domains in which its services may have hosts, in place of those so far
        #[arg(long, value_name = "DOMAIN,…", value_delimiter = ',', value_parser = values::host_or_none)]
        domains: Vec<OrNone<String>>,
        /// The TCP ports that its services may publish, in place of those so far, e.g. 2222,5000-5009
        #[arg(long, value_name = "PORT,…", value_delimiter = ',', value_parser = ports_or_none)]
        ports: Vec<OrNone<String>>,

        /// A number for an agent with a policy of its own. May be repeated
        #[arg(long, value_name = "NAME=N", value_parser = custom)]
        custom: Vec<(String, OrNone<u64>)>,
    },
    /// Show a namespace's limits, and what it uses of each
    Show {
        /// The namespace [default: your own]
        #[arg(value_parser = values::namespace, default_value = "_", hide_default_value = true)]
        namespace: String,
    },
    /// List the namespaces that have limits
    List,
    /// Remove all limits of a namespace; its domains and ports stay
    Clear {
        /// The namespace
        #[arg(value_parser = values::namespace)]
        namespace: String,
    },
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  embermesh usage --since 1h\n  embermesh usage --since 30d -o json")]
pub(crate) struct UsageArgs {
    /// How far back to count, from the beginning of that minute, hour or day [default: all 100 days that nodes keep]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) since: Option<Duration>,
}

/// The limits that were given, each by its own option.
#[derive(Debug, Clone)]
pub(crate) struct Numbers(pub(crate) Vec<(Limit, Option<u64>)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Count,
    Megabytes,
    Bytes,
    Milliseconds,
}

/// Each limit with its option, unit and help.
pub(crate) const OPTIONS: [(Limit, &str, Unit, &str); 13] = [
    (Limit::InvocationsPerMinute, "invocations-per-minute", Unit::Count, "Calls in any minute"),
    (Limit::FiresPerMinute, "fires-per-minute", Unit::Count, "Fires of triggers in any minute"),
    (Limit::ConcurrentInvocations, "concurrent-invocations", Unit::Count, "Calls that wait or run at once"),
    (Limit::Containers, "containers", Unit::Count, "Containers, paused ones included"),
    (Limit::Memory, "memory", Unit::Megabytes, "Memory of the containers that are not paused, e.g. 4GiB"),
    (Limit::Weight, "weight", Unit::Count, "Its share of a full node's memory, from 1 to 1000; others have 1"),
    (Limit::QueuedBytes, "queued-bytes", Unit::Bytes, "Parameters of the calls that wait or run, at each node"),
    (Limit::Connections, "connections", Unit::Count, "Connections to the API and the ingress, at each node"),
    (Limit::Actions, "actions", Unit::Count, "Actions, packages, triggers, rules and schedules"),
    (Limit::Code, "code", Unit::Bytes, "The code of all its actions, e.g. 500MiB"),
    (Limit::ActionMemory, "action-memory", Unit::Megabytes, "The largest --memory of an action"),
    (Limit::ActionTimeout, "action-timeout", Unit::Milliseconds, "The longest --timeout of an action"),
    (Limit::ActionConcurrency, "action-concurrency", Unit::Count, "The highest --concurrency of an action"),
];

impl Args for Numbers {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(OPTIONS.map(|(_, option, unit, help)| {
            let (name, parse): (_, fn(&str) -> _) = match unit {
                Unit::Count => ("N", values::count),
                Unit::Megabytes => ("MB", quantity::megabytes),
                Unit::Bytes => ("SIZE", quantity::bytes),
                Unit::Milliseconds => ("MS", quantity::milliseconds),
            };
            Arg::new(option)
                .long(option)
                .help(help)
                .value_name(name)
                .value_parser(move |text: &str| values::or_none(text, parse))
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Numbers {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(OPTIONS.iter().filter_map(|(limit, option, ..)| Some((*limit, *matches.get_one(option)?))).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| *self = given)
    }
}

fn ports_or_none(text: &str) -> Result<OrNone<String>, String> {
    values::or_none(text, |text| ports::range(text).map(|_| text.trim().to_owned()))
}

fn custom(text: &str) -> Result<(String, OrNone<u64>), String> {
    let (name, number) =
        text.split_once('=').ok_or_else(|| format!("`{text}` has no number: write e.g. credits=600"))?;
    Ok((name.trim().to_owned(), values::count_or_none(number)?))
}
