//! Options of `embermesh action`, `invoke` and `activation`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use embermesh_types::quantity;

use super::deploy::PackArgs;
use super::values::{self, ActionName, OrNone};

const CREATE_EXAMPLES: &str = "\
FILE is source code, an executable, or builtin:NAME for an action that ships with Embermesh.
The default kind depends on FILE: .py is python:default; .js, .mjs and .cjs are nodejs:default; an
ELF executable is native:default. An ActionLoop executable needs --kind actionloop:default.
FILE may also be a folder, a zip or a tar.gz with main.py or __main__.py (Python), or with
package.json or index.js (Node.js). A folder is packed without .git, caches, secrets, what its
.embermeshignore names, and what git ignores unless it was built or installed.
With --image, the image runs the action. FILE is then optional, and is passed to it as code.

Examples:
  embermesh action create hello hello.py
  embermesh action create shop/cart ./cart --web true
  embermesh action create order --sequence shop/cart,shop/pay
  embermesh action create resize ./resize --memory 512 --concurrency 8
  embermesh action create echo builtin:echo --annotation idempotent true
  embermesh action create report report.js --image openwhisk/action-nodejs-v20";

const UPDATE_EXAMPLES: &str = "\
What is not given stays as it is. --param, --env, --secret, --require and --prefer each set their
whole list, and a note names what is removed. A --param-file with {} removes all parameters and
variables. --annotation adds to the annotations.
Containers of the older revision end once they are idle; until the mesh has heard of the
update, other nodes may still run the older one.

