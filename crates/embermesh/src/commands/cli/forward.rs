//! `forward`.

use clap::Args;

use super::values::ActionName;

const EXAMPLES: &str = "\
Examples:
  embermesh forward db          # then: psql -h 127.0.0.1 -U postgres
  embermesh forward db 15432    # if your own PostgreSQL has the usual port
  embermesh forward wiki/db     # a member of a stack

Every user of this machine can connect while it runs. Ctrl-C ends it.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ForwardArgs {
    /// The TCP service, or STACK/MEMBER
    pub(crate) name: ActionName,

    /// The port on 127.0.0.1; 0 takes any free one [default: the service's]
    pub(crate) port: Option<u16>,

    /// The port in the container [default: that of a TCP service, or the first that is known of a member]
    #[arg(long = "port", value_name = "PORT", value_parser = embermesh_types::ports::number)]
    pub(crate) far_port: Option<u16>,
}
