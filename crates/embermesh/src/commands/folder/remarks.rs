//! Tells the user what is packed and what is not, where that may be a surprise.

use std::collections::HashSet;

use embermesh_types::text;

use super::patterns::IGNORE_FILE;
use super::{Entry, Form, Listing, NODE_MODULES, git, ignored_by_git, private};
use crate::output::visible;

/// A remark names at most this many entries and counts the rest.
const MOST_NAMED: usize = 20;
/// Ignored by git, and meant to be shipped.
const BUILT: [&str; 3] = [NODE_MODULES, "dist", "virtualenv"];
/// Those of other tools that ship a folder.
const IGNORE_FILES: [&str; 10] = [
    ".dockerignore",
    ".containerignore",
    ".gcloudignore",
    ".slugignore",
    ".vercelignore",
    ".railwayignore",
    ".cfignore",
    ".ebignore",
    ".funcignore",
    ".npmignore",
];
/// The uppermost files are searched for keys, if they are small.
const MOST_READ: usize = 5_000;
const MAX_READ_BYTES: u64 = 32 << 10;

impl Listing {
    /// `folder` is the name that the user has given.
    pub(in crate::commands) fn remarks(&self, folder: &str) -> Vec<String> {
        let files = self.files().count();
        let left_out = named(self.left_out.iter().map(String::as_str)).map(|names| format!("; left out {names}"));
        let plural = if files == 1 { "" } else { "s" };
        let mut remarks =
            vec![format!("note: packed {files} file{plural} of `{folder}`{}", left_out.unwrap_or_default())];
        remarks.extend(named(self.outward.iter().map(String::as_str)).map(|names| {
            format!("warning: these links lead out of what is packed, and are left out: {names}; --follow-links packs their targets")
        }));
        remarks.extend(self.ignored_by_others());
        remarks.extend(self.doubtful_files());
        remarks
    }

    fn ignored_by_others(&self) -> Vec<String> {
        let by_git = ignored_by_git(self).filter_map(|(entry, top)| top.filter(|_| entry.is_file()));
        let mut lists = vec![("git", Vec::from_iter(by_git))];
        for file in IGNORE_FILES.into_iter().filter(|file| self.folder().join(file).exists()) {
            let patterns = git::read(&self.folder().join(file));
            let is_top = |entry: &&Entry| {
                patterns.verdict(&entry.name, entry.form == Form::Folder) == Some(true)
                    && entry.name.rsplit_once('/').is_none_or(|(folder, _)| !patterns.cover(folder, true))
            };
            lists.push((file, self.entries.iter().filter(is_top).collect()));
        }
        let mut told = HashSet::new();
        let mut warnings = Vec::new();
        for (tool, mut tops) in lists {
            tops.retain(|top| told.insert(&top.name) && !self.is_meant(top));
            warnings.extend(named(tops.iter().map(|top| &*top.name)).map(|names| {
                format!("warning: {tool} ignores these, but they are packed: {names}; {IGNORE_FILE} or --exclude leaves them out")
            }));
        }
        warnings
    }

    /// Whether it was built to be shipped, or the user has asked for it with `!NAME`.
    fn is_meant(&self, entry: &Entry) -> bool {
        entry.name.split('/').any(|part| BUILT.contains(&part))
            || self.excluded.verdict(&entry.name, !entry.is_file()).is_some()
    }

    fn doubtful_files(&self) -> impl Iterator<Item = String> {
        let mut own = Vec::from_iter(self.files().filter(|file| !file.is_module()));
        own.sort_by_cached_key(|file| file.depth());
        let mut secret = Vec::new();
        let mut broken = Vec::new();
        for (number, file) in own.into_iter().enumerate() {
            let is_read = number < MOST_READ && file.bytes <= MAX_READ_BYTES;
            let text = if is_read { text::read(&file.path()).unwrap_or_default() } else { String::new() };
            secret.extend(private::may_have_secrets(&file.name, &text).then(|| format!("`{}`", file.name)));
            broken.extend(is_script_with_crlf(file, &text).then_some(&*file.name));
        }
        let (is, it) = if secret.len() == 1 { ("is", "it") } else { ("are", "them") };
        let of_secrets = named(secret.iter().map(String::as_str)).map(|names| {
            format!(
                "warning: {names} {is} packed, so whoever may read the code can read {it}: move {it} out, and use `embermesh secret set`"
            )
        });
        let of_scripts = named(broken.into_iter()).map(|names| {
            format!("warning: Linux can't run scripts whose lines end as on Windows (CRLF): {names}; save them with LF")
        });
        of_secrets.into_iter().chain(of_scripts)
    }
}

/// The shallowest first.
fn named<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut names = Vec::from_iter(names);
    names.sort_by_cached_key(|name| name.matches('/').count());
    match names.len() {
        0 => None,
        1..=MOST_NAMED => Some(visible(&names.join(", "))),
        all => Some(format!("{} and {} more", visible(&names[..MOST_NAMED].join(", ")), all - MOST_NAMED)),
    }
}

/// A shell or the kernel would take the CR for a part of the line's last word.
fn is_script_with_crlf(file: &Entry, text: &str) -> bool {
    let Some(first) = text.split('\n').next().and_then(|line| line.strip_suffix('\r')) else { return false };
    let is_executable = matches!(file.form, Form::File { executable: true, .. });
    file.name.ends_with(".sh") || first.starts_with("#!") && (is_executable || first.ends_with("sh"))
}