Examples:
  embermesh action update hello hello.py
  embermesh action update hello --memory 512 --timeout 10000";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ActionCommand {
    /// Register an action
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),

    /// Change an action's code or settings
    #[command(after_help = UPDATE_EXAMPLES)]
    Update(UpdateArgs),

    /// Show an action
    Get(GetArgs),

    /// List the actions
    List(ListArgs),

    /// Delete an action; its containers end once they are idle
    Delete(ActionArgs),

    /// Show the last lines that a service has printed, on all nodes
    Logs {
        #[command(flatten)]
        args: ActionArgs,

        /// Go on showing new lines
        #[arg(short, long)]
        follow: bool,
    },

    /// List the latest requests to a service, and why each got its status
    #[command(
        after_help = "Examples:\n  embermesh action requests site --failed\n  embermesh action requests site --id ID"
    )]
    Requests(RequestsArgs),

    /// List an action's revisions: the current one, and the ten before it
    History(ActionArgs),

    /// Deploy the code and settings of an earlier revision again
    #[command(after_help = "Examples:\n  embermesh action rollback hello\n  embermesh action rollback hello 0.0.3")]
    Rollback(RollbackArgs),

    /// Replace all containers of an action; the old ones serve until their successors are ready
    Restart {
        #[command(flatten)]
        args: ActionArgs,

        /// Go on although a service's container has a database outside a volume, which is dropped
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RequestsArgs {
    /// The service: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    /// Only those to which the server gave no status below 500
    #[arg(long)]
    pub(crate) failed: bool,

    /// Only the request with this id, which an error page shows and the server gets as X-Request-Id
    #[arg(long)]
    pub(crate) id: Option<String>,

    /// The most to list
    #[arg(short, long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RollbackArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    /// A version or revision of `action history` [default: the one before the current]
    #[arg(value_name = "VERSION")]
    pub(crate) to: Option<String>,

    /// Do not start it first, and go on without a snapshot of the volume, or although a database outside it is dropped
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    /// Its code as a file or a folder, or builtin:NAME
    #[arg(required_unless_present_any = ["image", "sequence"])]
    pub(crate) file: Option<String>,

    #[command(flatten)]
    pub(crate) pack: PackArgs,

    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct UpdateArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    /// Its new code as a file or a folder, or builtin:NAME
    pub(crate) file: Option<String>,

    #[command(flatten)]
    pub(crate) pack: PackArgs,

    #[command(flatten)]
    pub(crate) settings: SettingsArgs,
}

/// An action's optional settings. For a new action, the node supplies the defaults.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SettingsArgs {
    /// What runs the code, e.g. python:default [for a new action: inferred from the file]
    #[arg(long)]
    pub(crate) kind: Option<String>,

    /// A container image that serves the action on port 8080 (kind blackbox), for nodes that use
    /// Docker. With `deploy --port`, the image of an ordinary server
    #[arg(long, conflicts_with = "kind")]
    pub(crate) image: Option<String>,

    /// The function to call [for a new action: the kind's own, usually main]
    #[arg(long)]
    pub(crate) main: Option<String>,

    /// Most activations at once in one container [for a new action: 1]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) concurrency: Option<u32>,

    /// Memory of one container in megabytes, or with a unit as in 1GiB [for a new action: 256]
    #[arg(short, long, value_name = "MB", value_parser = quantity::megabytes)]
    pub(crate) memory: Option<u64>,

    /// Longest run in milliseconds, or with a unit as in 30s [for a new action: 60000]
    #[arg(short, long, value_name = "MS", value_parser = quantity::milliseconds)]
    pub(crate) timeout: Option<u64>,

    /// Most containers in the whole mesh, or `none`
    #[arg(long, value_name = "N", value_parser = values::count_or_none)]
    pub(crate) instances: Option<OrNone<u64>>,
    /// Keep so many containers in the mesh, started ahead and spread over its nodes
    #[arg(long, value_name = "N", value_parser = values::count_or_none)]
    pub(crate) min_warm: Option<OrNone<u64>>,
    /// Run only on nodes with all these labels, such as gpu=a10; or `none`
    #[arg(long, value_name = "LABEL,…", value_delimiter = ',', value_parser = values::label_or_none)]
    pub(crate) require: Vec<OrNone<String>>,
    /// Start on nodes with these labels while they have room; or `none`
    #[arg(long, value_name = "LABEL,…", value_delimiter = ',', value_parser = values::label_or_none)]
    pub(crate) prefer: Vec<OrNone<String>>,
    /// Give it these secrets as environment variables, in place of those so far; or `none`. May be repeated
    #[arg(long, value_name = "[VARIABLE=]SECRET", value_delimiter = ',')]
    pub(crate) secret: Vec<String>,
    /// A file with lines of KEY=VALUE, each of which counts as an --env. May be repeated
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) env_file: Vec<PathBuf>,
    /// A variable of the app's file, which --env-file and --env override
    #[arg(long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true, hide = true)]
    pub(crate) default_env: Vec<String>,
    /// Set this variable, and keep the others. May be repeated
    #[arg(long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true)]
    pub(crate) set_env: Vec<String>,
    /// Remove these variables, and keep the others
    #[arg(long, value_name = "KEY,…", value_delimiter = ',')]
    pub(crate) unset_env: Vec<String>,
    /// How long its code may take to load, from 1s to 10m [for a new action: 2m, or its timeout if that is longer]
    #[arg(long, value_name = "MS", value_parser = quantity::milliseconds)]
    pub(crate) start_timeout: Option<u64>,
    /// Repeat a failed run that nobody waits for up to N times, 10 at most
    #[arg(long, value_name = "N")]
    pub(crate) retries: Option<u32>,
    /// The pause before the first retry, which doubles for each further one [for a new action: 1s]
    #[arg(long, value_name = "MS", value_parser = quantity::milliseconds)]
    pub(crate) retry_backoff: Option<u64>,
    /// Call this action of the same namespace when such a run has failed for good; or `none`
    #[arg(long, value_name = "ACTION")]
    pub(crate) on_failure: Option<String>,
    /// Make it a sequence: these actions run one after the other, each with the result of the one before
    #[arg(long, value_name = "ACTION,ACTION", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["file", "kind", "image", "main", "param", "param_file", "env", "env_file", "set_env", "secret"])]
    pub(crate) sequence: Vec<ActionName>,

    /// Give it a URL that anybody may call; callers can't override its parameters then
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) web: Option<Web>,

    /// Callers of that URL have to send SECRET as X-Require-Whisk-Auth; `true` generates one, `false` removes it
    #[arg(long, value_name = "SECRET", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) web_secure: Option<String>,

    #[command(flatten)]
    pub(crate) metadata: MetadataArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Web {
    /// The fields of query and body are parameters
    #[value(alias = "yes")]
    True,
    /// Query and body are passed unparsed
    Raw,
    /// No URL
    #[value(alias = "no")]
    False,
}

