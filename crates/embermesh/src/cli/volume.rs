//! Options of `embermesh volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::action::NamespaceArgs;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes, with their nodes, sizes and copies
    List(NamespaceArgs),

    /// Move a volume and its service to another node
    Move {
        #[command(flatten)]
        volume: VolumeArgs,

        /// That node [default: the one with the copy]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },

    /// After the loss of its node, bring a service back on the copy of its volume
    Recover(ConfirmedArgs),

    /// Save a volume's files as a tar, while its service runs
    Save {
        #[command(flatten)]
        volume: VolumeArgs,

        /// A new file, or - for the standard output; .gz and .tgz are compressed
        file: PathBuf,
    },

    /// Replace all files of a volume with those of a tar
    Fill {
        #[command(flatten)]
        args: ConfirmedArgs,

        /// A tar, plain or compressed with gzip or zstd, or - for the standard input
        file: PathBuf,
    },

    /// Delete the volume of a deleted service, with all its files
    Delete(ConfirmedArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeArgs {
    /// The name of its service, or its id
    pub(crate) name: String,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ConfirmedArgs {
    #[command(flatten)]
    pub(crate) volume: VolumeArgs,

    /// Do not ask
    #[arg(long)]
    pub(crate) yes: bool,
}
