//! `embermesh demo`, built with the dependencies of the tests, so that `cargo test --workspace` reuses all of this build.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

#[global_allocator]
static ALLOCATOR: embermesh::Allocator = embermesh::Allocator;

fn main() -> std::io::Result<ExitCode> {
    // The demo starts this program again as its agents and containers.
    if std::env::args_os().len() > 1 {
        return Ok(embermesh::main());
    }
    Err(Command::new(std::env::current_exe()?).arg("demo").exec())
}
