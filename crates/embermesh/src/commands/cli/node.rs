//! Options of the commands that look after nodes.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use embermesh_node::config::{ByteSize, EngineKind};

use super::agent::engine_kind;
use super::values;

// Which members a command is for. By default, the node that is asked.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodesArgs {
    /// Do it for this member, as `embermesh members` lists it
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) node: Option<String>,

    /// Do it for all members
    #[arg(long, conflicts_with = "node")]
    pub(crate) all_nodes: bool,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
With a running node it also checks the links to the peers. Without one it checks whether a node
could run here. Exits 1 if a check fails; warnings do not count.

Examples:
  embermesh doctor
  embermesh doctor --engine docker --join 10.0.0.1")]
pub(crate) struct DoctorArgs {
    /// Print the findings as JSON, like -o json
    #[arg(long)]
    pub(crate) json: bool,

    /// The node's data folder [default: the running node's, else the standard one]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// The node's configuration file
    #[arg(long, value_name = "FILE", env = "EMBERMESH_CONFIG", value_parser = values::path_or_nothing())]
    pub(crate) config: Option<PathBuf>,

    /// The engine to check [default: the node's]
    #[arg(long, value_parser = engine_kind(), ignore_case = true, value_name = "ENGINE")]
    pub(crate) engine: Option<EngineKind>,

    /// The mesh address to check [default: the node's]
    #[arg(long, value_name = "ADDR:PORT", value_parser = values::mesh_address)]
    pub(crate) mesh: Option<SocketAddr>,

    /// A node that this host should reach; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = values::peer, value_delimiter = ',')]
    pub(crate) join: Vec<String>,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub(crate) enum SwapCommand {
    /// Make /var/embermesh.swap, and turn it on now and at each boot
    #[command(after_help = "\
Needs root and cryptsetup. The swap gets a new key at each boot, and the kernel compresses pages
before it writes them. The nodes of this host use it from their next start on.

Example:
  sudo embermesh swap on --size 16GiB")]
    On {
        /// Its size [default: eight times the memory, and at most a quarter of the free disk]
        #[arg(long, value_name = "SIZE", value_parser = str::parse::<ByteSize>)]
        size: Option<ByteSize>,
    },
    /// Undo `swap on`
    #[command(after_help = "Stop this host's nodes first.\n\nExample:\n  sudo embermesh swap off")]
    Off,
}
