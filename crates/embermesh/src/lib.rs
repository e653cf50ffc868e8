//! `embermesh`: three programs in one binary. `agent` runs a node, `commands` call one, and `lab` tries a whole mesh.
//!
//! `lab` is public for the cluster tests. It is not a stable API.

mod agent;
mod commands;
pub mod lab;

use std::process::ExitCode;

use agent::{enrol, swap};
use commands::cli::trust::EnrolCommand;
use commands::cli::{self, AgentArgs, Cli, Command, DemoArgs, Format};
use commands::{CommandError, own_node};
use embermesh_core::policy::Policies;
use embermesh_engine::docker;
use embermesh_engine::network::warden;
pub use embermesh_host::allocator::Allocator;
use lab::{bench, chaos, demo};

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    main_with(Policies::default())
}

/// Like [`main`], with other policies for the agent. `examples/credits.rs` shows one.
pub fn main_with(policies: Policies) -> ExitCode {
    embermesh_host::allocator::cache_on_this_thread();
    // Child processes, such as actions and interpreter checks, must not inherit our file descriptors.
    close_fds::set_fds_cloexec(3, &[]);
    let first = std::env::args_os().nth(1);
    let args = std::env::args_os().skip(2).map(|arg| arg.to_string_lossy().into_owned());
    // Hidden commands come first, because the supervisor must be the only thread of its process.
    match first.as_ref().and_then(|first| first.to_str()) {
        Some("__supervise") => return embermesh_engine::process::supervisor::supervise(args),
        Some("__container") => {
            return match embermesh_action::proxy::ContainerOptions::from_args(args) {
                Ok(options) => embermesh_action::proxy::run(options),
                Err(error) => {
                    eprintln!("embermesh __container: {error}");
                    ExitCode::from(2)
                }
            };
        }
        Some(warden::COMMAND) => return warden::run(args),
        Some(embermesh_http::exec::HANG_UP_COMMAND) => return embermesh_action::proxy::hang_up_from_outside(args),
        Some(docker::KEEPER) => return docker::keep(args),
        Some(docker::STOP_BEHIND) => return docker::stop_behind(args),
        Some(docker::NEIGHBOUR) => return docker::neighbour(),
        Some(docker::ANCHOR) => return docker::anchor(),
        Some("__function") => return bench::bare_function::serve(),
        Some("__proxy") => return bench::bare_proxy::serve(args),
        Some("__manual") => return cli::manual::write_pages(),
        Some("__echo") => return demo::echo::serve(),
        Some(demo::service::COMMAND) => return demo::service::serve(),
        Some(chaos::services::COMMAND) => return chaos::services::serve(args),
        Some(chaos::HOLD) => return chaos::hold(args),
        _ => {}
    }
    embermesh_host::names::use_built_in_services();
    let (cli, remark) = Cli::read(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let has_api_variable = std::env::var_os("EMBERMESH_API").is_some_and(|value| !value.is_empty());
    for remark in remark.as_deref().into_iter().chain(cli.uncalled_mesh_note(has_api_variable)) {
        eprintln!("note: {remark}");
    }
    for warning in cli.warnings.iter().chain(&cli.zoneless_warning()) {
        eprintln!("warning: {warning}");
    }
    if let Err(error) = check_target(&cli) {
        eprintln!("error: {error}");
        return error.exit().into();
    }
    match cli.command {
        Command::Enrol(mut command) => {
            command.launch_mut().agent.policies = policies;
            enrol::run(&command, &cli.target)
        }
        Command::Agent(args) => agent::run(AgentArgs { policies, ..args }),
        Command::Swap(command) => swap::run(&command),
        Command::Completions { shell } => cli::manual::print_completions(shell),
        Command::Bench(args) => bench::run(&cli.target, &args),
        Command::Demo(args) => demo::run(DemoArgs { json: args.json || cli.target.format == Format::Json, ..args }),
        Command::Operator(command) => match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(commands::run(&cli.target, command)),
            Err(error) => {
                eprintln!("error: the async runtime can't be started: {error}");
                ExitCode::FAILURE
            }
        },
    }
}

/// Fails if the command would change this host although another one is named. The restore of a folder looks for itself.
fn check_target(cli: &Cli) -> Result<(), CommandError> {
    match &cli.command {
        Command::Swap(_) => own_node::check_host(&cli.target),
        Command::Enrol(EnrolCommand::Restore(args)) if args.password_file.is_none() => {
            own_node::find(&cli.target, &args.launch.agent).map(drop)
        }
        _ => Ok(()),
    }
}
