//! Options of `export` and `import`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// The backup to write; standard output if `-` or left out
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,

    /// Replace FILE if it exists, once the new backup is complete
    #[arg(long)]
    pub(crate) overwrite: bool,

    /// Leave out what the node can't deliver, such as an action whose code no live node has
    #[arg(long)]
    pub(crate) skip_unavailable: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    /// A backup that `export` wrote; standard input if `-` or left out
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,

    /// Replace actions and packages that exist with other content, after a list of them
    #[arg(long)]
    pub(crate) overwrite: bool,

    /// Do not ask if that also changes what FILE lacks, such as another action of a package
    #[arg(short, long)]
    pub(crate) yes: bool,

    /// Go on even if the present files of a volume can't be kept as a snapshot, or a database outside a volume is lost
    #[arg(long, requires = "overwrite")]
    pub(crate) force: bool,
}
