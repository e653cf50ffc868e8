//! Installs a Python project's modules. Whatever the project's own tool is, its list becomes requirements for pip, which
//! can install for another platform.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use embermesh_types::text;
use serde_json::Value;
use tokio::process::Command;

use super::inputs::Input;
use super::local::{self, LocalPackage};
use super::{Job, requirements, run};
use crate::commands::folder::{Form, Listing, unreadable};
use crate::output::Output;

const REQUIREMENTS: &str = "requirements.txt";
const PYPROJECT: &str = "pyproject.toml";
const SETUP: &str = "setup.py";
pub(super) const MANIFESTS: [&str; 5] = [REQUIREMENTS, PYPROJECT, SETUP, "Pipfile", "Pipfile.lock"];
/// Lock files, with the commands that print them as requirements. pip takes no hashes beside local packages.
const LOCKS: [(&str, &str, &str); 4] = [
    ("uv.lock", "uv", "export --locked --no-dev --no-hashes --no-emit-project"),
    ("poetry.lock", "poetry", "export --without-hashes"),
    ("pdm.lock", "pdm", "export --prod --without-hashes"),
    ("Pipfile.lock", "pipenv", "requirements"),
];
/// Where pyproject.toml names other origins than pip's index. There, a stranger's package may have the same name.
const ORIGINS: [&str; 5] =
    ["/tool/uv/index", "/tool/uv/index-url", "/tool/uv/extra-index-url", "/tool/poetry/source", "/tool/pdm/source"];

pub(super) fn has_dependencies(folder: &Path) -> bool {
    let written = text::read(&folder.join(REQUIREMENTS)).unwrap_or_default();
    written.lines().any(|line| !line.trim().is_empty() && !line.starts_with('#'))
        || pyproject(folder).is_ok_and(|project| !dependencies(&project).is_empty())
}

pub(super) async fn install(job: &mut Job<'_>) -> io::Result<()> {
    fs::create_dir(&job.target)?;
    let locks = LOCKS.iter().map(|(lock, ..)| *lock).chain(["pylock.toml"]);
    let mut unused = Vec::from_iter(locks.filter(|lock| job.record.inputs.note_path(&job.project.join(lock), &[])));
    let [has_requirements, ..] = MANIFESTS.map(|name| job.record.inputs.note_path(&job.project.join(name), &[]));
    let file = if has_requirements {
        unused.extend(
            pyproject(&job.project).is_ok_and(|project| !dependencies(&project).is_empty()).then_some(PYPROJECT),
        );
        job.record
            .warnings
            .extend(unused.iter().map(|name| format!("{name} is not followed, since there is a {REQUIREMENTS}")));
        job.project.join(REQUIREMENTS)
    } else {
        write_requirements(job, &unused).await?
    };
    let file = requirements::prepare(&file, job)?;
    pip(job, "-r", &file, &job.target).await?;
    warn_of_absolute_paths(job)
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
        pip(job, "--no-deps", &folder, &new).await?;
        if !local::replace(&new, &job.target)? {
            return Ok(false);
        }
        fs::remove_dir_all(&job.scratch)?;
    }
    Ok(true)
}

