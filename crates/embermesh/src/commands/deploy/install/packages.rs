//! Finds the workspaces, local packages and scripts of a Node.js project.

use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use embermesh_types::text;
use glob::Pattern;
use serde_json::Value;

use super::Record;
use super::inputs::Input;
use super::npm::{LOCKS, OTHER_LOCKS};
use crate::commands::folder::NODE_MODULES;

pub(super) const PACKAGE: &str = "package.json";
/// `npm install` runs these.
const SCRIPTS: [&str; 7] =
    ["preinstall", "install", "postinstall", "prepublish", "preprepare", "prepare", "postprepare"];
const GIT_HOOKS: [&str; 4] = ["husky", "husky install", "lefthook install", "simple-git-hooks"];
const DEPENDENCIES: [&str; 4] = ["dependencies", "optionalDependencies", "peerDependencies", "devDependencies"];

#[derive(Clone)]
pub(super) struct Packages {
    /// The project and its workspaces. npm links those, so their files are not among the modules.
    pub(super) own: Vec<PathBuf>,
    /// The folders and archives of `file:` dependencies, which npm copies.
    pub(super) local: Vec<PathBuf>,
    pub(super) have_scripts: bool,
    /// The lock of the repository, if the project is one of its workspaces and has none of its own.
    pub(super) enclosing_lock: Option<PathBuf>,
}

impl Packages {
    pub(super) fn of(project: &Path, record: &mut Record) -> io::Result<Self> {
        let own = [vec![project.to_owned()], workspaces(project, record)].concat();
        if let Some(outside) = own.iter().find(|folder| !folder.starts_with(project)) {
            return Err(io::Error::other(format!(
                "the workspace `{}` is outside the folder: make it a `file:` dependency",
                outside.display()
            )));
        }
        let enclosing_lock = check_enclosing(project, record)?;
        let (mut local, mut unread) = (Vec::new(), own.clone());
        while let Some(folder) = unread.pop() {
            record.inputs.note_path(&folder.join(PACKAGE), &[]);
            for path in dependencies(&manifest(&folder)).filter_map(|(_, version)| local_path(version)) {
                let path = normalized(&folder.join(path));
                if !own.contains(&path) && !local.contains(&path) && record.inputs.note_path(&path, &[NODE_MODULES]) {
                    local.push(path.clone());
                    unread.push(path);
                }
            }
        }
        let have_scripts = own.iter().any(|folder| has_scripts(folder));
        if have_scripts {
            record.inputs.note_path(project, &[NODE_MODULES]);
        }
        Ok(Self { own, local, have_scripts, enclosing_lock })
    }
}

/// `null` if it can't be read, which npm then explains.
pub(super) fn manifest(folder: &Path) -> Value {
    serde_json::from_str(&text::read(&folder.join(PACKAGE)).unwrap_or_default()).unwrap_or_default()
}

/// Removes the scripts that only set up git from a copy, which is no repository.
pub(super) fn drop_git_hooks(copy: &Path) -> io::Result<()> {
    let mut package = manifest(copy);
    let scripts = package.get_mut("scripts").and_then(Value::as_object_mut);
    let Some(scripts) = scripts.filter(|scripts| scripts.values().any(is_git_hook)) else { return Ok(()) };
    scripts.retain(|name, script| !(SCRIPTS.contains(&name.as_str()) && is_git_hook(script)));
    fs::write(copy.join(PACKAGE), package.to_string())
}

fn has_scripts(folder: &Path) -> bool {
    let scripts = &manifest(folder)["scripts"];
    SCRIPTS.iter().filter_map(|name| scripts.get(name)).any(|script| !is_git_hook(script))
        || folder.join("binding.gyp").exists()
}

fn is_git_hook(script: &Value) -> bool {
    GIT_HOOKS.iter().any(|hook| script == hook)
}

fn workspaces(project: &Path, record: &mut Record) -> Vec<PathBuf> {
    let listed = &manifest(project)["workspaces"];
    let (top, mut found) = (Pattern::escape(&project.to_string_lossy()), Vec::new());
    for pattern in listed.get("packages").unwrap_or(listed).as_array().into_iter().flatten().filter_map(Value::as_str) {
        let pattern = format!("{top}/{}/{PACKAGE}", pattern.trim_end_matches('/'));
        found.extend(
            glob::glob(&pattern).into_iter().flatten().flatten().map(|file| normalized(&file.with_file_name(""))),
        );
        record.inputs.note(Input::Matches(pattern));
    }
    found.retain(|folder| folder.iter().all(|part| part != NODE_MODULES));
    found
}

/// The project may itself be a workspace. npm would then look for its siblings in the registry, and find a stranger's.
/// Returns the lock that npm would need, and won't see.
fn check_enclosing(project: &Path, record: &mut Record) -> io::Result<Option<PathBuf>> {
    let mut above = project.ancestors().skip(1).map(|root| (root, workspaces(root, record)));
    let Some((root, siblings)) = above.find(|(_, all)| all.iter().any(|folder| folder == project)) else {
        return Ok(None);
    };
    let lock_of =
        |folder: &Path| LOCKS.iter().chain(&OTHER_LOCKS).map(|name| folder.join(name)).find(|lock| lock.exists());
    let missed_lock = lock_of(root).filter(|_| lock_of(project).is_none());
    let (root, names) =
        (root.display(), Vec::from_iter(siblings.iter().map(|folder| manifest(folder)["name"].clone())));
    let package = manifest(project);
    let mut by_name = dependencies(&package).filter(|(_, version)| local_path(version).is_none());
    if let Some((name, _)) = by_name.find(|(name, _)| names.contains(&(*name).into())) {
        return Err(io::Error::other(format!(
            "`{name}` is another workspace of `{root}`: deploy that folder, or make it a `file:` dependency"
        )));
    }
    record.warnings.push(format!("this is a workspace of `{root}`, whose lock file and dependencies are not followed"));
    Ok(missed_lock.filter(|_| dependencies(&package).any(|(_, version)| local_path(version).is_none())))
}

/// Their names and versions.
pub(super) fn dependencies(package: &Value) -> impl Iterator<Item = (&str, &str)> {
    let all = DEPENDENCIES.iter().filter_map(|sort| package[sort].as_object()).flatten();
    all.filter_map(|(name, version)| Some((name.as_str(), version.as_str()?)))
}

fn local_path(version: &str) -> Option<&str> {
    version.strip_prefix("file:").or(version.starts_with(['.', '/']).then_some(version))
}

/// Resolves `..` by the names alone, as npm does.
fn normalized(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut path, part| {
        match part {
            Component::ParentDir => drop(path.pop()),
            _ => path.push(part),
        }
        path
    })
}
