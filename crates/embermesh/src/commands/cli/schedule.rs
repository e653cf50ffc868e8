//! Options of `embermesh schedule`.

use clap::{Args, Subcommand};

use super::action::{ListArgs, ParamArgs};
use super::trigger::NameArgs;
use super::values::{self, ActionName};

const EXAMPLES: &str = "\
Examples:
  embermesh schedule create nightly report --cron '30 2 * * *' --timezone Europe/Berlin -p kind=daily
  embermesh schedule create poll fetch --every 10s --overlap queue
  embermesh schedule create sweep my-service --every 1h -p path=/jobs/sweep
  embermesh schedule create launch announce --at '2030-01-31 09:00'";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Make a schedule, and show its next three fires
    #[command(after_help = EXAMPLES, mut_group("when", |when| when.required(true)))]
    Create {
        #[command(flatten)]
        change: ChangeArgs,
        /// The action to call, or the trigger to fire. A service gets a request, by the parameters `method`, `path` and `body`
        target: ActionName,
    },
    /// Change a schedule; what is not given stays
    Update {
        #[command(flatten)]
        change: ChangeArgs,
        /// Another action or trigger
        target: Option<ActionName>,
    },
    /// List schedules with their next and last fire, its outcome, and their misses
    List(ListArgs),
    /// Show a schedule, and why ticks were missed
    Get(NameArgs),
    /// Fire no tick until `resume`
    Pause(NameArgs),
    /// Go on with the next tick
    Resume(NameArgs),
    /// Fire once now, beside the ticks
    Run(NameArgs),
    /// Let the node that you ask fire a stopped schedule. If its old node is only cut off, both fire until they meet
    Move {
        /// Its name, or /NAMESPACE/NAME
        #[arg(value_parser = values::plain_name, required_unless_present = "all")]
        name: Option<ActionName>,
        /// Move all stopped schedules that your key may change
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// Delete a schedule; runs that have begun go on
    Delete(NameArgs),
}

#[derive(Debug, Clone, Args)]
#[command(group = clap::ArgGroup::new("when"))]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) schedule: NameArgs,
    /// Minute, hour, day, month and weekday, in quotes; seconds may come first
    #[arg(long, group = "when", value_name = "EXPRESSION")]
    pub(crate) cron: Option<String>,
    /// A period of 1s or more, counted from --start or else from 1970, so that 1h fires on the hour of UTC
    #[arg(long, group = "when", value_name = "DURATION")]
    pub(crate) every: Option<String>,
    /// Fire once, e.g. '2030-01-31 09:00'
    #[arg(long, group = "when", value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// The zone of --cron and of times without an offset, e.g. Europe/Berlin [for a new one: UTC]
    #[arg(long, value_name = "ZONE")]
    pub(crate) timezone: Option<String>,
    /// No tick comes before this time; or `none`
    #[arg(long, value_name = "TIME")]
    pub(crate) start: Option<String>,
    /// No tick comes after this time; or `none`
    #[arg(long, value_name = "TIME")]
    pub(crate) stop: Option<String>,
    /// Which of the ticks fire that passed while no node could fire them [for a new one: latest]
    #[arg(long, value_parser = ["skip", "latest", "all"])]
    pub(crate) missed: Option<String>,
    /// The most ticks that `--missed all` fires, up to 100 [for a new one: 10]
    #[arg(long, value_name = "N")]
    pub(crate) catch_up: Option<usize>,
    /// What happens to a tick whose predecessor still runs [for a new one: skip]
    #[arg(long, value_parser = ["skip", "queue", "run"])]
    pub(crate) overlap: Option<String>,
    #[command(flatten)]
    pub(crate) params: ParamArgs,
}
