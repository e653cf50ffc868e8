//! Makes a command's client. Address, key and CA each come from an option, else the environment, else a context, else
//! this host's node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use embermesh_host::data_dir::is_secured;
use embermesh_host::local_nodes::{self, LocalNode};
use embermesh_node::security::api_keys::host_key;
use embermesh_types::mesh_api::Addresses;
use embermesh_types::text;
use hyper::Method;

use super::CommandError;
use super::context::file::{self, Context, Contexts};
use crate::agent::interfaces;
use crate::commands::cli::TargetArgs;
use crate::commands::client::credentials::{Credentials, authorization, trusting_ca, trusting_host};
use crate::commands::client::{BaseUrl, Client, ClientError, DEFAULT_API};
use crate::commands::host_node;

/// How long a node may take to show that it serves, when there are others.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const MOST_LEARNED: usize = 8;

/// Which node a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Any,
    /// It means something else at another node, so only the first address counts.
    First,
    /// It takes the node out, so that must be named beyond doubt.
    Named,
    /// It takes all nodes out, through any of them.
    All,
}

/// The variables that stand in for options.
#[derive(Debug, Default)]
pub(super) struct Environment {
    pub(super) api: Option<String>,
    pub(super) auth: Option<String>,
    pub(super) ca: Option<String>,
    pub(super) context: Option<String>,
    pub(super) contexts_file: Option<PathBuf>,
}

/// A value, and where it came from.
pub(super) struct Setting {
    pub(super) source: &'static str,
    pub(super) value: String,
}

pub(super) struct Settings {
    pub(super) api: Option<Setting>,
    pub(super) auth: Option<Setting>,
    pub(super) ca: Option<Setting>,
}

impl Environment {
    pub(super) fn of_process() -> Self {
        let [api, auth, ca, context] = ["EMBERMESH_API", "EMBERMESH_AUTH", "EMBERMESH_CA", "EMBERMESH_CONTEXT"]
            .map(|name| std::env::var(name).ok());
        Self { api, auth, ca, context, contexts_file: file::standard_path() }
    }
}

impl Setting {
    /// An empty variable counts as unset. An empty option is kept, so that `--auth "$UNSET"` is an error.
    fn choose(option: (&'static str, &Option<String>), variable: (&'static str, &Option<String>)) -> Option<Self> {
        let [option, variable] = [option, variable]
            .map(|(source, value)| Some(Self { source, value: text::unquoted(value.as_ref()?.trim()).to_owned() }));
        option.or(variable.filter(|variable| !variable.value.is_empty()))
    }

    fn saved(value: &str) -> Self {
        Self { source: "the context", value: value.to_owned() }
    }

    /// The addresses between its commas, of which there is at least one.
    pub(super) fn addresses(&self) -> Result<Vec<Self>, CommandError> {
        let all = self
            .value
            .trim_end_matches(',')
            .split(',')
            .map(|value| Self { source: self.source, value: value.trim().to_owned() });
        all.map(|address| address.parse(str::parse::<BaseUrl>).map(|_| address)).collect()
    }

    pub(super) fn parse<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, CommandError> {
        parse(&self.value).map_err(|why| CommandError::Usage(format!("{}: {why}", self.source)))
    }
}

impl Settings {
    pub(super) fn given(target: &TargetArgs, environment: &Environment) -> Self {
        Self {
            api: Setting::choose(("--api", &target.api), ("EMBERMESH_API", &environment.api)),
            auth: Setting::choose(("--auth", &target.auth), ("EMBERMESH_AUTH", &environment.auth)),
            ca: Setting::choose(("--ca", &target.ca), ("EMBERMESH_CA", &environment.ca)),
        }
    }

