//! A Python package that is built from a folder. After an edit it is replaced by itself, and the other modules stay.

use std::collections::HashSet;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use embermesh_types::text;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::inputs::Inputs;
use super::run;

/// What building a package leaves in its folder, and what is no part of it.
const NOT_SOURCE: [&str; 4] = ["/build/", "*.egg-info/", "/venv/", "node_modules/"];

#[derive(Serialize, Deserialize)]
pub(super) struct LocalPackage {
    pub(super) folder: PathBuf,
    pub(super) sources: Inputs,
}

impl LocalPackage {
    pub(super) fn of(folder: &Path) -> Self {
        let mut sources = Inputs::default();
        sources.note_path(folder, &NOT_SOURCE);
        Self { folder: folder.to_owned(), sources }
    }

    /// The folders that setuptools writes beside the sources.
    fn build_folders(&self) -> impl Iterator<Item = PathBuf> {
        let all = paths_in(&self.folder).chain(paths_in(&self.folder.join("src")));
        all.filter(|path| path.extension() == Some("egg-info".as_ref()) || *path == self.folder.join("build"))
    }
}

/// Runs an installer that may build these packages.
pub(super) async fn run_tidily(installer: &mut Command, name: &str, packages: &[LocalPackage]) -> io::Result<()> {
    let build_folders = || packages.iter().flat_map(LocalPackage::build_folders).collect::<HashSet<_>>();
    let before = build_folders();
    let ended = run(installer, name, io::stderr()).await;
    // What this build has left would be packed, and would bring deleted files into the next one.
    for folder in build_folders().difference(&before) {
        let _ = fs::remove_dir_all(folder);
    }
    ended
}

/// Moves the only package in `new` into the place of its earlier build. Returns `false` if it has another version, other
/// dependencies or other commands now.
pub(super) fn replace(new: &Path, modules: &Path) -> io::Result<bool> {
    let Some(about) = paths_in(new).find(|path| path.extension() == Some("dist-info".as_ref())) else {
        return Ok(false);
    };
    let earlier = modules.join(about.file_name().unwrap_or_default());
    if ["METADATA", "entry_points.txt"]
        .iter()
        .any(|name| fs::read(about.join(name)).ok() != fs::read(earlier.join(name)).ok())
    {
        return Ok(false);
    }
    // A line has a path, its hash and its size.
    for name in text::read(&earlier.join("RECORD"))?.lines().filter_map(|line| line.rsplitn(3, ',').nth(2)) {
        let name = Path::new(text::unquoted(name));
        if name.components().all(|part| matches!(part, Component::Normal(_)))
            && fs::remove_file(modules.join(name)).is_ok()
        {
            // This ends at the first folder that is not empty.
            let _ = name.ancestors().skip(1).try_for_each(|folder| fs::remove_dir(modules.join(folder)));
        }
    }
    merge(new, modules).map(|()| true)
}

pub(super) fn merge(from: &Path, to: &Path) -> io::Result<()> {
    if !to.is_dir() {
        return fs::rename(from, to);
    }
    fs::read_dir(from)?.try_for_each(|entry| entry.and_then(|entry| merge(&entry.path(), &to.join(entry.file_name()))))
}

pub(super) fn paths_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
