//! Options of `embermesh secret`.

use clap::{Args, Subcommand};

use super::action::NamespaceArgs;

const EXAMPLES: &str = "\
A terminal does not show the value. A single line loses its line break. Containers that have an
earlier value end once they are idle.

Examples:
  embermesh secret set DB_PASSWORD
  embermesh secret set tls-key < key.pem
  embermesh deploy shop.py --secret DB_PASSWORD --secret KEY=tls-key";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SecretCommand {
    /// Set a secret to what comes on standard input
    #[command(after_help = EXAMPLES)]
    Set {
        #[command(flatten)]
        args: SecretArgs,

        /// Go on although a service's container has a database outside a volume, which is dropped
        #[arg(long)]
        force: bool,
    },

    /// List the secrets and the actions that use them, without values
    List(NamespaceArgs),

    /// Delete a secret that no action uses
    Delete(SecretArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SecretArgs {
    /// The secret's name
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) name: String,

    /// Taken only to refuse it without repeating it.
    #[arg(hide = true)]
    pub(crate) value: Option<String>,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}