    /// Also returns the context whose addresses they have. Its key goes to other addresses only with `--context`.
    pub(super) fn with_context(
        target: &TargetArgs,
        environment: &Environment,
    ) -> Result<(Self, Option<(String, Context)>), CommandError> {
        let is_named = target.context.is_some();
        let given =
            if is_named { Self::given(target, &Environment::default()) } else { Self::given(target, environment) };
        if given.api.is_some() && !is_named {
            return Ok((given, None));
        }
        let mut all = environment.contexts_file.as_deref().map(Contexts::load).transpose()?.unwrap_or_default();
        let name = Setting::choose(("--context", &target.context), ("EMBERMESH_CONTEXT", &environment.context));
        let Some(name) = name.map(|name| name.value).or(all.current.take()) else { return Ok((given, None)) };
        let context = all.named(&name)?;
        let [api, auth, ca] = [Some(&*context.api), context.auth.as_deref(), context.ca.as_deref()]
            .map(|value| value.map(Setting::saved));
        let used = given.api.is_none().then(|| (name, context.clone()));
        Ok((Self { api: given.api.or(api), auth: given.auth.or(auth), ca: given.ca.or(ca) }, used))
    }
}

pub(super) async fn client(
    target: &TargetArgs,
    environment: &Environment,
    reach: Reach,
) -> Result<Client, CommandError> {
    let (settings, context) = Settings::with_context(target, environment)?;
    let given = match &settings.api {
        Some(api) => api.addresses()?,
        None => vec![own_api(matches!(reach, Reach::Named | Reach::All))?],
    };
    let client_at = |api: &Setting| client_of_node(target, api, &settings);
    if reach == Reach::First || given.len() == 1 && context.is_none() {
        return client_at(&given[0]);
    } else if reach == Reach::Named {
        return Err(CommandError::Usage(
            "it is not clear which node of the mesh is meant: give --node, or one --api".to_owned(),
        ));
    }
    // A node on this host has no client while it starts.
    let mut nodes: Vec<_> = given.iter().flat_map(client_at).collect();
    let add = |nodes: &mut Vec<Client>, urls: &[String]| {
        let new: Vec<_> = urls.iter().filter(|url| nodes.iter().all(|node| node.url("") != **url)).collect();
        nodes.extend(new.into_iter().flat_map(|url| client_at(&Setting::saved(url))));
    };
    add(&mut nodes, context.as_ref().map_or(&[], |(_, context)| &context.learned));
    let learned = put_answering_first(&mut nodes).await;
    add(&mut nodes, &learned);
    if let (Some((name, context)), Some(file)) = (context, &environment.contexts_file) {
        remember(file, &name, &context, learned);
    }
    Client::of_any(nodes).map_or_else(|| client_at(&given[0]), Ok)
}

/// Asks before the command does, since a call to a node that hangs could not be repeated. Returns the URLs that the
/// answering node knows.
async fn put_answering_first(nodes: &mut [Client]) -> Vec<String> {
    for _ in 0..nodes.len() {
        match nodes[0].send(Method::GET, "/mesh/v1/addresses", None::<&()>, CHECK_TIMEOUT).await {
            Ok(answer) if answer.status.is_server_error() => {}
            Ok(answer) => {
                let Addresses { own, others } = answer.parse().unwrap_or_default();
                // Through a tunnel, loopback is another host.
                let is_direct = nodes[0].url("").replace("//localhost:", "//127.0.0.1:").ends_with(&own);
                let addresses: BTreeSet<SocketAddr> =
                    others.iter().chain([&own]).flat_map(|address| address.parse()).collect();
                let usable = addresses.into_iter().filter(|address| is_direct || !address.ip().is_loopback());
                return usable.take(MOST_LEARNED).map(|address| nodes[0].of_peer(address).url("")).collect();
            }
            Err(error) if nodes.len() > 1 => eprintln!("note: {error}"),
            Err(_) => {}
        }
        nodes.rotate_left(1);
    }
    Vec::new()
}

/// Earlier addresses go, because one may be that of an ejected node.
fn remember(file: &Path, name: &str, context: &Context, learned: Vec<String>) {
    if learned.is_empty() || learned == context.learned {
        return;
    }
    let save = |all: &mut Contexts| {
        let saved = all.named(name)?;
        if saved.api == context.api {
            saved.learned = learned;
        }
        Ok(())
    };
    // The file may be read-only.
    Contexts::change(file, save).ok();
}

fn client_of_node(target: &TargetArgs, api: &Setting, settings: &Settings) -> Result<Client, CommandError> {
    let (auth, ca) = (settings.auth.as_ref(), settings.ca.as_ref());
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

pub(super) fn is_this_host(address: SocketAddr) -> bool {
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
