//! Patterns for names, written as in a `.gitignore`.

use std::io;
use std::path::Path;

use embermesh_types::text;
use glob::{MatchOptions, Pattern};

use super::unreadable;

pub(super) const IGNORE_FILE: &str = ".embermeshignore";
/// Version control, caches, local environments, and what editors write beside a file.
const LEFT_OUT: &str = ".git .hg .svn __pycache__ .cache .mypy_cache .pytest_cache .ruff_cache .npm .tox .venv \
    .DS_Store .*.sw[n-px] [#]*# .#* *~ *.kate-swp *___jb_???___ /.embermeshignore";
const OPTIONS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

#[derive(Clone, Default)]
pub(in crate::commands) struct Patterns(Vec<Rule>);

#[derive(Clone)]
struct Rule {
    pattern: Pattern,
    is_exception: bool,
    only_folders: bool,
    /// It is matched with the whole path, and not with the last name.
    is_anchored: bool,
}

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
            all.0.extend(Rule::parse(line).map_err(|why| {
                io::Error::other(format!("`{line}` of {origin} is no pattern ({why}): write it as in a .gitignore"))
            })?);
        }
        Ok(all)
    }

    /// Skips the lines that are no patterns, as git does.
    pub(in crate::commands) fn and<'a>(mut self, lines: impl IntoIterator<Item = &'a str>) -> Self {
        self.0.extend(lines.into_iter().filter_map(|line| Rule::parse(line).ok()?));
        self
    }

    /// Whether the last pattern that matches this very name excludes it.
    pub(super) fn verdict(&self, name: &str, is_folder: bool) -> Option<bool> {
        let last = name.rsplit_once('/').map_or(name, |(_, last)| last);
        let mut rules = self.0.iter().rev().filter(|rule| is_folder || !rule.only_folders);
        let rule = rules.find(|rule| rule.pattern.matches_with(if rule.is_anchored { name } else { last }, OPTIONS))?;
        Some(!rule.is_exception)
    }

    /// Whether they exclude the name or a folder above it.
    pub(in crate::commands) fn cover(&self, name: &str, is_folder: bool) -> bool {
        self.verdicts(name, is_folder).any(|excludes| excludes)
    }

    /// Whether a `!PATTERN` names the file or a folder above it.
    pub(in crate::commands) fn ask_for(&self, file: &str) -> bool {
        self.verdicts(file, false).any(|excludes| !excludes)
    }

    fn verdicts(&self, name: &str, is_folder: bool) -> impl Iterator<Item = bool> {
        let above = name.match_indices('/').map(move |(at, _)| (&name[..at], true));
        above.chain([(name, is_folder)]).filter_map(|(name, is_folder)| self.verdict(name, is_folder))
    }
}

impl Rule {
    fn parse(line: &str) -> Result<Option<Self>, &'static str> {
        let line = if line.ends_with("\\ ") { line } else { line.trim_end() };
        if line.is_empty() || line.starts_with('#') {
            return Ok(None);
        }
        let path = line.strip_prefix('!').unwrap_or(line).trim_end_matches('/');
        let parts = Vec::from_iter(path.trim_start_matches("./").trim_start_matches('/').split('/').map(as_glob));
        Ok(Some(Self {
            pattern: Pattern::new(&parts.join("/")).map_err(|error| error.msg)?,
            is_exception: line.starts_with('!'),
            only_folders: line.ends_with('/'),
            is_anchored: path.contains('/'),
        }))
    }
}

/// The library knows no backslash, no `[^`, and no `**` within a name.
fn as_glob(name: &str) -> String {
    let (mut glob, mut letters) = (String::new(), name.chars());
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => glob.push_str(&Pattern::escape(&String::from_iter(letters.next()))),
            '^' if glob.ends_with('[') => glob.push('!'),
            '*' if glob.ends_with('*') && name != "**" => {}
            _ => glob.push(letter),
        }
    }
    glob
}
