//! Options of `embermesh agent` and `embermesh demo`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use embermesh_core::policy::Policies;
use embermesh_node::config::{ByteSize, EngineKind, address};
use embermesh_types::labels;
use serde::Deserialize as _;

use super::values;

/// The agent's flags, all optional. A missing value comes from the environment, the configuration file, the data
/// folder's `agent.toml` or the defaults, in that order.
#[derive(Debug, Clone, Default, Args)]
#[command(after_help = "\
Needs no option. A node that `init` or `join` made starts with the settings saved in its data
folder, and refuses to start if that is lost. Any other node is open to all callers, and so stays
on loopback unless --insecure is given.

Examples, two nodes on one machine:
  embermesh agent
  embermesh agent --node-id n2 --data-dir ./n2 --mesh 127.0.0.1:7412 --api 127.0.0.1:3234 \\
      --join 127.0.0.1")]
pub(crate) struct AgentArgs {
    /// This node's unique name in the mesh [default: the one in the data folder, else the host's name]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_id: Option<String>,

    /// This node's folder, created if missing [default: /var/lib/embermesh for root, else
    /// ~/.local/state/embermesh]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// Address for the peers: gossip on UDP, gRPC on TCP [default: 127.0.0.1:7411]
    #[arg(long, value_name = "ADDR:PORT", value_parser = values::mesh_address)]
    pub(crate) mesh: Option<SocketAddr>,

    /// Address of the HTTP API for users [default: 127.0.0.1:3233]
    // A string, since clap keeps it under the same id as the operator's `--api`.
    #[arg(long, value_name = "ADDR:PORT", value_parser = values::api_address)]
    pub(crate) api: Option<String>,

    /// Address at which this node serves all services of the mesh, by their host names [default: none]
    #[arg(long, value_name = "ADDR:PORT", value_parser = |text: &str| address::ip_and_port(text, address::INGRESS_PORT))]
    pub(crate) ingress: Option<SocketAddr>,

    /// Order certificates for the hosts of services, and agree to the CA's terms: letsencrypt, letsencrypt-staging, the URL of an
    /// ACME directory, or none. A node without an ingress gets one on 0.0.0.0:443
    #[arg(long, value_name = "CA")]
    pub(crate) acme: Option<String>,

    /// A node of the mesh to join; may be repeated. One that does not answer is tried again
    #[arg(long, value_name = "HOST:PORT", value_parser = values::peer, value_delimiter = ',')]
    pub(crate) join: Vec<String>,

    /// Address under which peers reach this node, when it is not the one of --mesh
    #[arg(long, value_name = "ADDR:PORT", value_parser = values::advertised_address)]
    pub(crate) advertise: Option<SocketAddr>,

    /// What runs containers: processes of this host, its Docker engine, or both, with Docker for images
    /// [default: process; for `init` and `join`, both where Docker answers]
    #[arg(long, value_parser = engine_kind(), ignore_case = true, value_name = "ENGINE")]
    pub(crate) engine: Option<EngineKind>,

    /// Memory that containers may take together, e.g. 4GiB; with 0 all calls run at peers
    /// [default: three quarters
    /// of what the host's other agents leave, and more with swap]
    #[arg(long, value_name = "SIZE", value_parser = str::parse::<ByteSize>)]
    pub(crate) memory: Option<ByteSize>,

    /// A label that actions may require or prefer, such as gpu=a10; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = labels::label, value_delimiter = ',')]
    pub(crate) label: Vec<String>,
    /// Keep this node, or a share of its memory, for the actions that ask for a label: gpu=a10,
    /// namespace=shop, or concurrent:50% for those with a --concurrency above 1
    #[arg(long, value_name = "LABEL[:SHARE]")]
    pub(crate) dedicated: Option<String>,
    /// Threads that carry activations and messages [default: half of the host's cores; the other
    /// half is for the actions]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<usize>,

    /// File for the node's history: what it granted, ran, paused and removed, one JSON object a
    /// line, to be judged by the protocol's invariants
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,

    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE", env = "EMBERMESH_CONFIG", value_parser = values::path_or_nothing())]
    pub(crate) config: Option<PathBuf>,

    /// The mesh's name: nodes of another one are ignored [default: embermesh]
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,

    /// Allow an open mesh off loopback: whoever reaches its addresses can run code on this machine
    #[arg(long)]
    pub(crate) insecure: bool,

    /// Never start as an open node: exit 2 if the data folder has no credentials
    #[arg(long)]
    pub(crate) secured: bool,

    /// Let any client of the API inject faults (see `embermesh chaos inject`); never use in production
    #[arg(long)]
    pub(crate) enable_fault_injection: bool,

    /// Seed that decides which datagrams are lost or duplicated, with --enable-fault-injection
    /// [default: any; the log tells it]
    #[arg(long, value_name = "N", requires = "enable_fault_injection")]
    pub(crate) fault_seed: Option<u64>,

    /// Shut down when standard input closes; for agents that run as child processes
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,

    /// Detach from the terminal: for agents that `init` and `join` start
    #[arg(long, hide = true)]
    pub(crate) new_session: bool,

    /// How log lines are written [default: text]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    #[arg(skip)]
    pub(crate) policies: Policies,
}

// The options that `init` and `join` share.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("mesh", |arg| arg.help("Address for the peers, UDP and TCP [default: this host's, port 7411]")))]
#[command(mut_arg("api", |arg| arg.help("Address of the API for users [default: that of --mesh, port 3233]")))]
// Their nodes are always secured.
#[command(mut_arg("secured", |arg| arg.hide(true)))]
pub(crate) struct LaunchArgs {
    /// Run the node in this process instead of as a service, e.g. in a container
    #[arg(long)]
    pub(crate) foreground: bool,

    #[command(flatten)]
    pub(crate) agent: AgentArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// Parses `--engine`, which takes the same names as `engine.kind` in the configuration.
pub(super) fn engine_kind() -> impl TypedValueParser<Value = EngineKind> {
    engine_among(&["process", "docker", "both"])
}

pub(super) fn engine_among(names: &[&'static str]) -> impl TypedValueParser<Value = EngineKind> + use<> {
    PossibleValuesParser::new(names).try_map(|name| EngineKind::deserialize(toml::Value::from(name.to_lowercase())))
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Starts agents as processes of their own on loopback, shows each promise of the mesh at work,
measures it, and leaves nothing running. Exits 1 when a step did not really happen.

Examples:
  embermesh demo
  embermesh demo --ui
  embermesh demo --docker
  embermesh demo --json
  embermesh demo --keep")]
pub(crate) struct DemoArgs {
    /// Print the figures as one JSON object
    #[arg(long)]
    pub(crate) json: bool,

    /// Run the containers on this host's Docker engine; images are made of this program, no registry
    /// is asked
    #[arg(long)]
    pub(crate) docker: bool,

    /// Leave the mesh up and print how to talk to it
    #[arg(long)]
    pub(crate) keep: bool,

    /// Keep a mesh under load until Ctrl-C instead, and print the address of its live page
    #[arg(long, conflicts_with_all = ["keep", "replay", "json"])]
    pub(crate) ui: bool,

    /// How many nodes, 3 to 16
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(3..=16))]
    pub(crate) nodes: u32,

    /// Play a trace of calls instead, and print the containers, memory and waiting that they cost
    #[arg(long, value_name = "FILE", conflicts_with_all = ["keep", "nodes"])]
    pub(crate) replay: Option<PathBuf>,
}
