//! `exec`.

use clap::Args;
use embermesh_core::ContainerId;

use super::values::ActionName;

const EXAMPLES: &str = "\
Examples:
  embermesh exec shop
  embermesh exec shop -- python manage.py createsuperuser
  embermesh exec shop -- sqlite3 db .dump > dump.sql
  embermesh exec shop --fresh -- ./repair
  embermesh exec wiki/db -- psql

The program gets a terminal if input and output are one. Once it has started, the exit code is its own.";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExecArgs {
    /// The service, or STACK/MEMBER
    pub(crate) name: ActionName,

    /// Use a new container, without the server. A server with a volume is stopped meanwhile
    #[arg(long)]
    pub(crate) fresh: bool,

    /// Use this one of the service's containers
    #[arg(long, value_name = "ID", conflicts_with = "fresh")]
    pub(crate) container: Option<ContainerId>,

    /// The program and its arguments [default: a shell]
    #[arg(value_name = "PROGRAM", trailing_var_arg = true)]
    pub(crate) words: Vec<String>,
}
