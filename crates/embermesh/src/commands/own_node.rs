//! The target of the commands that work on this host itself. They follow the rule of `connect`, in which `--data-dir` and `--config`
//! count as options, and refuse if it leads to another host.

use std::env;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use embermesh_host::local_nodes::{self, LocalNode, running_on};

use super::CommandError;
use super::connect::{Environment, Setting, Settings, is_this_host};
use crate::agent::settings;
use crate::commands::cli::{AgentArgs, TargetArgs};
use crate::commands::client::{BaseUrl, DEFAULT_API};
use crate::commands::host_node::{self, CONFIG_VARIABLE, CONNECT_TIMEOUT};
use crate::commands::output::with_causes;

/// The running node that is meant. `None` if the command may start one.
pub(crate) fn find(target: &TargetArgs, args: &AgentArgs) -> Result<Option<LocalNode>, CommandError> {
    let config = settings::resolve(args).map_err(|error| CommandError::Input(with_causes(&error)))?;
    let folder = config.node.data_dir;
    let in_folder = running_on(&folder);
    let names_folder = has_folder_option(args) || host_node::variables_name_folder();
    let named = if overrides_the_rest(target, args) { None } else { named_api(target)? };
    let Some(named) = named else {
        return if names_folder { Ok(in_folder) } else { host_node::find(false).map_err(CommandError::Usage) };
    };
    let addresses = addresses_of(&named);
    let is_named = |node: &LocalNode| addresses.iter().any(|address| listens_at(node, *address));
    let at_address = local_nodes::running().into_iter().find(is_named);
    let is_free = |at: &SocketAddr| is_here(*at) && TcpStream::connect_timeout(at, CONNECT_TIMEOUT).is_err();
    let Setting { source, value } = &named;
    match (in_folder, at_address) {
        (Some(node), _) if is_named(&node) => Ok(Some(node)),
        (_, Some(node)) if !names_folder => Ok(Some(node)),
        (None, None) if addresses.iter().any(is_free) => Ok(None),
        _ if names_folder => Err(CommandError::Usage(format!(
            "{source} names {value}, which is not the node of {}: name only one of them",
            folder.display()
        ))),
        _ => Err(CommandError::Usage(format!(
            "{source} names {value}, where this user runs no node on this host. Run the command on that node's host, or give \
             --data-dir {} for this host's",
            folder.display()
        ))),
    }
}

/// For a command that changes this host, whichever nodes it has.
pub(crate) fn check_host(target: &TargetArgs) -> Result<(), CommandError> {
    match named_api(target)? {
        Some(named) if !addresses_of(&named).into_iter().any(is_here) => Err(CommandError::Usage(format!(
            "{} names {}, and this command changes only the host that it runs on: run it there, or give --api localhost",
            named.source, named.value
        ))),
        _ => Ok(()),
    }
}

/// The target for the node of the folder that an option names, unless another option names one too.
pub(super) fn of_folder(target: &TargetArgs, args: &AgentArgs) -> Option<TargetArgs> {
    if !overrides_the_rest(target, args) {
        return None;
    }
    let node = settings::resolve(args).ok().and_then(|config| running_on(&config.node.data_dir));
    // Without a node, the command calls none.
    let api = node.map_or(DEFAULT_API.to_owned(), |node| node.api.to_string());
    Some(TargetArgs { api: Some(api), ..target.clone() })
}

/// Whether the folder's option is the only one that names a node, so that no variable and no context counts.
fn overrides_the_rest(target: &TargetArgs, args: &AgentArgs) -> bool {
    has_folder_option(args) && target.api.is_none() && target.context.is_none()
}

fn has_folder_option(args: &AgentArgs) -> bool {
    let variable = env::var_os(CONFIG_VARIABLE).unwrap_or_default();
    let is_option = |file: &Path| variable.is_empty() && !file.as_os_str().is_empty();
    args.data_dir.is_some() || args.config.as_deref().is_some_and(is_option)
}

fn named_api(target: &TargetArgs) -> Result<Option<Setting>, CommandError> {
    Ok(Settings::with_context(target, &Environment::of_process())?.0.api)
}

/// Leaves out names that have to be looked up, as the client does when it looks for this user's key.
fn addresses_of(api: &Setting) -> Vec<SocketAddr> {
    let of_url = |url: &str| url.parse().ok().and_then(|url: BaseUrl| Some(SocketAddr::new(url.ip()?, url.port())));
    api.value.split(',').filter_map(|one| one.parse().ok().or_else(|| of_url(one))).collect()
}

fn listens_at(node: &LocalNode, address: SocketAddr) -> bool {
    let is_any = address.ip().is_unspecified() || (node.api_on_all_addresses && is_this_host(address));
    address == node.api || (is_any && address.port() == node.api.port())
}

fn is_here(address: SocketAddr) -> bool {
    address.ip().is_unspecified() || is_this_host(address)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::commands::cli::Cli;

    #[test]
    fn a_command_that_changes_this_host_refuses_the_name_of_another() {
        let check = |api: &str| {
            check_host(&Cli::read(["embermesh", "swap", "on", "--api", api].map(Into::into)).unwrap().0.target)
        };
        assert!(check("localhost").is_ok());
        assert!(check("https://other.invalid:3233").unwrap_err().to_string().starts_with("--api names"));
    }
}
