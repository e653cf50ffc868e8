//! Options of `embermesh volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::action::NamespaceArgs;
use super::deploy::ComposeArgs;
use super::values;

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

    /// Change how much a volume may hold; its service restarts
    Resize {
        #[command(flatten)]
        volume: VolumeArgs,

        /// Such as 20GiB
        #[arg(value_name = "SIZE", value_parser = embermesh_types::quantity::megabytes)]
        size_mb: u64,
    },

    /// List the earlier states of a volume's files
    Snapshots(VolumeArgs),

    /// Go back to a snapshot; the present files become one too
    Restore {
        #[command(flatten)]
        args: ConfirmedArgs,

        /// Its number, as `volume snapshots` shows it
        snapshot: u64,

        /// Go on even if the present files can't be kept as a snapshot
        #[arg(long)]
        force: bool,
    },

    /// After the loss of a node, bring services back on the copies of their volumes
    Recover(RecoverArgs),

    /// Save a volume's files as a tar, while its service runs
    Save {
        #[command(flatten)]
        volume: VolumeArgs,

        /// A new file, or - for the standard output; .gz and .tgz are compressed
        file: PathBuf,
    },

    /// Replace all files of a volume with those of a tar or a Compose project; the present files become a snapshot
    Fill {
        #[command(flatten)]
        args: ConfirmedArgs,

        /// A tar, plain or compressed with gzip or zstd, or - for the standard input. For a stack, also the Compose file
        /// of a project on your Docker, which is stopped
        file: PathBuf,

        /// Go on even if the present files can't be kept as a snapshot
        #[arg(long)]
        force: bool,
        /// With a Compose file: the file of variables that Compose reads in place of .env. May be repeated
        #[arg(long, value_name = "FILE", value_parser = values::path())]
        env_file: Vec<PathBuf>,
        #[command(flatten)]
        compose: ComposeArgs,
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

#[derive(Debug, Clone, Args)]
pub(crate) struct RecoverArgs {
    /// The name of its service, or its id
    #[arg(required_unless_present = "node")]
    pub(crate) name: Option<String>,

    /// Recover all volumes of this lost node instead, in all namespaces that the key reaches
    #[arg(long, value_name = "NODE", conflicts_with = "name")]
    pub(crate) node: Option<String>,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,

    /// Do not ask
    #[arg(long)]
    pub(crate) yes: bool,
}
