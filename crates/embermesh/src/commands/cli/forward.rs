//! `forward`.

use clap::Args;

use super::values::ActionName;

const EXAMPLES: &str = "\
Examples:
  embermesh forward db          # then: psql -h 127.0.0.1 -U postgres
  embermesh forward db 15432    # if your own PostgreSQL has the usual port

Every user of this machine can connect while it runs. Ctrl-C ends it.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ForwardArgs {
    /// The TCP service
    pub(crate) name: ActionName,

    /// The port on 127.0.0.1; 0 takes any free one [default: the service's]
    pub(crate) port: Option<u16>,
}
