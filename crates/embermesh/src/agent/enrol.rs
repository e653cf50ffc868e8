//! `init`, `join` and `restore`: each gives the data folder its credentials, and then starts the node.

mod whole;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, anyhow, ensure};
use embermesh_engine::HostSwap;
use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::{DataDir, is_secured};
use embermesh_host::local_nodes::running_on;
use embermesh_host::names;
use embermesh_node::config::NodeConfig;
use embermesh_node::config::address::MESH_PORT;
use embermesh_node::peers::net::HostNet;
use embermesh_node::security::api_keys;
use embermesh_node::security::trust::enrol::{Enrolment, cluster_of, enrolled, member_mark};
use embermesh_node::security::trust::views::Backup;
use embermesh_node::security::trust::{Token, TrustError};
use embermesh_types::text;
use serde_json::{Value, json};

use crate::agent::settings::Settings;
use crate::agent::{confinement, launch, membership, restoration, settings, swap};
use crate::commands::cli::trust::{EnrolCommand, InitArgs, JoinArgs, RestoreArgs};
use crate::commands::cli::{Format, LaunchArgs, TargetArgs};
use crate::commands::output::{utc, with_causes};
use crate::commands::question;
use crate::commands::secret_file::SecretFile;
use crate::commands::{CommandError, Exit};

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A node that can start, and what to tell its user.
struct Ready {
    settings: Settings,
    text: String,
    json: Value,
}

impl Ready {
    fn new(settings: Settings, news: &str) -> Self {
        let config = &settings.config;
        let (node_id, cluster) = (&config.node.id, &config.node.cluster);
        let json = json!({"node_id": node_id, "cluster": cluster, "address": config.listen.advertised()});
        Self { text: format!("Node {node_id} {news} the mesh `{cluster}`."), json, settings }
    }

    fn of_member(settings: Settings) -> Self {
        let folder = &settings.config.node.data_dir;
        if !settings::are_saved(folder) {
            let file = settings::saved_file(folder);
            eprintln!("warning: {} is missing or empty: give the settings that it had again", file.display());
        }
        Self::new(settings, "is already a member of")
    }
}

/// A mistake that no retry mends.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Usage(String);

pub(crate) fn run(command: &EnrolCommand, target: &TargetArgs) -> ExitCode {
    let started = |ready: anyhow::Result<Ready>| start(ready?, command.launch(), target.format);
    let ended = match command {
        EnrolCommand::Init(args) => started(init(args)),
        EnrolCommand::Join(args) => started(join(args)),
        EnrolCommand::Restore(args) => match &args.password_file {
            Some(password_file) => whole::restore(args, password_file, target),
            None => started(restore(args)),
        },
    };
    ended.unwrap_or_else(|error| {
        eprintln!("error: {}", with_causes(&error));
        exit_of(&error).into()
    })
}

/// The command with which a host joins at that address.
pub(crate) fn join_line(address: SocketAddr, token: &str) -> String {
    match address {
        SocketAddr::V4(_) if address.port() == MESH_PORT => format!("embermesh join {} {token}", address.ip()),
        SocketAddr::V4(_) => format!("embermesh join {address} {token}"),
        SocketAddr::V6(_) => format!("embermesh join '{address}' {token}"),
    }
}

fn exit_of(error: &anyhow::Error) -> Exit {
    match error.downcast_ref() {
        Some(TrustError::Unreachable { .. } | TrustError::NotReached { .. } | TrustError::IssuerMissesUdp { .. }) => {
            Exit::Unavailable
        }
        Some(TrustError::OtherFamily { .. }) => Exit::Usage,
        Some(TrustError::Refused { .. } | TrustError::Untrusted { .. }) => Exit::NotAuthorised,
        _ if error.is::<Usage>() => Exit::Usage,
        _ => error.downcast_ref().map_or(Exit::Failure, CommandError::exit),
    }
}

fn start(Ready { settings, text, json }: Ready, args: &LaunchArgs, format: Format) -> anyhow::Result<ExitCode> {
    // Printed first: the API key is shown only once, even if the node does not start.
    writeln!(io::stdout(), "{}", if format == Format::Json { json.to_string() } else { text }).ok();
    start_node(settings, args, format)
}

