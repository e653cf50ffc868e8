//! Assembles a node's configuration. Precedence: flag, environment, `--config`, the settings saved in the data folder,
//! default.

use std::env;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{self, Path, PathBuf};

use anyhow::Context as _;
use embermesh_engine::docker;
use embermesh_host::data_dir::{self, write_if_changed};
use embermesh_node::config::{EngineKind, ListenSection, NodeConfig, host};
use embermesh_types::text;
use toml::{Table, Value};

use crate::agent::detected::Detected;
use crate::commands::Parts;
use crate::commands::cli::AgentArgs;

/// The settings of the node in the system's data folder, as long as it has no saved ones.
const SYSTEM_FILE: &str = "/etc/embermesh/embermesh.toml";
/// The first line of saved settings. Only members have such a file, so the line must stay as released versions wrote it.
const GENERATED: &str = "# This node's settings. Restart the agent after a change.";

/// The file in which `init` and `join` save the node's settings.
pub(crate) fn saved_file(data_dir: &Path) -> PathBuf {
    data_dir.join("agent.toml")
}

/// Whether that file has any setting.
pub(crate) fn are_saved(data_dir: &Path) -> bool {
    let is_setting = |line: &str| !line.is_empty() && !line.starts_with('#');
    text::read(&saved_file(data_dir)).is_ok_and(|saved| saved.lines().map(str::trim).any(is_setting))
}

/// That file, if `init` or `join` wrote it. An open node may have one that its operator wrote.
pub(crate) fn generated_file(data_dir: &Path) -> Option<PathBuf> {
    let file = saved_file(data_dir);
    text::read(&file).is_ok_and(|saved| saved.lines().any(|line| line == GENERATED)).then_some(file)
}

/// Whether `--config` or the system's file is read.
pub(crate) fn come_from_another_file(data_dir: &Path, args: &AgentArgs) -> bool {
    given_file(args).is_some() || base_file(data_dir).is_some_and(|file| file == Path::new(SYSTEM_FILE))
}

/// A warning if the system's file has changed since saved settings took its place.
pub(crate) fn unread_file(data_dir: &Path, args: &AgentArgs) -> Option<String> {
    let (saved, changed) = (saved_file(data_dir), |file: &Path| file.metadata().ok()?.modified().ok());
    let is_shadowed = data_dir == Path::new(host::SYSTEM_DATA_DIR) && given_file(args) != Some(Path::new(SYSTEM_FILE));
    (is_shadowed && changed(SYSTEM_FILE.as_ref())? > changed(&saved)?)
        .then(|| format!("{SYSTEM_FILE} is not read, because {} exists: make the change there", saved.display()))
}

/// Warnings about the values in files and variables that other tools read differently.
pub(crate) fn warnings(data_dir: &Path, args: &AgentArgs) -> Vec<String> {
    let base = base_file(data_dir).filter(|file| Some(file.as_path()) != given_file(args));
    NodeConfig::warnings(&Vec::from_iter(base.as_deref().into_iter().chain(given_file(args))), env::vars_os())
}

/// A configuration, not yet validated, with the addresses that the host has now in place of the detected ones.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) config: NodeConfig,
    pub(crate) detected: Detected,
}

impl Settings {
    pub(crate) fn new(mut config: NodeConfig, detected: Detected) -> Self {
        detected.apply(&mut config);
        Self { config, detected }
    }
}

/// A configuration as it is written, and where its addresses come from.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) config: NodeConfig,
    pub(crate) detected: Detected,
    /// The saved addresses, or the defaults.
    pub(crate) saved: ListenSection,
    /// By a flag, a variable or `--config`.
    pub(crate) mesh_is_given: bool,
    pub(crate) api_is_given: bool,
}

/// The complete configuration with which an agent would start now, not yet validated.
pub(crate) fn resolve(args: &AgentArgs) -> anyhow::Result<NodeConfig> {
    read(args).map(|Written { config, detected, .. }| Settings::new(config, detected).config)
}

pub(crate) fn read(args: &AgentArgs) -> anyhow::Result<Written> {
    read_over(NodeConfig::default(), args)
}

