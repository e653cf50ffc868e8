//! Makes a command's client. Address, key and CA each come from an option, else the environment, else this host's node.

use std::net::SocketAddr;

use embermesh_host::data_dir::is_secured;
use embermesh_host::local_nodes::{self, LocalNode};
use embermesh_node::security::api_keys::host_key;
use embermesh_types::text;

use super::CommandError;
use crate::cli::TargetArgs;
use crate::client::credentials::{Credentials, authorization, trusting_ca, trusting_host};
use crate::client::{BaseUrl, Client, ClientError, DEFAULT_API};
use crate::{host_node, interfaces};

/// The variables that stand in for options.
#[derive(Debug, Default)]
pub(super) struct Environment {
    pub(super) api: Option<String>,
    pub(super) auth: Option<String>,
    pub(super) ca: Option<String>,
}

/// A value, and where it came from.
struct Setting {
    source: &'static str,
    value: String,
}

impl Environment {
    pub(super) fn of_process() -> Self {
        let [api, auth, ca] = ["EMBERMESH_API", "EMBERMESH_AUTH", "EMBERMESH_CA"].map(|name| std::env::var(name).ok());
        Self { api, auth, ca }
    }
}

impl Setting {
    /// An empty variable counts as unset. An empty option is kept, so that `--auth "$UNSET"` is an error.
    fn choose(option: (&'static str, &Option<String>), variable: (&'static str, &Option<String>)) -> Option<Self> {
        let [option, variable] = [option, variable]
            .map(|(source, value)| Some(Self { source, value: text::unquoted(value.as_ref()?.trim()).to_owned() }));
        option.or(variable.filter(|variable| !variable.value.is_empty()))
    }

    fn parse<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, CommandError> {
        parse(&self.value).map_err(|why| CommandError::Usage(format!("{}: {why}", self.source)))
    }
}

pub(super) fn client(
    target: &TargetArgs,
    environment: &Environment,
    takes_node_out: bool,
) -> Result<Client, CommandError> {
    let api = Setting::choose(("--api", &target.api), ("EMBERMESH_API", &environment.api))
        .map_or_else(|| own_api(takes_node_out), Ok)?;
    let auth = Setting::choose(("--auth", &target.auth), ("EMBERMESH_AUTH", &environment.auth));
    let ca = Setting::choose(("--ca", &target.ca), ("EMBERMESH_CA", &environment.ca));

    let mut base: BaseUrl = api.parse(str::parse)?;
    let secured: Vec<_> = local_nodes::running().into_iter().filter(|node| is_secured(&node.data_dir)).collect();
    let is_local = base.ip().is_some_and(|ip| is_this_host((ip, base.port()).into()));
    let has_address = |node: &LocalNode| base.ip() == Some(node.api.ip()) || is_local && node.api_on_all_addresses;
    let own = secured.iter().find(|node| node.api.port() == base.port() && has_address(node));
    if !api.value.contains("://") && (ca.is_some() && own.is_none() || auth.is_some() && !is_local) {
        base = base.with_tls();
    }

    let mut credentials = Credentials::default();
    if base.has_tls() {
        let data_dir = own.or(secured.first()).map(|node| node.data_dir.as_path());
        credentials.tls = ca.map_or_else(|| Ok(trusting_host(data_dir)), |ca| ca.parse(trusting_ca))?;
    }
    let given = auth.map(|auth| auth.parse(authorization)).transpose()?;
    credentials.authorization = match (given, own) {
        (Some(key), _) if base.has_tls() => Some(key),
        (given, Some(node)) => {
            base = pinned(base, node)?;
            Some(given.map_or_else(|| own_key(node)?.parse(authorization), Ok)?)
        }
        // Anybody may listen at any other address, also on this host.
        (_, None) => None,
    };
    if target.ca.is_some() && !base.has_tls() {
        eprintln!("note: --ca is ignored: {base} is called without TLS");
    }
    if target.auth.is_some() && credentials.authorization.is_none() {
        eprintln!("note: --auth is ignored: a key is sent only with TLS, or to this user's own secured node");
    }
    Ok(Client::with_credentials(base, target.request_timeout, credentials))
}

fn is_this_host(address: SocketAddr) -> bool {
    address.ip().is_loopback() || interfaces::towards(&address.to_string()).is_ok_and(|source| source == address.ip())
}

fn own_api(takes_node_out: bool) -> Result<Setting, CommandError> {
    let node = host_node::find(takes_node_out).map_err(CommandError::Usage)?;
    let value = node.map_or_else(|| DEFAULT_API.replace("http://", ""), |node| node.api.to_string());
    Ok(Setting { source: "this host's node", value })
}

/// The address that the node is known to hold. `localhost` may resolve to another one, where another user could listen.
fn pinned(base: BaseUrl, node: &LocalNode) -> Result<BaseUrl, CommandError> {
    // Until the node serves, its port may belong to another process.
    if !node.serving {
        let cause = format!("node {} is still starting", node.node_id);
        let error = ClientError::Connect { base: base.to_string(), cause, refused: true };
        return Err(CommandError::Hinted(error, "try again in a moment".to_owned()));
    }
    // With TLS the certificate proves who listens, and it may have only the name.
    Ok(if base.has_tls() { base } else { base.with_address(node.api) })
}

fn own_key(node: &LocalNode) -> Result<Setting, CommandError> {
    let value = host_key::read(&node.data_dir).map_err(|error| CommandError::Input(error.to_string()))?;
    Ok(Setting { source: "the host's key", value })
}
