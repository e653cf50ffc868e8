//! The operator's commands. Each sends HTTP requests to a node and prints the response.

mod action;
mod activation;
mod all_nodes;
mod backup;
mod bundle;
mod cache;
mod chaos;
mod check;
pub(crate) mod cli;
pub(crate) mod client;
mod code;
mod compose;
mod connect;
mod context;
mod deploy;
mod doctor;
mod env_file;
mod error;
mod exec;
mod folder;
mod forward;
pub(crate) mod host_node;
mod in_hand;
mod intent;
mod invoke;
mod key;
mod kind;
mod limits;
mod mesh;
mod metadata;
mod node;
pub(crate) mod output;
pub(crate) mod own_node;
mod package;
mod page;
mod parameters;
mod poll;
mod progress;
pub(crate) mod question;
mod referrers;
mod removals;
mod requests;
mod rule;
pub(crate) mod schedule;
mod secret;
pub(crate) mod secret_file;
mod service_logs;
mod source;
#[cfg(test)]
mod tests;
mod top;
mod trigger;
mod trust;
mod ui;
mod version;
mod volume;
mod watch;

use std::path::Path;
use std::process::ExitCode;

use embermesh_host::local_nodes::LocalNode;

use self::cli::trust::RestoreArgs;
use self::cli::{AgentArgs, DrainArgs, OperatorCommand, TargetArgs};
use self::client::Client;
use self::output::{Output, stdio};

pub(crate) use backup::{CheckedBackup, Unusable};
pub(crate) use code::{exec_of, public_server_exec};
use connect::{Environment, Reach, client};
pub(crate) use error::{CommandError, Exit};
pub(crate) use removals::Parts;

/// Runs a command against the target node, prints its result or error, and returns the exit code.
pub(crate) async fn run(target: &TargetArgs, command: OperatorCommand) -> ExitCode {
    let (mut answers, mut remarks) = (stdio::stdout(), stdio::stderr());
    let mut output = Output::new(target.format, &mut answers, &mut remarks);
    let environment = Environment::of_process();
    run_with(target, environment, command, &mut output).await.into()
}

/// Restores a backup through a node of this host, after it has invited `hosts` others. Must be called outside an async runtime.
pub(crate) fn restore_at(
    node: &LocalNode,
    target: &TargetArgs,
    backup: &CheckedBackup,
    args: &RestoreArgs,
    hosts: usize,
) -> anyhow::Result<ExitCode> {
    let (mut answers, mut remarks) = (stdio::stdout(), stdio::stderr());
    let mut output = Output::new(target.format, &mut answers, &mut remarks);
    let restored = async {
        let client = client_of_own(node, target).await?;
        if hosts > 0 {
            trust::invite(&client, hosts, &mut output).await?;
            crate::commands::question::await_enter(
                "Volumes can go only to hosts that have joined. Press Enter to restore the apps.",
            );
        }
        backup.restore(&client, args, &mut output).await
    };
    let restored = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(Box::pin(restored));
    Ok(restored.inspect_err(|error| error.report(&mut output)).unwrap_or_else(|error| error.exit()).into())
}

/// Tells a node of this host of a backup that has failed its check. Must be called outside an async runtime.
pub(crate) fn tell_of_unusable(
    node: &LocalNode,
    target: &TargetArgs,
    backup: &Unusable,
    path: &Path,
) -> anyhow::Result<()> {
    let told = async { backup.tell(&client_of_own(node, target).await?, path).await };
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(Box::pin(told))?)
}

async fn client_of_own(node: &LocalNode, target: &TargetArgs) -> Result<Client, CommandError> {
    let target = TargetArgs { api: Some(node.api.to_string()), auth: None, ca: None, context: None, ..target.clone() };
    client(&target, &Environment::default(), Reach::First).await
}

async fn checked_client(target: &TargetArgs, environment: &Environment, reach: Reach) -> Result<Client, CommandError> {
    let client = client(target, environment, reach).await?;
    version::check(&client).await?;
    Ok(client)
}

async fn run_with(
    target: &TargetArgs,
    environment: Environment,
    command: OperatorCommand,
    output: &mut Output<'_>,
) -> Exit {
    // Boxed, because the combined future of all commands is too large for a stack frame.
    let result = Box::pin(dispatch(target, &environment, command, output)).await;
    match result {
        Ok(exit) => exit,
        Err(error) => {
            error.report(output);
            error.exit()
        }
    }
}