/// The parameters and annotations of an action or a package.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct MetadataArgs {
    /// A parameter that every activation gets unless it brings its own, as KEY VALUE or KEY=VALUE; VALUE is
    /// JSON, or else text. May be repeated, and overrides --param-file
    #[arg(short, long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true)]
    pub(crate) param: Vec<String>,

    /// File with such parameters as a JSON object; `-` reads them from standard input
    #[arg(short = 'P', long, value_name = "FILE", value_parser = values::path())]
    pub(crate) param_file: Option<PathBuf>,

    /// An init parameter: the action gets it as an environment variable. May be repeated
    #[arg(long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true)]
    pub(crate) env: Vec<String>,

    /// An annotation, e.g. `idempotent=true`, written like a parameter. May be repeated
    #[arg(short, long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true)]
    pub(crate) annotation: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ActionArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GetArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    /// Print only the URL at which it is called
    #[arg(long)]
    pub(crate) url: bool,

    /// Print only its code; that of a folder is a zip, or a tar if it is large
    #[arg(long, conflicts_with = "url")]
    pub(crate) code: bool,

    /// Show this version or revision of `action history`
    #[arg(long = "version", value_name = "VERSION", conflicts_with = "url")]
    pub(crate) revision: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Most entries to list, up to 200; 0 means 200
    #[arg(short, long, value_name = "N", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=200))]
    pub(crate) limit: u32,

    /// Skip the first N entries
    #[arg(short, long, value_name = "N", default_value_t = 0)]
    pub(crate) skip: u32,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct NamespaceArgs {
    /// The namespace to look in [default: your own]
    #[arg(long, value_name = "NAMESPACE", default_value = "_", hide_default_value = true)]
    #[arg(value_parser = values::namespace)]
    pub(crate) namespace: String,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Exits 1 when the action failed, and shows its record or result all the same. A call that takes
longer than the node keeps it open is polled until it ends or --deadline is over (exit 5).

Examples:
  embermesh invoke hello -p name=Ada -p times=3
  embermesh invoke hello --param-file body.json --result
  id=$(embermesh invoke hello --async)")]
pub(crate) struct InvokeArgs {
    /// The action: NAME, PACKAGE/NAME, or either after /NAMESPACE/
    pub(crate) name: ActionName,

    #[command(flatten)]
    pub(crate) params: ParamArgs,

    /// Print what the action answered instead of the activation's record
    #[arg(short, long, conflicts_with = "no_wait")]
    pub(crate) result: bool,

    /// Print the action's log lines on standard error, as they come
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) logs: bool,

    /// Print the call's time line on standard error: queue, lease, start, init and run
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) trace: bool,

    /// Do not wait: print the activation's id at once
    #[arg(long = "async", id = "no_wait")]
    pub(crate) no_wait: bool,

    /// How long to wait for the activation to end
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "6m")]
    #[arg(conflicts_with = "no_wait")]
    pub(crate) deadline: Duration,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ActivationCommand {
    /// Show an activation's record
    Get(ActivationArgs),

    /// List the mesh's activations, newest first, including queued and running ones
    #[command(after_help = "Example:\n  embermesh activation list --name hello --limit 5")]
    List(ActivationListArgs),

    /// Follow the mesh's activations as they end, with their logs, until Ctrl-C
    #[command(after_help = "Example:\n  embermesh activation poll --name hello --since 5m")]
    Poll(PollArgs),

    /// Print what an activation wrote on standard output and standard error
    Logs {
        #[command(flatten)]
        args: ActivationArgs,

        /// Print the lines as they come, until the activation has ended
        #[arg(short, long)]
        follow: bool,
    },

    /// End one activation that waits or runs, or all that wait for an action
    #[command(after_help = "Example:\n  embermesh activation cancel --name resize")]
    Cancel(CancelArgs),

    /// Print what an activation answered
    Result(ActivationArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ActivationArgs {
    /// The activation's id: 32 hexadecimal digits
    #[arg(value_name = "ID", value_parser = values::activation_id)]
    pub(crate) activation_id: String,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct PollArgs {
    /// Show only activations of this action
    #[arg(short, long)]
    pub(crate) name: Option<ActionName>,

    /// Include activations that ended up to this long ago, by this machine's clock [default: only new ones]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) since: Option<Duration>,

    /// Stop after so long
    #[arg(short, long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) exit: Option<Duration>,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ActivationListArgs {
    #[command(flatten)]
    pub(crate) page: ListArgs,

    /// Show only activations of this action
    #[arg(short, long)]
    pub(crate) name: Option<ActionName>,

    /// Show only activations that failed
    #[arg(long)]
    pub(crate) failed: bool,
}

#[derive(Debug, Clone, Args)]
#[command(group(clap::ArgGroup::new("calls").required(true)))]
pub(crate) struct CancelArgs {
    /// The activation's id. If it runs, its container is removed as after a timeout
    #[arg(value_name = "ID", value_parser = values::activation_id, group = "calls")]
    pub(crate) activation_id: Option<String>,

    /// Cancel this action's waiting calls at all nodes; those that run go on
    #[arg(short, long, group = "calls")]
    pub(crate) name: Option<ActionName>,

    #[command(flatten)]
    pub(crate) place: NamespaceArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ParamArgs {
    /// A parameter, as KEY VALUE or KEY=VALUE; VALUE is JSON, or else text. May be repeated, and overrides
    /// --param-file
    #[arg(short, long, num_args = 2, value_names = ["KEY", "VALUE"], allow_hyphen_values = true)]
    pub(crate) param: Vec<String>,

    /// File with the parameters as a JSON object; `-` reads them from standard input
    #[arg(short = 'P', long, value_name = "FILE", value_parser = values::path())]
    pub(crate) param_file: Option<PathBuf>,
}
