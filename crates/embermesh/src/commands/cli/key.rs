//! Options of `embermesh key`.

use clap::Subcommand;
use embermesh_core::api_keys::Right;

use super::values;

const EXAMPLES: &str = "\
Rights:
  invoke      invoke the namespace's actions
  write       change its actions and packages, and read their code and parameters
  administer  everything, in every namespace, and the mesh's commands
Every key without --visit reads its namespace's lists and activation records, and the metrics.

Examples:
  embermesh key create shop --comment 'for Ada'
  embermesh key create shop --rights invoke
  embermesh key create shop --visit board,wiki
  embermesh key create monitoring --read-only";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum KeyCommand {
    /// Make an API key and print it, once
    #[command(after_help = EXAMPLES)]
    Create {
        /// The key's namespace, which need not exist yet
        #[arg(value_parser = values::namespace, default_value = "_")]
        namespace: String,

        /// What the key may do
        #[arg(long, value_name = "RIGHT,…", value_delimiter = ',', default_value = "invoke,write")]
        rights: Vec<Right>,

        /// Give the key none of the rights
        #[arg(long, conflicts_with = "rights")]
        read_only: bool,

        /// Let the key visit these private services, and do nothing else
        #[arg(long, value_name = "SERVICE,…", value_delimiter = ',', conflicts_with_all = ["rights", "read_only"])]
        visit: Vec<String>,

        /// A note for `key list`, such as who has the key
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
    },

    /// List the valid keys, without their secrets
    List,

    /// Make a key invalid at every node
    Revoke {
        /// The key's id, or the whole key
        #[arg(value_parser = values::id::<String>)]
        id: String,
    },

    /// Print the certificate of the mesh's CA, for curl, wsk and other clients
    Ca,
}
