//! Reads what a git repository says about a folder. Its ignore files need neither git nor a repository.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use embermesh_types::text;

use super::{Patterns, unreadable};

const IGNORE_FILE: &str = ".gitignore";

pub(in crate::commands) struct Repository {
    pub(in crate::commands) top: PathBuf,
    /// Its `.git`. That of a worktree or a submodule lies elsewhere.
    common: PathBuf,
}

/// The ignore files that hold in the folder which a walk has reached.
pub(super) struct GitIgnores {
    root: PathBuf,
    repository: Option<Repository>,
    /// Each with the folder at which its patterns begin. The later ones override.
    files: Vec<(PathBuf, Patterns)>,
    /// `None` if git can't tell.
    tracked: OnceCell<Option<BTreeSet<String>>>,
}

impl Repository {
    pub(in crate::commands) fn around(path: &Path) -> Option<Self> {
        let top = path.ancestors().find(|folder| folder.join(".git").exists())?;
        let follow = |base: &Path, file: &str| {
            let written = text::read(&base.join(file)).ok()?;
            Some(base.join(written.trim_prefix("gitdir:").trim()))
        };
        let own = follow(top, ".git").unwrap_or_else(|| top.join(".git"));
        let common = follow(&own, "commondir").unwrap_or(own);
        Some(Self { top: top.to_owned(), common })
    }

    pub(in crate::commands) fn config(&self) -> Option<String> {
        text::read(&self.common.join("config")).ok()
    }

    pub(in crate::commands) fn is_clone(&self) -> bool {
        self.top.join(".git").is_file() || self.config().is_some_and(|config| config.contains("[remote \""))
    }

    /// The oldest commit that the checkout has.
    pub(in crate::commands) fn first_commit(&self) -> Option<String> {
        Some(git(&self.top, &["rev-list", "--max-parents=0", "HEAD"])?.lines().last()?.to_owned())
    }
}

impl GitIgnores {
    /// Has the files that lie outside the root.
    pub(super) fn above(root: &Path) -> io::Result<Self> {
        let repository = Repository::around(root);
        let top = repository.as_ref().map_or(root, |repository| &repository.top);
        let configured = repository.as_ref().and_then(|_| git(top, &["config", "--path", "core.excludesFile"]));
        let of_user =
            configured.map(|path| top.join(path.trim_end())).or_else(ignore::gitignore::gitconfig_excludes_path);
        let of_clone = repository.as_ref().map(|repository| repository.common.join("info/exclude"));
        let mut files = Vec::new();
        for file in of_user.into_iter().chain(of_clone) {
            files.push((top.to_owned(), read(&file)?));
        }
        let folders = Vec::from_iter(root.ancestors().skip(1).take_while(|folder| folder.starts_with(top)));
        for folder in folders.into_iter().rev() {
            files.push((folder.to_owned(), read(&folder.join(IGNORE_FILE))?));
        }
        Ok(Self { root: root.to_owned(), repository, files, tracked: OnceCell::new() })
    }

    /// Adds the folder's own file, and drops those of the folders that the walk has left.
    pub(super) fn enter(&mut self, folder: &Path) -> io::Result<()> {
        self.files.retain(|(base, _)| folder.starts_with(base));
        self.files.push((folder.to_owned(), read(&folder.join(IGNORE_FILE))?));
        Ok(())
    }

    /// Whether a pattern ignores this very path.
    pub(super) fn matches(&self, path: &Path, is_folder: bool) -> bool {
        let verdict = |(base, patterns): &(PathBuf, Patterns)| patterns.verdict(&below(base, path)?, is_folder);
        self.files.iter().rev().find_map(verdict) == Some(true)
    }

    /// The same, without the patterns that match all in a folder.
    pub(super) fn matches_by_name(&self, path: &Path, is_folder: bool) -> bool {
        let verdict = |(base, patterns): &(PathBuf, Patterns)| patterns.verdict_by_name(&below(base, path)?, is_folder);
        self.files.iter().rev().find_map(verdict) == Some(true)
    }

    /// Whether there is a repository whose tracked files were needed, and git has not listed them.
    pub(super) fn has_failed(&self) -> bool {
        self.repository.is_some() && matches!(self.tracked.get(), Some(None))
    }

    pub(super) fn forget_patterns_for(&mut self, file: &Path) {
        for (base, patterns) in &mut self.files {
            patterns.forget_those_for(&below(base, file).unwrap_or_default());
        }
    }

    /// Whether it is a tracked file, or a folder with one. Git ignores no such file. Without git, none is known.
    pub(super) fn tracks(&self, name: &str) -> bool {
        let tracked = self.tracked.get_or_init(|| {
            self.repository.as_ref()?;
            let list = git(&self.root, &["ls-files", "-z", "--recurse-submodules"])?;
            Some(list.split('\0').map(str::to_owned).collect())
        });
        let Some(tracked) = tracked else { return false };
        let folder = format!("{name}/");
        tracked.contains(name) || tracked.range(folder.clone()..).next().is_some_and(|file| file.starts_with(&folder))
    }
}

/// The text of an ignore file, which may be missing. Git reads bytes, so a comment in Latin-1 must not cost the patterns.
pub(super) fn text_of(file: &Path) -> io::Result<String> {
    if !file.is_file() {
        return Ok(String::new());
    }
    let bytes = fs::read(file).map_err(unreadable(file))?;
    Ok(text::decode(bytes.clone()).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
}

fn read(file: &Path) -> io::Result<Patterns> {
    Ok(Patterns::default().and(text_of(file)?.lines()))
}

fn below(base: &Path, path: &Path) -> Option<String> {
    Some(path.strip_prefix(base).ok()?.to_string_lossy().into_owned()).filter(|name| !name.is_empty())
}

/// What git prints, if it is installed and succeeds.
fn git(folder: &Path, args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // A repository's monitor is a program of its choice. The variables are set in hooks, for the hook's own repository.
    git.args(["-c", "core.fsmonitor="]).args(args).current_dir(folder).stdin(Stdio::null());
    let output = git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
