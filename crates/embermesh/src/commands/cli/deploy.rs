//! Options of `embermesh deploy`.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::BoolishValueParser;
use embermesh_types::ports::{self, Endpoint};
use embermesh_types::service;

use super::action::SettingsArgs;
use super::values::{self, ActionName, OrNone};
use crate::commands::compose::is_compose_file;

const DEPLOY_EXAMPLES: &str = "\
One container of the new revision is started while the old revision serves. If its code does not
load, it is not deployed. Otherwise that container takes the first call. Settings that are not given
stay as they are, as with `action update`.

With --run, or with --image and --port, the action is a service: an ordinary HTTP server, which
every agent with --ingress serves by its host name. A new service has a --concurrency of 80.

A Compose file becomes a stack: one service whose members run together on one node.

A folder's embermesh-app.toml may have these options, as in `memory = 512`. Inside such a folder,
FILE|FOLDER may be left out.

Examples:
  embermesh deploy hello.py
  embermesh deploy ./cart --name shop/cart --install --secret DB_PASSWORD
  embermesh deploy . --watch
  embermesh deploy . --exclude '*.sql' --list
  embermesh deploy ./api --run 'uvicorn app:app --port $PORT' --host api.example.org --public
  embermesh deploy shop --image shop:3 --port 8080
  embermesh deploy ./gitea/compose.yml --host git.example.org --publish 2222:server:22";

#[derive(Debug, Clone, Args)]
#[command(after_help = DEPLOY_EXAMPLES, mut_arg("sequence", |arg| arg.hide(true)))]
pub(crate) struct DeployArgs {
    /// The code, as for `action create`; a Compose file; or the name of a service that runs an image
    #[arg(value_name = "FILE|FOLDER")]
    pub(crate) file: String,

    /// The action [default: the name of the file or folder]. It is needed to replace one that was deployed from another
    /// project, or to change a service's kind
    #[arg(short, long)]
    pub(crate) name: Option<ActionName>,

    /// The name in the app's file
    #[arg(long, hide = true)]
    pub(crate) default_name: Option<ActionName>,

    /// An option that comes from the app's file, and that a worker from the same folder does not share
    #[arg(long, hide = true)]
    pub(crate) server_key: Vec<String>,

    /// Deploy again after each save, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,

    /// Let each node pull the image by its name, instead of uploading it from your Docker
    #[arg(long)]
    pub(crate) no_upload: bool,

    /// Add the project's modules, with your pip, uv or npm. Later deployments do so too, until --install=no
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true, conflicts_with = "image")]
    pub(crate) install: Option<bool>,

    /// Like --install, without the modules that an earlier command has cached
    #[arg(long, conflicts_with = "image")]
    pub(crate) reinstall: bool,

    /// Go on although data may be lost: without a snapshot of the volume, dropping a database file outside it, or giving a
    /// stack's member another volume
    #[arg(long)]
    pub(crate) force: bool,

    /// Only show the plan for a Compose file: members, data, ports, and what is refused. It needs no node
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Only list the files that would be packed
    #[arg(long, conflicts_with = "watch")]
    pub(crate) list: bool,

    #[command(flatten)]
    pub(crate) pack: PackArgs,

    #[command(flatten)]
    pub(crate) settings: SettingsArgs,

    #[command(flatten)]
    pub(crate) service: ServiceArgs,

    #[command(flatten)]
    pub(crate) compose: ComposeArgs,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Compose files")]
pub(crate) struct ComposeArgs {
    /// Also run the services of this profile. May be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) profile: Vec<String>,

    /// A further Compose file, as with Compose's second -f. May be repeated
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) r#override: Vec<PathBuf>,
}

/// A value of `--host`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Host {
    pub(crate) name: String,
    /// `None` for the main port.
    pub(crate) at: Option<Endpoint>,
}

/// A value of `--publish`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Publication {
    pub(crate) port: u16,
    pub(crate) at: Option<Endpoint>,
}

