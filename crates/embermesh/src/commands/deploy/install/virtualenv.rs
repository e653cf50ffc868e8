//! Gives a service's modules the shape of a virtual environment. Its node adds the interpreter.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use super::local::{merge, paths_in};

pub(super) const FOLDER: &str = "virtualenv";

/// Installers have put scripts and data files among the `packages`, which lie below `top`.
pub(super) fn arrange(top: &Path, packages: &Path) -> io::Result<()> {
    let prefix = top.join(FOLDER);
    let scripts = packages.join("bin");
    if scripts.is_dir() {
        merge(&scripts, &prefix.join("bin"))?;
        fs::remove_dir_all(scripts).ok();
        // A command may name a script as `bin/NAME`.
        link_entries(&prefix.join("bin"), &top.join("bin"), top)?;
    }
    link_entries(packages, &prefix, top)?;
    link_entries(&packages.join("lib"), &prefix.join("lib"), top)
}

/// Gives all but Python's packages a second name in `to`, unless that is taken.
fn link_entries(from: &Path, to: &Path, top: &Path) -> io::Result<()> {
    let up = "../".repeat(to.iter().count() - top.iter().count());
    let is_package = |path: &Path| path.extension() == Some("dist-info".as_ref()) || path.join("__init__.py").exists();
    fs::create_dir_all(to)?;
    for path in paths_in(from).filter(|path| !is_package(path)) {
        let link = to.join(path.file_name().unwrap_or_default());
        if link.symlink_metadata().is_err() {
            symlink(Path::new(&up).join(path.strip_prefix(top).map_err(io::Error::other)?), link)?;
        }
    }
    Ok(())
}
