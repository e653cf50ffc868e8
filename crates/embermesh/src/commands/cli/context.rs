//! Options of `embermesh context`.

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;

const EXAMPLES: &str = "\
The first context is used at once. Commands learn the addresses of the other nodes, and go on to
one of them when a node is down, but never repeat a call that may have run.

Example:
  EMBERMESH_AUTH=$KEY embermesh context set prod --api 10.0.0.1,10.0.0.2 --ca $PIN";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save --api, --auth and --ca, or their variables; what is not given stays
    #[command(after_help = EXAMPLES)]
    Set {
        /// The context's name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },

    /// Choose the context of the commands that name no node
    Use {
        /// The context's name [default: none, which means this host's node]
        name: Option<String>,
    },

    /// List the contexts, without their keys
    List,

    /// Forget a context and its key
    Delete {
        /// The context's name
        name: String,
    },
}