/// What is packed of a folder.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[group(requires = "file")]
pub(crate) struct PackArgs {
    /// Leave out of the folder what this matches, like a line of its .embermeshignore. `!PATTERN` packs a secret, or
    /// what git ignores. May be repeated
    #[arg(long, value_name = "PATTERN")]
    pub(crate) exclude: Vec<String>,

    /// Pack the targets of links that lead out of the folder
    #[arg(long)]
    pub(crate) follow_links: bool,

    /// Pack the folder even if it is your home folder
    #[arg(long)]
    pub(crate) allow_home: bool,

    /// The service's commands. What they name is packed although git ignores it.
    #[arg(skip)]
    pub(crate) commands: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Services")]
#[group(conflicts_with_all = ["kind", "main"])]
pub(crate) struct ServiceArgs {
    /// The shell command that starts a server on $PORT, or a worker, in the folder. For an image it replaces the entry point, or only
    /// the arguments if it begins with `-`; `none` undoes that
    #[arg(long, value_name = "COMMAND")]
    pub(crate) run: Option<String>,
    /// The port on which the server listens in its container; or `none`. Further ones get host names of their own. In a stack,
    /// write MEMBER:PORT
    #[arg(long, value_name = "PORT,…", value_delimiter = ',', value_parser = port_or_none)]
    pub(crate) port: Vec<OrNone<Endpoint>>,

    /// Its host names, in place of those so far; or `none`. NAME=PORT leads to a further port. May be repeated
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = host_or_none)]
    pub(crate) host: Vec<OrNone<Host>>,

    /// TCP ports that every node with an ingress opens to anybody, in place of those so far; or `none`. 2222:22 leads to its port
    /// 22. An administrator grants them with `limits set --ports`
    #[arg(long, value_name = "PUBLIC[:PORT],…", value_delimiter = ',', value_parser = publication_or_none)]
    pub(crate) publish: Vec<OrNone<Publication>>,

    /// A path that answers 2xx once the server is ready, or with --tcp a command that then succeeds; or `none` [for a new
    /// service: / below 500]
    #[arg(long, value_name = "PATH", value_parser = text_or_none)]
    pub(crate) ready: Option<OrNone<String>>,
    /// A path for monitors, which the nodes answer without waking the server; or `none`
    #[arg(long, value_name = "PATH", value_parser = path_or_none)]
    pub(crate) health: Option<OrNone<String>>,
    /// Let anybody call it without a key
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) public: Option<bool>,
    /// The server speaks HTTP/2 without TLS, as for gRPC
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) h2c: Option<bool>,
    /// Never freeze it. If its node needs the room, it is removed instead
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) no_pause: Option<bool>,
    /// How long it may take to end after its SIGTERM, from 1s to 10m [for a new service: 10s]
    #[arg(long, value_name = "MS", value_parser = embermesh_types::quantity::milliseconds)]
    pub(crate) stop_timeout: Option<u64>,
    /// Which clients stay with one container [for a new service: auto, those that get a cookie or an MCP session]
    #[arg(long, value_name = "auto|always|never", value_parser = sticky)]
    pub(crate) sticky: Option<OrNone<bool>>,
    /// Keep a folder: this path of an image, which may be repeated. A command gives none, and finds it in $EMBERMESH_VOLUME
    #[arg(long, value_name = "PATH", num_args = 0..=1, value_parser = embermesh_types::volume::path)]
    pub(crate) volume: Option<Vec<String>>,
    /// What it writes outside a --volume may be dropped at any time, also a database file or an image's own VOLUME
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) disposable: Option<bool>,
    /// The most that the volume may hold [for a new one: 10GiB]
    #[arg(long, value_name = "SIZE", value_parser = embermesh_types::quantity::megabytes)]
    pub(crate) volume_size: Option<u64>,
    /// If its node is lost, also fail over to a copy that lacks the writes of up to this time, such as 1m [for a new one: 0]
    #[arg(long, value_name = "MS", value_parser = embermesh_types::quantity::milliseconds)]
    pub(crate) accept_loss: Option<u64>,
    /// The server speaks any protocol on --port, as a database does. Its namespace reaches it at NAME.internal
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) tcp: Option<bool>,
    /// The program has no port. All of its --instances run, by default one
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) worker: Option<bool>,
    /// Keep the server running like a worker, for the timers inside it
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) always_on: Option<bool>,
    /// A command that runs once in each deployment before the new version starts, such as a migration; or `none`
    #[arg(long, value_name = "COMMAND", value_parser = text_or_none)]
    pub(crate) release: Option<OrNone<String>>,
    /// How long that may take, from 1s to 1h [for a new one: 5m]
    #[arg(long, value_name = "MS", value_parser = embermesh_types::quantity::milliseconds)]
    pub(crate) release_timeout: Option<u64>,
}