fn start_node(settings: Settings, args: &LaunchArgs, format: Format) -> anyhow::Result<ExitCode> {
    let config = &settings.config;
    for warning in settings::warnings(&config.node.data_dir, &args.agent) {
        eprintln!("warning: {warning}");
    }
    if let Some(window) = enrolled(&config.node.data_dir)?.and_then(|folder| folder.plaintext)
        && wall_ms() < window.until_ms()
    {
        eprintln!(
            "note: the nodes of the open mesh have until {} to join, and are refused afterwards. Until then anybody can get in \
             through them; `embermesh trust seal` ends that at once",
            utc(window.until_ms())
        );
    }
    if let Err(error) = membership::remember(&config.node.data_dir) {
        eprintln!("warning: {}", with_causes(&error));
    }
    let may_swap = config.engine.swap.is_none_or(|size| size.as_mb() > 0);
    if may_swap && HostSwap::read().total_mb == 0 {
        eprintln!("note: {}. {}", swap::NO_SWAP, swap::SET_UP);
    } else if let Some(why) = swap::why_unused(&config.engine, &config.node.data_dir) {
        eprintln!("note: {why}");
    } else if let Some(exposure) = swap::exposure().filter(|_| may_swap) {
        eprintln!("note: {exposure}. To prevent that, {}", swap::mend_of_exposure());
    }
    if args.foreground {
        return Ok(launch::foreground(settings, args));
    }
    let notice = launch::background(&settings)?;
    match format {
        Format::Json => eprintln!("{notice}"),
        Format::Table => drop(writeln!(io::stdout(), "{notice}")),
    }
    if running_on(&config.node.data_dir).is_some_and(|node| node.serving && !node.confined) {
        eprintln!(
            "warning: {}: `embermesh doctor` shows the cause and how to fix it",
            confinement::consequence(config)
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn init(args: &InitArgs) -> anyhow::Result<Ready> {
    let settings = launch::plan(&args.launch, None, None)?;
    let config = &settings.config;
    if is_secured(&config.node.data_dir) {
        if args.token_file.is_some() || args.terms.are_given() {
            eprintln!("note: `init` makes no token on a member, so --token-file, --uses and --ttl are ignored");
        }
        let mut ready = Ready::of_member(settings);
        ready.text += " `embermesh token` invites another host.";
        return Ok(ready);
    }
    let folder = open_folder(config)?;
    let was_member = member_mark(folder.path()).exists();
    let prepare = |path| SecretFile::prepare(path).with_context(|| format!("{} can't be written", path.display()));
    let token_file = args.token_file.as_deref().map(prepare).transpose()?;
    let (keys, api_key) = api_keys::first(&config.node.id, wall_ms())?;
    let token = Enrolment { config, folder: &folder, now_ms: wall_ms() }.init(keys, args.terms.into())?;
    let made = enrolled(folder.path())?.context("the new credentials are gone")?;
    if was_member {
        eprintln!(
            "warning: this node was a member of a mesh, but its credentials in {} were lost. This is a NEW mesh, which \
             the former members and API keys can't use",
            folder.path().display()
        );
    } else if folder.store_file().exists() && made.plaintext.is_none() {
        eprintln!("note: the data folder knows no peers, so nodes of its former mesh are refused until they join");
    }
    let ca_pin = made.ca_pin.to_string();
    let mut ready = Ready::new(settings, "has made");
    let line = match token_file {
        Some(file) => {
            file.write(token.token.as_bytes()).context("the token was not saved: `embermesh token` makes another")?;
            join_line(token.address, "--token-file FILE")
        }
        None => join_line(token.address, &token.token),
    };
    if args.launch.foreground && launch::output_is_a_containers_log() {
        ready.text += &format!(
            " This output is a container's log, so it has no secrets. In the container, `embermesh token` invites a host, \
             and `embermesh key create guest --rights administer` makes a key for other clients.\n\n  CA pin:  {ca_pin}\n"
        );
    } else {
        ready.text += &format!(
            " To add a host, run this there before {}:\n\n  {line}\n\n\
             The token admits {} node(s); `embermesh token` makes more.\n\
             Commands on a member's host need no key. Other clients need this one, which is shown only now:\n\n  \
             API key: {api_key}\n  CA pin:  {ca_pin}\n",
            utc(token.expires_ms),
            token.uses
        );
        if args.token_file.is_none() {
            ready.json["token"] = json!(token.token);
        }
        ready.json["api_key"] = json!(api_key);
    }
    ready.json["ca_pin"] = json!(ca_pin);
    Ok(ready)
}

fn join(args: &JoinArgs) -> anyhow::Result<Ready> {
    let data_dir = settings::resolve(&args.launch.agent)?.node.data_dir;
    if let Some(folder) = enrolled(&data_dir)? {
        // A member starts without its token or its issuer. A new token may be meant to end an ejection.
        let is_given = args.token.is_some() && !args.launch.foreground;
        if read_token(args).map_or(is_given, |token| Some(token.id()) != folder.joined_with) {
            ensure!(
                running_on(&data_dir).is_none(),
                "this host's node has joined a mesh already, and runs: to use a new token, stop it with `embermesh leave`"
            );
            if !args.launch.foreground {
                return join_patiently(args);
            }
            match join_once(args) {
                Err(error) => {
                    eprintln!("note: the new token was not used: {}", with_causes(&error));
                }
                outcome => return outcome,
            }
        }
        return Ok(Ready::of_member(launch::plan(&args.launch, Some(&args.issuer), Some(&args.issuer))?));
    }
    join_patiently(args)
}

fn join_patiently(args: &JoinArgs) -> anyhow::Result<Ready> {
    let (began, mut told) = (Instant::now(), String::new());
    loop {
        let may_pass = |error: &anyhow::Error| matches!(exit_of(error), Exit::Unavailable | Exit::Failure);
        match join_once(args) {
            Err(error) if may_pass(&error) && began.elapsed() < args.wait.unwrap_or_default() => {
                if std::mem::replace(&mut told, with_causes(&error)) != told {
                    eprintln!("waiting: {told}");
                }
                thread::sleep(RETRY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}

fn join_once(args: &JoinArgs) -> anyhow::Result<Ready> {
    let token = read_token(args)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // An issuer that has answered at one address says more than its silence at another.
    let (mut silence, mut mismatch) = (anyhow!("{} has no address", args.issuer), None);
    let addresses = names::resolve_blocking(&args.issuer);
    for at in addresses.with_context(|| format!("`{}` can't be resolved: check the name", args.issuer))? {
        let found = launch::plan(&args.launch, Some(&args.issuer), Some(&at.to_string()))
            .and_then(|settings| Ok((settings, runtime.block_on(cluster_of(&HostNet, at, &token))?)));
        match found {
            Ok((mut settings, cluster)) => {
                take_cluster(&mut settings.config, cluster);
                match runtime.block_on(join_at(at, &token, &settings.config, args)) {
                    // The name may also have an address of the mesh's family.
                    Err(error) if matches!(error.downcast_ref(), Some(TrustError::OtherFamily { .. })) => {
                        mismatch = Some(error);
                    }
                    joined => return joined.map(|()| Ready::new(settings, "has joined")),
                }
            }
            Err(error) => silence = error,
        }
    }
    Err(mismatch.unwrap_or(silence))
}

async fn join_at(at: SocketAddr, token: &Token, config: &NodeConfig, args: &JoinArgs) -> anyhow::Result<()> {
    let enrolment = Enrolment { config, folder: &open_folder(config)?, now_ms: wall_ms() };
    if args.no_check {
        enrolment.join(&HostNet, at, token).await?;
    } else {
        enrolment.join_if_reached(&HostNet, at, token).await?;
    }
    Ok(())
}

fn read_token(args: &JoinArgs) -> anyhow::Result<Token> {
    let missing = || Usage("no token: give it after the address, in EMBERMESH_TOKEN or with --token-file".to_owned());
    let given = match &args.token_file {
        Some(path) => read_text(path)?,
        None => args.token.clone().ok_or_else(missing)?,
    };
    Ok(text::unquoted(given.trim()).parse().map_err(|why: &str| Usage(why.to_owned()))?)
}

fn restore(args: &RestoreArgs) -> anyhow::Result<Ready> {
    ensure!(!args.file.is_dir(), Usage(format!("{} is a folder: add its --password-file FILE", args.file.display())));
    let backup: Backup = serde_json::from_str(&read_text(&args.file)?).with_context(|| {
        format!("{} is not from `embermesh backup` (`import` reads the files of `export`)", args.file.display())
    })?;
    restore_identity(args, backup, true)
}

/// Without `seeks_members`, the node is the first of its mesh.
fn restore_identity(args: &RestoreArgs, backup: Backup, seeks_members: bool) -> anyhow::Result<Ready> {
    let mut settings = launch::plan(&args.launch, None, None)?;
    let config = &mut settings.config;
    take_cluster(config, backup.cluster.clone());
    eprintln!("{}", restoration::warning(&backup));
    // Without a terminal the warning has to do: a container restores unattended, and keys can be revoked again.
    ensure!(args.yes || question::goes_on() != Some(false), "nothing was restored");
    if seeks_members {
        restoration::choose_seeds(config, &backup, &args.launch.agent.join);
    }
    let folder = open_folder(config)?;
    Enrolment { config, folder: &folder, now_ms: wall_ms() }.restore(backup)?;
    let mut ready = Ready::new(settings, "is now an issuer of");
    ready.text += " If an issuer is lost, eject it and make a new backup.";
    Ok(ready)
}

fn take_cluster(config: &mut NodeConfig, cluster: String) {
    let asked = std::mem::replace(&mut config.node.cluster, cluster);
    if asked != config.node.cluster && asked != NodeConfig::default().node.cluster {
        eprintln!("note: the mesh is named `{}`, so --cluster {asked} is ignored", config.node.cluster);
    }
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    let read = fs::read(path).and_then(|bytes| text::decode(bytes).map_err(io::Error::other));
    let text = read.with_context(|| format!("{} can't be read", path.display()))?;
    ensure!(!text.trim().is_empty(), "{} is empty", path.display());
    Ok(text)
}

/// Validates the settings first, so that no token is spent on a node that can't start.
fn open_folder(config: &NodeConfig) -> anyhow::Result<DataDir> {
    launch::validate_as_secured(config).map_err(Usage)?;
    let folder = DataDir::open(&config.node.data_dir, &config.node.id, &config.node.cluster)?;
    // The enrolment must not take what a member left behind for the folder of an open node.
    if !membership::traces(&config.node.data_dir).is_empty() {
        membership::mark_folder(folder.path())?;
    }
    Ok(folder)
}