async fn pip(job: &Job<'_>, option: &str, wanted: &Path, target: &Path) -> io::Result<()> {
    let mut pip = Command::new("python3");
    pip.args(
        "-m pip install --quiet --no-compile --no-user --no-warn-conflicts --disable-pip-version-check".split(' '),
    );
    pip.arg(option).arg(wanted).arg("--target").arg(target).current_dir(&job.project);
    // These settings are about the user's own environment, which is not touched.
    pip.envs([("PIP_ROOT_USER_ACTION", "ignore"), ("PIP_USER", "0"), ("PIP_REQUIRE_VIRTUALENV", "0")]);
    pip.args(["--prefix=", "--root=/"]);
    // Source packages can be built only for this machine.
    if !job.platform.is_this_machine().await {
        pip.args(["--only-binary=:all:", "--implementation=cp", "--python-version", &job.platform.version]);
        pip.args(job.platform.wheel_tags().iter().map(|tag| format!("--platform={tag}_{}", job.platform.processor)));
    }
    let build_folders = || job.record.packages.iter().flat_map(LocalPackage::build_folders).collect::<HashSet<_>>();
    let before = build_folders();
    let ended = run(&mut pip, "`python3 -m pip`", io::stderr()).await;
    // What this build has left would be packed, and would bring deleted files into the next one.
    for folder in build_folders().difference(&before) {
        let _ = fs::remove_dir_all(folder);
    }
    ended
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

/// For a project without a requirements.txt.
async fn write_requirements(job: &mut Job<'_>, locks: &[&str]) -> io::Result<PathBuf> {
    let (project, file) = (pyproject(&job.project)?, job.scratch.join(REQUIREMENTS));
    let mut known = LOCKS.iter().filter(|(lock, ..)| locks.contains(lock));
    let followed = known.find(|(_, tool, _)| job.record.inputs.note(Input::Program((*tool).to_owned())));
    warn_of_other_locks(job, locks, followed.map(|(lock, ..)| *lock));
    check_origins(&project, followed.map(|(_, tool, _)| *tool))?;
    let is_built = !project["build-system"].is_null() && project["tool"]["poetry"]["package-mode"] != false;
    let is_package = is_built || job.project.join(SETUP).exists();
    let is_dynamic = project["project"]["dynamic"].as_array().is_some_and(|keys| keys.contains(&"dependencies".into()));
    let is_listed = project["project"]["dependencies"].is_array()
        || project["project"].is_object() && !is_dynamic && project["tool"]["poetry"]["dependencies"].is_null();
    let mut lines = match followed {
        Some((lock, tool, args)) => {
            let mut export = Command::new(tool);
            export.args(args.split(' ')).current_dir(&job.project).env("NO_COLOR", "1");
            let ended = run(&mut export, &format!("`{tool} {args}`"), File::create(&file)?).await;
            ended.map_err(|error| io::Error::other(format!("{error}, or write a {REQUIREMENTS} from {lock}")))?;
            text::read(&file)?
        }
        None if is_listed => dependencies(&project).join("\n"),
        None if is_package || is_dynamic => ".".to_owned(),
        None => {
            return Err(io::Error::other(format!(
                "pip can't read this project's dependencies: list them in {REQUIREMENTS} or under [project] in {PYPROJECT}, \
                 or have a lock file and its tool"
            )));
        }
    };
    // Only its commands need the project itself to be installed, which then has to be repeated after each edit.
    if is_package
        && lines != "."
        && ["/project/scripts", "/tool/poetry/scripts"].iter().any(|key| project.pointer(key).is_some())
    {
        lines.push_str("\n.");
    } else if lines != "." {
        fs::write(job.target.join("embermesh-project.pth"), "src\n")?;
    }
    fs::write(&file, lines).map(|()| file)
}

fn warn_of_other_locks(job: &mut Job<'_>, locks: &[&str], followed: Option<&str>) {
    for lock in locks.iter().filter(|lock| Some(**lock) != followed) {
        let tool = LOCKS.iter().find(|(name, ..)| name == lock && followed.is_none());
        let advice = tool.map(|(_, tool, _)| format!("install {tool}, or ")).unwrap_or_default();
        job.record
            .warnings
            .push(format!("{lock} is not followed, so versions may differ: {advice}export it as {REQUIREMENTS}"));
    }
    let mut above = job.project.ancestors().map(|folder| folder.join("uv.lock"));
    if let Some(lock) = above.find(|lock| locks.is_empty() && lock.exists()) {
        job.record
            .warnings
            .push(format!("the workspace's `{}` is not followed: export it as {REQUIREMENTS}", lock.display()));
    }
}

/// Refuses what would let pip take a package from the wrong place. uv exports paths and repositories, but no indexes.
fn check_origins(project: &Value, tool: Option<&str>) -> io::Result<()> {
    let lost = ORIGINS.into_iter().filter(|key| tool.is_none() || key.starts_with("/tool/uv"));
    let mut lost = lost.chain(tool.is_none().then_some("/tool/uv/sources"));
    let Some(key) = lost.find(|key| project.pointer(key).is_some()) else { return Ok(()) };
    let lock =
        if key.starts_with("/tool/uv") && key.contains("index") { "" } else { "have a lock file and its tool, or " };
    Err(io::Error::other(format!(
        "pip does not follow `{}` of {PYPROJECT}: {lock}write a {REQUIREMENTS} with those paths and indexes",
        key[1..].replace('/', ".")
    )))
}

fn warn_of_absolute_paths(job: &mut Job<'_>) -> io::Result<()> {
    for file in fs::read_dir(&job.target)?.flatten().filter(|file| file.path().extension() == Some("pth".as_ref())) {
        for path in text::read(&file.path()).unwrap_or_default().lines().filter(|line| line.starts_with('/')) {
            job.record.warnings.push(format!("`{}` names `{path}`, which is not packed", file.file_name().display()));
        }
    }
    Ok(())
}

/// `null` if there is none.
fn pyproject(folder: &Path) -> io::Result<Value> {
    let file = folder.join(PYPROJECT);
    if !file.exists() {
        return Ok(Value::Null);
    }
    text::read(&file).and_then(|text| toml::from_str(&text).map_err(io::Error::other)).map_err(unreadable(&file))
}

fn dependencies(pyproject: &Value) -> Vec<&str> {
    pyproject["project"]["dependencies"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}