impl DeployArgs {
    pub(crate) fn names_compose_file(&self) -> bool {
        let SettingsArgs { kind, image, main, .. } = &self.settings;
        kind.is_none() && image.is_none() && main.is_none() && is_compose_file(self.file.as_ref())
    }

    /// Whether the option has its value from a settings file that describes a server.
    pub(crate) fn is_of_file(&self, option: &str) -> bool {
        self.server_key.iter().any(|key| key == option)
    }

    /// For a worker, which takes the file's other settings, such as the variables. Its `run` depends on the Procfile too.
    pub(crate) fn drop_server_keys(&mut self) {
        let Self { server_key, settings, service, .. } = self;
        for key in server_key {
            match &**key {
                "always-on" => service.always_on = None,
                "concurrency" => settings.concurrency = None,
                "h2c" => service.h2c = None,
                "health" => service.health = None,
                "host" => service.host.clear(),
                "instances" => settings.instances = None,
                "min-warm" => settings.min_warm = None,
                "port" => service.port.clear(),
                "publish" => service.publish.clear(),
                "public" => service.public = None,
                "ready" => service.ready = None,
                "release" => service.release = None,
                "release-timeout" => service.release_timeout = None,
                "sticky" => service.sticky = None,
                "tcp" => service.tcp = None,
                "worker" => service.worker = None,
                _ => {}
            }
        }
    }
}

impl PackArgs {
    /// Also excludes those of the files that lie in the folder.
    pub(crate) fn without(&self, files: &[PathBuf], folder: &str) -> Self {
        let mut args = self.clone();
        args.exclude.extend(files.iter().filter_map(|file| pattern_of(file, folder.as_ref())));
        args
    }
}

/// The pattern that excludes the file, if it lies in the folder.
pub(super) fn pattern_of(file: &Path, folder: &Path) -> Option<String> {
    Some(format!("/{}", file.canonicalize().ok()?.strip_prefix(folder.canonicalize().ok()?).ok()?.display()))
}

fn sticky(text: &str) -> Result<OrNone<bool>, String> {
    match &*text.trim().to_ascii_lowercase() {
        "auto" => Ok(None),
        "always" | "yes" | "on" | "true" => Ok(Some(true)),
        "never" | "no" | "off" | "false" => Ok(Some(false)),
        _ => Err("give auto, always or never".to_owned()),
    }
}

fn port_or_none(text: &str) -> Result<OrNone<Endpoint>, String> {
    values::or_none(text, str::parse)
}

fn host_or_none(text: &str) -> Result<OrNone<Host>, String> {
    values::or_none(text, |text| {
        let (name, at) = text.split_once('=').map_or((text, None), |(name, at)| (name, Some(at)));
        Ok(Host { name: service::host(name)?, at: at.map(str::parse).transpose()? })
    })
}

fn publication_or_none(text: &str) -> Result<OrNone<Publication>, String> {
    values::or_none(text, |text| {
        let (port, at) = text.split_once(':').map_or((text, None), |(port, at)| (port, Some(at)));
        Ok(Publication { port: ports::number(port)?, at: at.map(str::parse).transpose()? })
    })
}

fn path_or_none(text: &str) -> Result<OrNone<String>, String> {
    values::or_none(text, service::path)
}

fn text_or_none(text: &str) -> Result<OrNone<String>, String> {
    values::or_none(text, |text| Ok(text.to_owned()))
}
