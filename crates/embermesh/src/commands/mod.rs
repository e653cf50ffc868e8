//! The operator's commands. Each sends HTTP requests to a node and prints the response.

mod action;
mod activation;
mod all_nodes;
mod backup;
mod chaos;
mod check;
mod code;
mod connect;
mod doctor;
mod error;
mod folder;
mod in_hand;
mod intent;
mod invoke;
mod key;
mod kind;
mod limits;
mod mesh;
mod metadata;
mod node;
mod package;
mod page;
mod parameters;
mod poll;
#[cfg(test)]
mod tests;
mod top;
mod trust;
mod ui;
mod watch;

use std::io;
use std::process::ExitCode;

use crate::cli::{DrainArgs, OperatorCommand, TargetArgs};
use crate::client::Client;
use crate::output::Output;

pub(crate) use code::exec_of;
use connect::{Environment, client};
pub(crate) use error::{CommandError, Exit};

/// Runs a command against the target node, prints its result or error, and returns the exit code.
pub(crate) async fn run(target: &TargetArgs, command: OperatorCommand) -> ExitCode {
    let (mut answers, mut remarks) = (io::stdout(), io::stderr());
    let mut output = Output::new(target.format, &mut answers, &mut remarks);
    let environment = Environment::of_process();
    run_with(target, environment, command, &mut output).await.into()
}

async fn run_with(
    target: &TargetArgs,
    environment: Environment,
    command: OperatorCommand,
    output: &mut Output<'_>,
) -> Exit {
    let takes_node_out = match &command {
        OperatorCommand::Drain(DrainArgs { nodes, .. }) | OperatorCommand::Leave { nodes, .. } => nodes.node.is_none(),
        _ => false,
    };
    let connect = || client(target, &environment, takes_node_out);
    // Boxed, because the combined future of all commands is too large for a stack frame.
    let result = Box::pin(dispatch(connect, command, output)).await;
    match result {
        Ok(exit) => exit,
        Err(error) => {
            error.report(output);
            error.exit()
        }
    }
}

/// Looks for a node only if the command needs one.
async fn dispatch(
    connect: impl FnOnce() -> Result<Client, CommandError>,
    command: OperatorCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        OperatorCommand::Action(command) => action::run(&connect()?, command, output).await,
        OperatorCommand::Package(command) => package::run(&connect()?, command, output).await,
        OperatorCommand::Invoke(args) => invoke::run(&connect()?, args, output).await,
        OperatorCommand::Activation(command) => activation::run(&connect()?, command, output).await,
        OperatorCommand::Status(nodes) => mesh::status(&connect()?, &nodes, output).await,
        OperatorCommand::Ui(args) => ui::run(connect()?, &args, output).await,
        OperatorCommand::Top(args) => top::run(&connect()?, args, output).await,
        OperatorCommand::Members => mesh::members(&connect()?, output).await,
        OperatorCommand::Containers(args) => mesh::containers(&connect()?, &args, output).await,
        OperatorCommand::Leases => mesh::leases(&connect()?, output).await,
        OperatorCommand::Intents => mesh::intents(&connect()?, output).await,
        OperatorCommand::Watch(args) => watch::run(&connect()?, &args, output).await,
        OperatorCommand::Pause(args) => intent::open(&connect()?, "pause", &args, output).await,
        OperatorCommand::Remove(args) => intent::open(&connect()?, "remove", &args, output).await,
        OperatorCommand::Veto(args) => intent::veto(&connect()?, &args, output).await,
        OperatorCommand::Release(args) => intent::release(&connect()?, &args, output).await,
        OperatorCommand::Security(command) => trust::run(&connect()?, command, output).await,
        OperatorCommand::Key(command) => key::run(&connect()?, command, output).await,
        OperatorCommand::Limits(command) => limits::run(&connect()?, command, output).await,
        OperatorCommand::Usage(args) => limits::usage(&connect()?, &args, output).await,
        OperatorCommand::Export(args) => backup::export(&connect()?, &args, output).await,
        OperatorCommand::Import(args) => backup::import(&connect()?, &args, output).await,
        OperatorCommand::Drain(args) => node::drain(&connect()?, &args, output).await,
        OperatorCommand::Undrain(nodes) => node::undrain(&connect()?, &nodes, output).await,
        OperatorCommand::Leave { force, nodes } => node::leave(&connect()?, &nodes, force, output).await,
        OperatorCommand::Forget { node } => node::forget(&connect()?, &node, output).await,
        OperatorCommand::Doctor(args) => doctor::run(&connect()?, args, output).await,
        OperatorCommand::Chaos(command) => chaos::run(connect, command, output).await,
    }
}
