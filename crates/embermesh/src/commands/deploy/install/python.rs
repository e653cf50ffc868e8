//! Chooses the list that decides a Python project's modules: its lock file, its requirements.txt or its pyproject.toml.

use std::collections::HashSet;
use std::path::Path;
use std::{fs, io};

use embermesh_types::text;

use super::lock::Lock;
use super::pyproject::{PYPROJECT, Pyproject, SETUP, UV_SETTINGS, workspace_of};
use super::{Job, Layout, pip};
use crate::commands::folder::{Form, Listing};
use crate::commands::output::Output;

pub(super) const REQUIREMENTS: &str = "requirements.txt";
pub(super) const MANIFESTS: [&str; 6] = [REQUIREMENTS, PYPROJECT, SETUP, "Pipfile", "Pipfile.lock", "pylock.toml"];

pub(super) fn has_dependencies(folder: &Path) -> bool {
    let written = text::read(&folder.join(REQUIREMENTS)).unwrap_or_default();
    written.lines().any(|line| !line.trim().is_empty() && !line.starts_with('#'))
        || Pyproject::of(folder).is_ok_and(|project| !project.dependencies().is_empty())
}

pub(super) async fn install(job: &mut Job<'_>) -> io::Result<()> {
    fs::create_dir_all(job.packages())?;
    let [has_requirements, ..] = MANIFESTS.map(|name| job.record.inputs.note_path(&job.project.join(name), &[]));
    job.record.inputs.note_path(&job.project.join(UV_SETTINGS), &[]);
    let project = Pyproject::of(&job.project)?;
    if let Some(wanted) = project.excludes(&job.platform.version) {
        job.record
            .warnings
            .push(format!("{PYPROJECT} asks for Python {wanted}, and the nodes have {}", job.platform.version));
    }
    if Lock::follow(&project, job).await? {
        add_sources(&project, job)?;
    } else if has_requirements {
        let unused = project.other_origin().or((!project.dependencies().is_empty()).then(|| PYPROJECT.to_owned()));
        job.record.warnings.extend(unused.map(|it| format!("{it} is not followed, since there is a {REQUIREMENTS}")));
        pip::install(&job.project.join(REQUIREMENTS), job).await?;
        if project.lists_dependencies() {
            add_sources(&project, job)?;
        }
    } else {
        install_unlocked(&project, job).await?;
    }
    warn_of_absolute_paths(job)
}

/// The folder's own files and packages go first, as on Python's path. Other folders, such as `bin`, are joined.
pub(super) fn settle_clashes(own: &Listing, modules: &mut Listing, output: &mut Output<'_>) {
    let names: HashSet<_> = own.entries.iter().map(|entry| &*entry.name).collect();
    let folders: HashSet<_> =
        own.entries.iter().filter(|entry| entry.form == Form::Folder).map(|it| &*it.name).collect();
    let mut hidden = None;
    modules.entries.retain(|entry| {
        let name = &*entry.name;
        if hidden.as_ref().is_some_and(|folder| name.starts_with(folder)) {
            return false;
        }
        let is_joined =
            || entry.form == Form::Folder && folders.contains(name) && !names.contains(&*format!("{name}/__init__.py"));
        if names.contains(name) && (!is_joined() || name.ends_with(".dist-info")) {
            output.remark(&format!("warning: the folder's own `{name}` is packed in place of the installed one"));
            hidden = Some(format!("{name}/"));
        }
        !names.contains(name)
    });
}

async fn install_unlocked(project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
    if let Some(origin) = project.other_origin().or(Pyproject::of(workspace_of(&job.project))?.other_origin()) {
        return Err(io::Error::other(format!(
            "pip does not follow {origin}: have a lock file and its tool, or write a {REQUIREMENTS} with those paths and indexes"
        )));
    }
    let mut lines = project.dependencies();
    if project.lists_dependencies() {
        lines.extend(project.has_commands().then_some("."));
        add_sources(project, job)?;
    } else if project.is_package() {
        lines.push(".");
    } else {
        return Err(io::Error::other(format!(
            "pip can't read this project's dependencies: list them in {REQUIREMENTS} or under [project] in {PYPROJECT}, \
             or have a lock file and its tool"
        )));
    }
    pip::install_lines(&lines, job).await
}

/// Lets the folder's `src` be imported, unless the project is installed.
fn add_sources(project: &Pyproject, job: &Job<'_>) -> io::Result<()> {
    let path = match job.terms.layout {
        _ if project.has_commands() => return Ok(()),
        Layout::Flat => "src\n",
        Layout::Virtualenv => "../../../../src\n",
    };
    fs::write(job.packages().join("embermesh-project.pth"), path)
}

fn warn_of_absolute_paths(job: &mut Job<'_>) -> io::Result<()> {
    for file in fs::read_dir(job.packages())?.flatten().filter(|file| file.path().extension() == Some("pth".as_ref())) {
        for path in text::read(&file.path()).unwrap_or_default().lines().filter(|line| line.starts_with('/')) {
            job.record.warnings.push(format!("`{}` names `{path}`, which is not packed", file.file_name().display()));
        }
    }
    Ok(())
}
