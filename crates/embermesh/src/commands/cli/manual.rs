//! Man pages and completions, made from the definition of the command line.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::CommandFactory as _;
use clap_complete::Shell;

use super::{Cli, groups};

/// Writes a page for each command into the current folder.
pub(crate) fn write_pages() -> ExitCode {
    exit(clap_mangen::generate_to(groups::ordered(Cli::command()), "."))
}

pub(crate) fn print_completions(shell: Shell) -> ExitCode {
    // The generator panics if its reader has gone.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "embermesh", &mut script);
    exit(io::stdout().write_all(&script))
}

fn exit(written: io::Result<()>) -> ExitCode {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            eprintln!("error: the output can't be written: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}
