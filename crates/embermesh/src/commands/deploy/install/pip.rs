//! Runs the user's pip for the platform of the nodes.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use tokio::process::Command;
use tokio::time::timeout;

use super::local::{self, LocalPackage};
use super::{Job, PATIENCE, requirements};
use crate::commands::output::Output;

/// Installs a file of requirements, with their dependencies.
pub(super) async fn install(file: &Path, job: &mut Job<'_>) -> io::Result<()> {
    let file = requirements::prepare(file, job)?;
    pip(job, &["-r"], &file, &job.packages()).await
}

pub(super) async fn install_lines(lines: &[&str], job: &mut Job<'_>) -> io::Result<()> {
    let file = job.scratch.join("requirements.txt");
    fs::write(&file, lines.join("\n"))?;
    install(&file, job).await
}

/// Adds these requirements, and nothing else.
pub(super) async fn add(lines: &[&str], job: &mut Job<'_>) -> io::Result<()> {
    let file = job.scratch.join("locked.txt");
    let new = tempfile::tempdir_in(&job.scratch)?;
    fs::write(&file, lines.join("\n"))?;
    let file = requirements::prepare(&file, job)?;
    pip(job, &["--no-deps", "-r"], &file, new.path()).await?;
    local::merge(new.path(), &job.packages())
}

/// Returns `false` if that is not enough, and all modules have to be installed again.
pub(super) async fn rebuild_edited(job: &mut Job<'_>, output: &mut Output<'_>) -> io::Result<bool> {
    let mut edited = Vec::new();
    for package in job.record.packages.iter_mut().filter(|package| !package.sources.are_unchanged()) {
        *package = LocalPackage::of(&package.folder);
        edited.push(package.folder.clone());
    }
    for folder in edited {
        output.remark(&format!("building `{}` again", folder.display()));
        let new = job.scratch.join("package");
        pip(job, &["--no-deps"], &folder, &new).await?;
        if !local::replace(&new, &job.packages())? {
            return Ok(false);
        }
        fs::remove_dir_all(&job.scratch)?;
    }
    Ok(true)
}

async fn pip(job: &Job<'_>, options: &[&str], wanted: &Path, target: &Path) -> io::Result<()> {
    let python = python_with_pip(&job.project).await?;
    let mut pip = Command::new(&python);
    pip.args(["-c", include_str!("pip_for_node.py"), &job.platform.version, &job.platform.processor]);
    pip.args("install --quiet --no-compile --no-user --no-warn-conflicts --disable-pip-version-check".split(' '));
    pip.args(options).arg(wanted).arg("--target").arg(target).current_dir(&job.project);
    // These settings are about the user's own environment, which is not touched.
    pip.envs([("PIP_ROOT_USER_ACTION", "ignore"), ("PIP_USER", "0"), ("PIP_REQUIRE_VIRTUALENV", "0")]);
    pip.args(["--prefix=", "--root=/"]);
    // Source packages can be built only for this machine.
    if !job.platform.is_that_of(&python).await {
        pip.args(["--only-binary=:all:", "--implementation=cp", "--python-version", &job.platform.version]);
        pip.args(job.platform.wheel_tags().iter().map(|tag| format!("--platform={tag}_{}", job.platform.processor)));
    }
    local::run_tidily(&mut pip, "`python3 -m pip`", &job.record.packages).await
}

/// An environment that uv has made has no pip.
async fn python_with_pip(project: &Path) -> io::Result<PathBuf> {
    for python in env::split_paths(&env::var_os("PATH").unwrap_or_default()).map(|folder| folder.join("python3")) {
        let asked = Command::new(&python).args(["-c", "import pip"]).current_dir(project).kill_on_drop(true).output();
        if timeout(PATIENCE, asked).await?.is_ok_and(|ended| ended.status.success()) {
            return Ok(python);
        }
    }
    Err(io::Error::other("no python3 on PATH has pip: install it, as with `apt install python3-pip`"))
}
