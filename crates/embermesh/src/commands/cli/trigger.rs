//! Options of `embermesh trigger` and `embermesh rule`.

use clap::{Args, Subcommand};

use super::action::{ListArgs, ParamArgs};
use super::values::{self, ActionName};

const EXAMPLES: &str = "\
Examples:
  embermesh trigger create ordered -p shop=berlin
  embermesh rule create bill-orders ordered bill
  embermesh trigger fire ordered -p item=tea";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TriggerCommand {
    /// Make a trigger, with parameters that each of its fires gets
    #[command(after_help = EXAMPLES)]
    Create(TriggerArgs),
    /// Replace a trigger's parameters
    Update(TriggerArgs),
    /// Run the action of each active rule, without waiting for them
    Fire(TriggerArgs),
    /// Show a trigger with its rules
    Get(NameArgs),
    /// List triggers
    List(ListArgs),
    /// Delete a trigger; its rules stay, inactive
    Delete(NameArgs),
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RuleCommand {
    /// Make an active rule
    #[command(after_help = EXAMPLES)]
    Create(RuleArgs),
    /// Give a rule another trigger or action
    Update(RuleArgs),
    /// Let fires run the rule's action
    Enable(NameArgs),
    /// Let fires pass the rule by
    Disable(NameArgs),
    /// Show a rule
    Get(NameArgs),
    /// List rules
    List(ListArgs),
    /// Delete a rule
    Delete(NameArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct NameArgs {
    /// Its name, or /NAMESPACE/NAME
    #[arg(value_parser = values::plain_name)]
    pub(crate) name: ActionName,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct TriggerArgs {
    #[command(flatten)]
    pub(crate) trigger: NameArgs,
    #[command(flatten)]
    pub(crate) params: ParamArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RuleArgs {
    #[command(flatten)]
    pub(crate) rule: NameArgs,
    /// A trigger of the rule's namespace
    #[arg(value_parser = values::plain_name)]
    pub(crate) trigger: ActionName,
    /// The action that its fires run
    pub(crate) action: ActionName,
}
