//! Options of `embermesh volume`.

use clap::{Args, Subcommand};

use super::action::NamespaceArgs;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes, with their nodes and sizes
    List(NamespaceArgs),

    /// Delete the volume of a deleted service, with all its files
    Delete(DeleteArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// The name of its service, or its id
    pub(crate) name: String,

    /// Do not ask
    #[arg(long)]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}
