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

    /// Bring back what `backup` saved: make this host an issuer, start its node, and restore the apps
    #[command(
        after_help = "The host may be new, or a member whose agent is stopped. If its node runs, a folder's apps \
                            are restored into that node's mesh."
    )]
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

    /// Read the token from this file instead, or with `-` from standard input
    #[arg(long, value_name = "FILE", value_parser = values::input_path())]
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
    /// The folder that `backup` wrote, an older backup in its `backups`, or a file with the identity alone
    #[arg(value_name = "PATH", value_parser = values::input_path())]
    pub(crate) file: PathBuf,

    /// The file with the folder's password, or `-` for standard input
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) password_file: Option<PathBuf>,

    /// Restore only this service or function, with its secrets, schedules and volume, from the newest backup that has it
    #[arg(long, value_name = "NAME", requires = "password_file")]
    pub(crate) service: Option<values::ActionName>,

    /// Replace the actions, secrets and volumes that the mesh has too, after a list of them
    #[arg(long, requires = "password_file")]
    pub(crate) overwrite: bool,

    /// Also replace the secrets, package and schedules that the service shares with others
    #[arg(long, requires_all = ["overwrite", "service"])]
    pub(crate) overwrite_shared: bool,

    /// Go on even if the present files of a volume can't be kept as a snapshot, or a database outside a volume is lost
    #[arg(long, requires = "overwrite")]
    pub(crate) force: bool,

    /// Leave out the apps whose code or volume is damaged in the backup, and restore the others
    #[arg(long, requires = "password_file", conflicts_with = "check")]
    pub(crate) skip_damaged: bool,

    /// Only read the whole backup, and fail if it is damaged or incomplete
    #[arg(long, requires = "password_file")]
    pub(crate) check: bool,

    /// Do not ask before the backup's API keys and members become valid, or before an overwrite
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
        (self.uses, self.ttl) != (1, Duration::from_hours(2))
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

        /// Do not ask before the ejection of a node with a volume, or of an issuer, which replaces the mesh's CA
        #[arg(short, long)]
        yes: bool,
    },

    /// Change the gossip key
    Rotate {
        /// Also have every node renew its certificate now
        #[arg(long)]
        certificates: bool,
    },

    /// Save the whole mesh into a folder, for `restore` (on an issuer)
    Backup {
        /// The folder. Without --password-file: a file for the identity alone, unencrypted, or `-` for standard output
        #[arg(value_name = "PATH", value_parser = values::path())]
        file: PathBuf,

        /// The file with the folder's password, or `-` for standard input. The first backup makes a missing file
        #[arg(long, value_name = "FILE", value_parser = values::path())]
        password_file: Option<PathBuf>,

        /// Begin a new folder although the mesh has had one at this path
        #[arg(long, requires = "password_file")]
        new_folder: bool,

        /// Replace the identity's file if it exists
        #[arg(long, conflicts_with = "password_file")]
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
