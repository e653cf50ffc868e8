//! Options of the commands that make, join and maintain a secured mesh.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use embermesh_node::security::trust::TokenTerms;

use super::{LaunchArgs, values};

/// The commands that give a data folder its credentials, and then start its node.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum EnrolCommand {
    /// Make a secured mesh, start its first node, and print the line with which another host joins
    #[command(after_help = "On a node that is a member already, this only starts it.")]
    Init(InitArgs),

    /// Make this host a member of a mesh, and start its node
    #[command(after_help = "On a node that is a member already, this only starts it.")]
    Join(JoinArgs),

    /// Make this host an issuer of the mesh that `backup` saved, and start its node
    #[command(after_help = "The host may be new, or a member whose agent is stopped.")]
    Restore(RestoreArgs),
}

impl EnrolCommand {
    pub(crate) fn launch(&self) -> &LaunchArgs {
        match self {
            Self::Init(args) => &args.launch,
            Self::Join(args) => &args.launch,
            Self::Restore(args) => &args.launch,
        }
    }

    pub(crate) fn launch_mut(&mut self) -> &mut LaunchArgs {
        match self {
            Self::Init(args) => &mut args.launch,
            Self::Join(args) => &mut args.launch,
            Self::Restore(args) => &mut args.launch,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    pub(crate) terms: TermsArgs,

    /// Write the token to this file instead of printing it
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) token_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) launch: LaunchArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// The node that made the token
    #[arg(value_name = "HOST[:PORT]", value_parser = values::peer)]
    pub(crate) issuer: String,

    /// As `init` or `token create` printed it
    #[arg(env = "EMBERMESH_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,

    /// Read the token from this file instead
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) token_file: Option<PathBuf>,

    /// Keep trying for this long while the file is missing, the node does not answer, or it can't reach this host
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) wait: Option<Duration>,

    /// Join without the check that the node and this host reach each other over TCP and UDP
    #[arg(long)]
    pub(crate) no_check: bool,

    #[command(flatten)]
    pub(crate) launch: LaunchArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// The file that `backup` wrote
    #[arg(value_parser = values::path())]
    pub(crate) file: PathBuf,

    /// Do not ask before the backup's API keys and members become valid; nothing is asked without a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) launch: LaunchArgs,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TermsArgs {
    /// How many nodes the token admits
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    uses: u16,

    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "2h", value_parser = values::duration)]
    ttl: Duration,
}

impl TermsArgs {
    pub(crate) fn are_given(self) -> bool {
        (self.uses, self.ttl) != (1, Duration::from_secs(2 * 3600))
    }
}

impl From<TermsArgs> for TokenTerms {
    fn from(TermsArgs { uses, ttl }: TermsArgs) -> Self {
        Self { uses: uses.into(), ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) }
    }
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Make a join token, or list and revoke tokens (on an issuer)
    #[command(args_conflicts_with_subcommands = true)]
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,

        #[command(flatten)]
        create: CreateTokenArgs,
    },

    /// Shut a node out of the mesh, and change the gossip key (on an issuer)
    Eject {
        /// The node's id
        #[arg(value_name = "NODE")]
        node_id: String,

        /// Do not ask before the ejection of an issuer, which replaces the mesh's CA
        #[arg(short, long)]
        yes: bool,
    },

    /// Change the gossip key
    Rotate {
        /// Also have every node renew its certificate now
        #[arg(long)]
        certificates: bool,
    },

    /// Save the mesh's identity, for `restore` (on an issuer); `export` saves the actions
    Backup {
        /// The file to write; standard output if `-`. Its holder controls the mesh
        #[arg(value_parser = values::path())]
        file: PathBuf,

        /// Replace FILE if it exists
        #[arg(long)]
        overwrite: bool,
    },

    /// Show whom the mesh trusts, or add an issuer
    #[command(subcommand)]
    Trust(TrustCommand),
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print the line with which another host joins (the default)
    Create(CreateTokenArgs),

    /// List the usable tokens that this node has made
    List,

    /// Make a token unusable
    Revoke {
        /// The token, or its id
        id: String,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateTokenArgs {
    #[command(flatten)]
    pub(crate) terms: TermsArgs,

    /// Print only the token
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TrustCommand {
    /// Show the CA, this node's certificate, and all members, issuers and ejected nodes
    Status,

    /// Let another member admit, renew and eject nodes too (on an issuer)
    AddIssuer {
        /// The node's id
        #[arg(value_name = "NODE")]
        node_id: String,
    },

    /// Stop serving the nodes of a formerly open mesh that have not joined (on an issuer)
    Seal,
}