/// The same for a node that is being set up. It gets both engines where Docker answers, unless one is named.
pub(crate) fn read_new(args: &AgentArgs) -> anyhow::Result<Written> {
    let written = read(args)?;
    if are_saved(&written.config.node.data_dir) || !docker::answers(&written.config.docker.socket) {
        return Ok(written);
    }
    let mut defaults = NodeConfig::default();
    defaults.engine.kind = EngineKind::Both;
    read_over(defaults, args)
}

fn read_over(defaults: NodeConfig, args: &AgentArgs) -> anyhow::Result<Written> {
    let mut saved = ListenSection::default();
    let mut config = resolve_in(defaults, &env::vars_os().collect::<Vec<_>>(), args, |base| {
        saved = base.listen.clone();
        (base.listen.mesh, base.listen.api) = (UNSET, UNSET);
    })?;
    let text = generated_file(&config.node.data_dir).and_then(|file| text::read(&file).ok());
    let mut detected = text.map(|text| Detected::read(&text, &saved)).unwrap_or_default();
    let (mesh_is_given, api_is_given) = (config.listen.mesh != UNSET, config.listen.api != UNSET);
    match mesh_is_given {
        true => detected.mesh = None,
        false => config.listen.mesh = saved.mesh,
    }
    match api_is_given {
        true => detected.api = None,
        false => config.listen.api = saved.api,
    }
    Ok(Written { config, detected, saved, mesh_is_given, api_is_given })
}

/// `adjust` may change the defaults and saved settings before the user's are applied.
fn resolve_in(
    mut base: NodeConfig,
    variables: &[(OsString, OsString)],
    args: &AgentArgs,
    adjust: impl FnOnce(&mut NodeConfig),
) -> anyhow::Result<NodeConfig> {
    base.node.data_dir = host::standard_data_dir().unwrap_or_default();
    let folder = given_over(&base, variables, args)?.node.data_dir;
    // A node keeps its id when the host gets another name.
    match data_dir::owner(&folder) {
        Some(owner) => (base.node.id, base.node.cluster) = owner,
        None => base.node.id = host::node_id(),
    }
    if let Some(file) = base_file(&folder) {
        base = base.overlay(Some(&file), std::iter::empty())?;
    }
    base.node.data_dir = folder;
    adjust(&mut base);
    given_over(&base, variables, args)
}

fn base_file(data_dir: &Path) -> Option<PathBuf> {
    let system = (data_dir == Path::new(host::SYSTEM_DATA_DIR)).then(|| PathBuf::from(SYSTEM_FILE));
    std::iter::once(saved_file(data_dir)).chain(system).find(|file| file.exists())
}

fn given_file(args: &AgentArgs) -> Option<&Path> {
    // An empty `EMBERMESH_CONFIG` names no file.
    args.config.as_deref().filter(|file| !file.as_os_str().is_empty())
}

/// Saves the settings that differ from the defaults, so that `embermesh agent` starts the same node again.
pub(crate) fn save(Settings { config, detected }: &Settings) -> anyhow::Result<()> {
    let mut config = config.clone();
    let NodeConfig { node, listen, services, .. } = &mut config;
    listen.mesh.set_ip(detected.mesh.unwrap_or(listen.mesh.ip()));
    listen.api.set_ip(detected.api.unwrap_or(listen.api.ip()));
    let files = [&mut node.history, &mut listen.tls_cert, &mut listen.tls_key, &mut services.certificates];
    for file in files.into_iter().flatten() {
        *file = path::absolute(&*file)?;
    }
    // A member has no use for this leftover of an open past.
    config.listen.insecure = false;
    // The folder may be moved.
    let file = saved_file(&std::mem::take(&mut config.node.data_dir));
    let removed = removed_from(&file, &config);
    let mut defaults = NodeConfig::default();
    // These are always saved: their defaults depend on the environment and on the command.
    (defaults.docker.socket, defaults.listen.mesh, defaults.listen.api) = (PathBuf::new(), UNSET, UNSET);
    let mut table = Table::try_from(config)?;
    remove_equal(&mut table, &Table::try_from(defaults)?);
    let text = format!("{GENERATED}\n{}{table}", detected.comment());
    write_if_changed(&file, text.as_bytes()).with_context(|| format!("{} can't be written", file.display()))?;
    removed.iter().for_each(|note| eprintln!("{note}"));
    Ok(())
}