fn reach_of(command: &OperatorCommand) -> Reach {
    use OperatorCommand::{Chaos, Drain, Leave, Pause, Release, Remove, Security, Undrain, Veto};
    match command {
        Drain(DrainArgs { nodes, .. }) | Leave { nodes, .. } | Undrain(nodes) if nodes.node.is_some() => Reach::Any,
        Drain(DrainArgs { nodes, .. }) | Leave { nodes, .. } if nodes.all_nodes => Reach::All,
        Undrain(nodes) if nodes.all_nodes => Reach::Any,
        Drain(_) | Leave { .. } => Reach::Named,
        Undrain(_) | Pause(_) | Remove(_) | Veto(_) | Release(_) | Security(_) | Chaos(_) => Reach::First,
        _ => Reach::Any,
    }
}

/// Looks for a node only if the command needs one.
async fn dispatch(
    target: &TargetArgs,
    environment: &Environment,
    command: OperatorCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let connect = Box::pin(checked_client(target, environment, reach_of(&command)));
    match command {
        OperatorCommand::Context(command) => context::run(target, environment, command, output),
        OperatorCommand::Deploy(args) if args.dry_run => deploy::show_plan(&args, output).await,
        OperatorCommand::Deploy(args) => deploy::run(&connect.await?, &args, output).await,
        OperatorCommand::Secret(command) => secret::run(&connect.await?, command, output).await,
        OperatorCommand::Volume(command) => volume::run(&connect.await?, command, output).await,
        OperatorCommand::Action(command) => action::run(&connect.await?, command, output).await,
        OperatorCommand::Package(command) => package::run(&connect.await?, command, output).await,
        OperatorCommand::Schedule(command) => schedule::run(&connect.await?, command, output).await,
        OperatorCommand::Trigger(command) => trigger::run(&connect.await?, command, output).await,
        OperatorCommand::Rule(command) => rule::run(&connect.await?, command, output).await,
        OperatorCommand::Invoke(args) => invoke::run(&connect.await?, args, output).await,
        OperatorCommand::Exec(args) => exec::run(&connect.await?, args).await,
        OperatorCommand::Forward(args) => forward::run(&connect.await?, args, output).await,
        OperatorCommand::Activation(command) => activation::run(&connect.await?, command, output).await,
        OperatorCommand::Status(nodes) => mesh::status(&connect.await?, &nodes, output).await,
        OperatorCommand::Ui(args) => ui::run(connect.await?, &args, output).await,
        OperatorCommand::Top(args) => top::run(&connect.await?, args, output).await,
        OperatorCommand::Members => mesh::members(&connect.await?, output).await,
        OperatorCommand::Containers(args) => mesh::containers(&connect.await?, &args, output).await,
        OperatorCommand::Leases => mesh::leases(&connect.await?, output).await,
        OperatorCommand::Intents => mesh::intents(&connect.await?, output).await,
        OperatorCommand::Watch(args) => watch::run(&connect.await?, &args, output).await,
        OperatorCommand::Pause(args) => intent::open(&connect.await?, "pause", &args, output).await,
        OperatorCommand::Remove(args) => intent::open(&connect.await?, "remove", &args, output).await,
        OperatorCommand::Veto(args) => intent::veto(&connect.await?, &args, output).await,
        OperatorCommand::Release(args) => intent::release(&connect.await?, &args, output).await,
        OperatorCommand::Security(command) => trust::run(&connect.await?, command, output).await,
        OperatorCommand::Key(command) => key::run(&connect.await?, environment, command, output).await,
        OperatorCommand::Limits(command) => limits::run(&connect.await?, command, output).await,
        OperatorCommand::Usage(args) => limits::usage(&connect.await?, &args, output).await,
        OperatorCommand::Export(args) => backup::export(&connect.await?, &args, output).await,
        OperatorCommand::Import(args) => backup::import(&connect.await?, &args, output).await,
        OperatorCommand::Drain(args) => node::drain(&connect.await?, &args, output).await,
        OperatorCommand::Undrain(nodes) => node::undrain(&connect.await?, &nodes, output).await,
        OperatorCommand::Leave { force, nodes } => node::leave(&connect.await?, &nodes, force, output).await,
        OperatorCommand::Forget { nodes } => node::forget(&connect.await?, nodes, output).await,
        OperatorCommand::Doctor(args) => {
            let node =
                AgentArgs { data_dir: args.data_dir.clone(), config: args.config.clone(), ..AgentArgs::default() };
            let client = match own_node::of_folder(target, &node) {
                Some(target) => Box::pin(checked_client(&target, &Environment::default(), Reach::First)).await?,
                None => connect.await?,
            };
            doctor::run(&client, args, output).await
        }
        OperatorCommand::Chaos(command) => chaos::run(connect, command, output).await,
    }
}
