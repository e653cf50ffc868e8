//! Patterns for names, written as in a `.gitignore`.

mod rule;

use std::io;
use std::path::Path;

use embermesh_types::text;

use self::rule::Rule;
use super::unreadable;

pub(super) const IGNORE_FILE: &str = ".embermeshignore";
/// Version control, caches, local environments, what editors write beside a file, and our own settings.
const LEFT_OUT: &str = ".git .hg .svn __pycache__ .cache .mypy_cache .pytest_cache .ruff_cache .npm .tox .venv \
    .DS_Store .*.sw[n-px] [#]*# .#* *~ *.kate-swp *___jb_???___ /.embermeshignore embermesh-app.toml";

#[derive(Clone, Default)]
pub(in crate::commands) struct Patterns(Vec<Rule>);

impl Patterns {
    /// What is left out of every folder.
    pub(in crate::commands) fn standard() -> Self {
        Self::default().and(LEFT_OUT.split(' '))
    }

    /// The standard patterns, then those of the folder's file, then those of `--exclude`.
    pub(super) fn of_folder(folder: &Path, exclude: &[String]) -> io::Result<Self> {
        let (file, mut all) = (folder.join(IGNORE_FILE), Self::standard());
        let written =
            if file.symlink_metadata().is_ok() { text::read(&file).map_err(unreadable(&file))? } else { String::new() };
        let lines = written.lines().map(|line| (IGNORE_FILE, line));
        for (origin, line) in lines.chain(exclude.iter().map(|line| ("--exclude", line.as_str()))) {
            all.0.push(Rule::parse(line).map_err(|why| {
                io::Error::other(format!("`{line}` of {origin} is no pattern ({why}): write it as in a .gitignore"))
            })?);
        }
        Ok(all)
    }

    /// Skips the lines that are no patterns, as git does.
    pub(in crate::commands) fn and<'a>(mut self, lines: impl IntoIterator<Item = &'a str>) -> Self {
        self.0.extend(lines.into_iter().filter_map(|line| Rule::parse(line).ok()));
        self
    }

    /// Whether the last pattern that matches this very name excludes it.
    pub(super) fn verdict(&self, name: &str, is_folder: bool) -> Option<bool> {
        self.0.iter().rev().find_map(|rule| rule.verdict(name, is_folder))
    }

    /// Whether they exclude the name or a folder above it.
    pub(in crate::commands) fn cover(&self, name: &str, is_folder: bool) -> bool {
        self.verdicts(name, is_folder).any(|excludes| excludes)
    }

    /// Whether a `!PATTERN` names the file or a folder above it.
    pub(in crate::commands) fn ask_for(&self, file: &str) -> bool {
        self.verdicts(file, false).any(|excludes| !excludes)
    }

    /// Whether a `!PATTERN` matches this very name, and not just all in its folder.
    pub(super) fn ask_by_name_for(&self, name: &str, is_folder: bool) -> bool {
        self.0.iter().any(|rule| !rule.is_blanket && rule.verdict(name, is_folder) == Some(false))
    }

    /// The verdict without the patterns that match all in a folder.
    pub(super) fn verdict_by_name(&self, name: &str, is_folder: bool) -> Option<bool> {
        self.0.iter().rev().filter(|rule| !rule.is_blanket).find_map(|rule| rule.verdict(name, is_folder))
    }

    /// For Docker, the last pattern counts that matches the name or a folder above it.
    pub(super) fn cover_as_docker(&self, name: &str, is_folder: bool) -> bool {
        let verdict =
            |rule: &Rule| with_folders(name, is_folder).find_map(|(name, is_folder)| rule.verdict(name, is_folder));
        self.0.iter().rev().find_map(verdict) == Some(true)
    }

    pub(super) fn have_exceptions(&self) -> bool {
        self.0.iter().any(Rule::is_exception)
    }

    /// Drops the patterns that exclude this file.
    pub(super) fn forget_those_for(&mut self, file: &str) {
        self.0.retain(|rule| rule.verdict(file, false) != Some(true));
    }

    fn verdicts(&self, name: &str, is_folder: bool) -> impl Iterator<Item = bool> {
        with_folders(name, is_folder).filter_map(|(name, is_folder)| self.verdict(name, is_folder))
    }
}

/// The folders above the name, and then the name.
fn with_folders(name: &str, is_folder: bool) -> impl Iterator<Item = (&str, bool)> {
    name.match_indices('/').map(move |(at, _)| (&name[..at], true)).chain([(name, is_folder)])
}