/// Notes on what the saved settings lose when `config` replaces them.
fn removed_from(file: &Path, config: &NodeConfig) -> Vec<String> {
    let Ok(mut saved) = NodeConfig::default().overlay(Some(file), std::iter::empty()) else { return Vec::new() };
    // `save` leaves these out.
    (saved.node.data_dir, saved.listen.insecure) = (PathBuf::new(), false);
    Parts::of(&saved).removed(&Parts::of(config), &file.display().to_string())
}

const HTTPS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 443);
/// Stands for an address that nobody has chosen. No node can listen there.
const UNSET: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 0);

fn remove_equal(table: &mut Table, defaults: &Table) {
    table.retain(|key, value| match (value, defaults.get(key)) {
        (Value::Table(section), Some(Value::Table(defaults))) => {
            remove_equal(section, defaults);
            !section.is_empty()
        }
        (value, default) => Some(&*value) != default,
    });
}

/// Applies `--config`, the environment and the flags.
fn given_over(base: &NodeConfig, variables: &[(OsString, OsString)], args: &AgentArgs) -> anyhow::Result<NodeConfig> {
    let mut config = base.overlay(given_file(args), variables.iter().cloned())?;
    let args = args.clone();
    config.node.id = args.node_id.unwrap_or(config.node.id);
    config.node.data_dir = args.data_dir.unwrap_or(config.node.data_dir);
    config.node.cluster = args.cluster.unwrap_or(config.node.cluster);
    config.node.dedicated = args.dedicated.unwrap_or(config.node.dedicated);
    if !args.label.is_empty() {
        config.node.labels = args.label;
    }
    config.node.threads = args.threads.or(config.node.threads);
    config.node.history = args.history.or(config.node.history);
    config.listen.mesh = args.mesh.unwrap_or(config.listen.mesh);
    if let Some(api) = args.api {
        config.listen.api = api.parse().with_context(|| format!("--api `{api}` is no address"))?;
    }
    config.listen.ingress = args.ingress.or(config.listen.ingress);
    if let Some(authority) = args.acme {
        config.services.acme = authority;
        config.listen.ingress = config.listen.ingress.or(config.services.acme_directory().map(|_| HTTPS));
    }
    config.listen.advertise = args.advertise.or(config.listen.advertise);
    config.listen.insecure |= args.insecure;
    config.engine.memory = args.memory.or(config.engine.memory);
    config.engine.kind = args.engine.unwrap_or(config.engine.kind);
    for seed in args.join {
        if !config.join.contains(&seed) {
            config.join.push(seed);
        }
    }
    config.expand_paths()?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn resolve(args: &AgentArgs) -> anyhow::Result<NodeConfig> {
        resolve_in(NodeConfig::default(), &[], args, |_| {})
    }

    #[test]
    fn a_flag_may_name_a_folder_by_the_home_folder_that_no_shell_put_in() {
        let args = AgentArgs {
            data_dir: Some("~/there-is-no-such-folder".into()),
            history: Some("$HOME/n1.history".into()),
            ..AgentArgs::default()
        };
        let node = resolve(&args).unwrap().node;
        let home = env::home_dir().unwrap();
        assert_eq!(node.data_dir, home.join("there-is-no-such-folder"));
        assert_eq!(node.history, Some(home.join("n1.history")));
    }

    #[test]
    fn saved_settings_are_read_again_and_flags_override_them() {
        let folder = tempfile::tempdir().unwrap();
        let bare = AgentArgs { data_dir: Some(folder.path().to_owned()), ..AgentArgs::default() };
        let args = AgentArgs { threads: Some(3), join: vec!["127.0.0.1:1".to_owned()], ..bare.clone() };
        let first = resolve(&args).unwrap();
        save(&Settings::new(first.clone(), Detected::default())).unwrap();
        assert_eq!(resolve(&bare).unwrap(), first);
        let changed = resolve(&AgentArgs { threads: Some(5), ..args }).unwrap();
        assert_eq!((changed.node.threads, changed.join), (Some(5), first.join));
        let saved = std::fs::read_to_string(saved_file(folder.path())).unwrap();
        assert!(!saved.contains("[protocol]"), "an upgrade may change the defaults: {saved}");
    }
}
