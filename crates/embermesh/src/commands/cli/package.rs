//! Options of `embermesh package`.

use clap::{Args, Subcommand};

use super::action::{ListArgs, MetadataArgs};
use super::values::{self, ActionName};

const EXAMPLES: &str = "\
Parameters are merged in this order, and the later one counts: package, binding, action, call.

Examples:
  embermesh package create shop -p currency=EUR
  embermesh action create shop/price price.py
  embermesh package bind shop shop-uk -p currency=GBP
  embermesh invoke shop-uk/price";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PackageCommand {
    /// Make a package
    #[command(after_help = EXAMPLES)]
    Create(ChangeArgs),

    /// Replace the parameters, the variables or the annotations of a package or a binding
    Update(ChangeArgs),

    /// Make a binding: another name for a package, with parameters of its own
    #[command(after_help = EXAMPLES)]
    Bind {
        /// The package that has the actions
        #[arg(value_parser = values::package)]
        package: ActionName,

        #[command(flatten)]
        binding: ChangeArgs,
    },

    /// Show a package or a binding, with its actions
    Get(PackageArgs),

    /// List packages and bindings
    List(ListArgs),

    /// Delete a binding or an empty package
    Delete {
        #[command(flatten)]
        package: PackageArgs,

        /// Delete the package's actions as well
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct PackageArgs {
    /// Its name, or /NAMESPACE/NAME
    #[arg(value_parser = values::package)]
    pub(crate) name: ActionName,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) package: PackageArgs,

    #[command(flatten)]
    pub(crate) metadata: MetadataArgs,

    /// Let all namespaces list, bind and call it. They see neither its code nor its parameters
    #[arg(long, value_name = "yes|no", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) shared: Option<bool>,
}
