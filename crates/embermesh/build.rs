//! Links release builds with `warm-path.ld`, if the linker understands it. GNU ld and lld do.
//!
//! Among many containers, a process that wakes has lost its address translations, and pays for every page of code that
//! it touches. The script gathers the warm path, which is otherwise spread over the whole program.

use std::env;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SCRIPT: &str = "warm-path.ld";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={SCRIPT}");
    // When a checkout moves, cargo corrects only the paths into this folder.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join(SCRIPT), fs::read(SCRIPT)?)?;
    let argument = format!("-T{}", out.join(SCRIPT).display());
    if env::var("PROFILE")? == "release" && links_with(&argument, &out)? {
        println!("cargo:rustc-link-arg-bins={argument}");
    }
    Ok(())
}

/// Links an empty program in the way that cargo will link ours.
fn links_with(argument: &str, out: &Path) -> Result<bool, Box<dyn Error>> {
    let source = out.join("probe.rs");
    fs::write(&source, "fn main() {}")?;
    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc.arg(&source).arg("-o").arg(source.with_extension("")).args(["--target", &env::var("TARGET")?]);
    rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS")?.split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    Ok(rustc.arg(format!("-Clink-arg={argument}")).output()?.status.success())
}
