//! Restarts the agent with the program and the settings of now, in its process or through systemd. Its containers stay.

use std::env;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use embermesh_engine::ScopeUnit;
use embermesh_node::Node;
use embermesh_node::config::NodeConfig;
use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{End, check_addresses, program_at};
use crate::agent::settings::{self, Settings, Written};
use crate::agent::signals::StopSignals;
use crate::agent::{membership, service};
use crate::commands::cli::AgentArgs;
use crate::commands::output::with_causes;

pub(super) const SIGNAL: SignalKind = SignalKind::user_defined2();
/// Tells the next agent.
const VARIABLE: &str = "_EMBERMESH_RESTARTED";
/// Well within the time that systemd grants each time.
const ASK_FOR_TIME_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restarted {
    ToServe,
    /// A signal to stop has come during the restart. Only the next agent can still end the containers in good order.
    ToStop,
}

pub(super) fn restarted() -> Option<Restarted> {
    env::var_os(VARIABLE).map(|why| if why == "stop" { Restarted::ToStop } else { Restarted::ToServe })
}

/// Waits for a signal, or for the end of the scope, without which no container can start.
pub(super) async fn is_due(
    node: &Node,
    signals: Signal,
    scope: Option<&ScopeUnit>,
    running: &NodeConfig,
    args: &AgentArgs,
) {
    tokio::select! {
        () = is_signalled(node, signals, running, args) => {}
        Some(Ok(())) = OptionFuture::from(scope.map(ScopeUnit::ended)) => {
            tracing::warn!("the scope of this node's containers has been stopped");
        }
    }
}

/// Waits for a signal that finds settings with which the next agent can start.
async fn is_signalled(node: &Node, mut signals: Signal, running: &NodeConfig, args: &AgentArgs) {
    loop {
        signals.recv().await;
        // The settings may change during the wait.
        if check_settings(running, args).is_ok() {
            node.await_releases().await;
        }
        match check_settings(running, args) {
            Ok(()) => return,
            Err(error) => tracing::error!("the agent does not restart: {}", with_causes(&error)),
        }
    }
}

/// Whether the signal to stop is part of a `systemctl restart`, after which the next agent can adopt the containers. They also
/// wait while the operator mends a mistake in the settings.
pub(super) async fn is_asked_by_systemd(scope: Option<Arc<ScopeUnit>>, running: &NodeConfig, args: &AgentArgs) -> bool {
    let Some(scope) = scope else { return false };
    let becomes_another = settings_of_now(args).is_ok_and(|config| !is_same_node(&config, running));
    !becomes_another && spawn_blocking(move || scope.is_agent_restarted()).await.unwrap_or(false)
}

/// Ends the node for an agent that systemd starts next.
pub(super) async fn hand_over(node: &Node, signals: &mut StopSignals) {
    tracing::info!("systemd restarts the node, which keeps its containers");
    let restart = async {
        let ask_for_time = async {
            loop {
                service::stopping(node.longest_stop_timeout());
                sleep(ASK_FOR_TIME_EVERY).await;
            }
        };
        tokio::select! {
            () = node.await_releases() => {}
            () = ask_for_time => {}
        }
        service::stopping(node.longest_stop_timeout());
        node.shutdown_for_restart().await;
    };
    tokio::select! {
        () = restart => {}
        () = signals.second() => tracing::warn!("ended at once"),
    }
}

fn settings_of_now(args: &AgentArgs) -> anyhow::Result<NodeConfig> {
    let Written { config, detected, .. } = settings::read(args)?;
    Ok(Settings::new(config, detected).config)
}

fn is_same_node(one: &NodeConfig, other: &NodeConfig) -> bool {
    let fixed =
        |it: &NodeConfig| (it.node.id.clone(), it.node.cluster.clone(), it.node.data_dir.clone(), it.engine.kind);
    fixed(one) == fixed(other)
}

fn check_settings(running: &NodeConfig, args: &AgentArgs) -> anyhow::Result<()> {
    let config = settings_of_now(args)?;
    membership::check(&config, args)?;
    config.validate()?;
    ensure!(
        is_same_node(&config, running),
        "node.id, node.cluster, node.data_dir or engine.kind has changed: stop the agent, and start it"
    );
    check_addresses(&config)
}

pub(super) async fn carry_out(
    node: &Node,
    mut signals: StopSignals,
    is_restarted_by_systemd: impl Future<Output = bool>,
) -> End {
    tracing::info!("the node restarts, and keeps its containers");
    service::reloading();
    let mut is_stopped = false;
    let second_signal = async {
        signals.first().await;
        is_stopped = true;
        signals.second().await;
    };
    tokio::select! {
        () = node.shutdown_for_restart() => {}
        () = service::watchdog(node.clone()) => {}
        () = second_signal => return End::Exit(ExitCode::SUCCESS),
    }
    if is_stopped && is_restarted_by_systemd.await {
        return End::Exit(ExitCode::SUCCESS);
    }
    service::reloading();
    let mut command = program_at(installed_path(), &signals);
    command.env(VARIABLE, if is_stopped { "stop" } else { "serve" });
    End::Restarts(Box::new(command))
}

/// The kernel marks the path of a program that has been replaced.
fn installed_path() -> Option<PathBuf> {
    let path = env::current_exe().ok()?;
    Some(path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or(path.clone(), PathBuf::from))
}
