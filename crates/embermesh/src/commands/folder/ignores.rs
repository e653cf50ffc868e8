//! Decides which of the files that git or another tool ignores stay on the user's machine: all that the app does not need.

use std::io;
use std::path::{Path, PathBuf};

use super::git::{GitIgnores, text_of};
use super::{Patterns, needs};

pub(super) const GIT: &str = "git";
/// In these, a pattern begins at the top even if it has no slash.
const DOCKER_FILES: [&str; 2] = [".dockerignore", ".containerignore"];
/// Those of other tools that ship a folder.
const OTHER_FILES: [&str; 7] =
    [".gcloudignore", ".slugignore", ".vercelignore", ".railwayignore", ".cfignore", ".ebignore", ".funcignore"];
/// Stands for whatever a build may write into a folder. It tells `dist/*` from patterns for single files.
const ANY_OUTPUT: &str = "embermesh-any-output";
/// Does the same for `*.js`, which ignores the output of TypeScript's compiler in these folders.
const ANY_SCRIPT: &str = "embermesh-any-output.js";
const SCRIPT_FOLDERS: [&str; 3] = ["dist", "build", "out"];

pub(super) struct Ignores {
    root: PathBuf,
    git: GitIgnores,
    others: Vec<(&'static str, Patterns)>,
    /// What the app's commands name.
    named: Vec<String>,
    /// The modules that lie beside the code.
    installed: Vec<String>,
}

/// What holds for a file, or for the contents of a folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Packed, unless it is ignored.
    Own,
    /// Ignored by this tool or file, and packed only as an exception.
    Ignored(&'static str),
    /// The output of a build. Only data that is ignored by its own name stays out.
    Built,
    /// Modules, or what the user has asked for. No ignore file counts.
    Whole,
}

impl Ignores {
    /// Also returns the scope of the root, which is packed even if a repository above it ignores it.
    pub(super) fn of(root: &Path, commands: &[String]) -> io::Result<(Self, Scope)> {
        let mut others = Vec::new();
        for file in DOCKER_FILES.into_iter().chain(OTHER_FILES) {
            let text = text_of(&root.join(file))?;
            let convert = if DOCKER_FILES.contains(&file) { anchored } else { str::to_owned };
            let lines = Vec::from_iter(text.lines().map(convert));
            others
                .extend((!lines.is_empty()).then(|| (file, Patterns::default().and(lines.iter().map(String::as_str)))));
        }
        let mut git = GitIgnores::above(root)?;
        let is_ignored = root.ancestors().any(|folder| git.matches(folder, true));
        if is_ignored {
            git.forget_patterns_for(&root.join(ANY_SCRIPT));
        }
        git.enter(root)?;
        let is_output = is_ignored || has_ignored_contents(&git, root);
        let is_built = is_output && needs::is_built_folder(root.to_string_lossy().trim_start_matches('/'));
        let named = needs::named_by(root, commands);
        let ignores = Self { root: root.to_owned(), git, others, named, installed: needs::installed_in(root) };
        Ok((ignores, if is_built { Scope::Built } else { Scope::Own }))
    }

    /// The scope of a name in a folder that has the scope `outer`. `is_asked` says that a `!PATTERN` of the user's matches it.
    pub(super) fn scope_of(&mut self, name: &str, is_folder: bool, is_asked: bool, outer: Scope) -> io::Result<Scope> {
        if outer == Scope::Whole {
            return Ok(Scope::Whole);
        }
        let path = self.root.join(name);
        let ignorer = self.ignorer(name, is_folder, outer);
        if !is_folder {
            let stays = |tool: &&str| !is_asked && !self.is_needed(name, tool, outer);
            return Ok(ignorer.filter(stays).map_or(Scope::Own, Scope::Ignored));
        }
        // The contents of an ignored folder may be unreadable.
        self.git.enter(&path).or_else(|error| ignorer.map(drop).ok_or(error))?;
        let is_output = ignorer.is_some() || has_ignored_contents(&self.git, &path);
        let is_named = self.named.iter().any(|it| it == name);
        // A copy of the project in an ignored folder has a `dist` too.
        let is_in_use = !matches!(outer, Scope::Ignored(_));
        let has_modules = || {
            let is_known = needs::MODULE_FOLDERS.iter().any(|folder| path.ends_with(folder));
            // Other things than modules are called `vendor` too.
            is_known && (is_output || !path.ends_with("vendor"))
                || self.installed.iter().any(|it| it == name)
                || is_output && (path.join("pyvenv.cfg").exists() || !needs::installed_in(&path).is_empty())
        };
        Ok(match ignorer {
            _ if is_asked && is_output || is_in_use && has_modules() => Scope::Whole,
            Some(tool) if outer == Scope::Built && needs::is_data(name, true) => Scope::Ignored(tool),
            _ if outer == Scope::Built => Scope::Built,
            _ if is_output
                && (is_named
                    || is_in_use && needs::is_built_folder(name) && !needs::may_hold_uploads(&self.root, name)) =>
            {
                Scope::Built
            }
            Some(tool) => Scope::Ignored(tool),
            None => Scope::Own,
        })
    }

    /// Whether something in this ignored folder may be packed all the same.
    pub(super) fn may_spare_part_of(&self, folder: &str) -> bool {
        self.named.iter().any(|name| Path::new(name).starts_with(folder))
            || self.others.iter().any(|(_, patterns)| patterns.have_exceptions())
            || self.git.tracks(folder)
    }

    pub(super) fn lacks_tracked_files(&self) -> bool {
        self.git.has_failed()
    }

    fn ignorer(&self, name: &str, is_folder: bool, outer: Scope) -> Option<&'static str> {
        let by_git = match outer {
            Scope::Ignored(GIT) => true,
            Scope::Built => self.git.matches_by_name(&self.root.join(name), is_folder),
            _ => self.git.matches(&self.root.join(name), is_folder),
        };
        if by_git {
            return Some(GIT);
        }
        let ignores = |patterns: &Patterns| match outer {
            Scope::Built => patterns.verdict_by_name(name, is_folder) == Some(true),
            _ => patterns.cover_as_docker(name, is_folder),
        };
        self.others.iter().find(|(_, patterns)| ignores(patterns)).map(|(file, _)| *file)
    }

    /// Whether a file that the tool ignores is packed.
    fn is_needed(&self, name: &str, tool: &str, outer: Scope) -> bool {
        if needs::is_data(name, false) {
            return tool == GIT && self.git.tracks(name);
        }
        let is_kept =
            |source: String| self.root.join(&source).is_file() && self.ignorer(&source, false, outer).is_none();
        outer == Scope::Built
            || outer == Scope::Own && (needs::is_built_file(name) || needs::sources_of(name).any(is_kept))
            || self.named.iter().chain(&self.installed).any(|it| it == name)
            || self.git.tracks(name)
    }
}

fn has_ignored_contents(git: &GitIgnores, folder: &Path) -> bool {
    git.matches(&folder.join(ANY_OUTPUT), false)
        || SCRIPT_FOLDERS.iter().any(|name| folder.ends_with(name)) && git.matches(&folder.join(ANY_SCRIPT), false)
}

/// A line of a `.dockerignore`, as a `.gitignore` would have it.
fn anchored(line: &str) -> String {
    let line = line.trim();
    match line.strip_prefix('!') {
        _ if line.is_empty() || line.starts_with('#') => String::new(),
        Some(path) => format!("!/{}", path.trim().trim_start_matches("./").trim_matches('/')),
        None => format!("/{}", line.trim_start_matches("./").trim_matches('/')),
    }
}
