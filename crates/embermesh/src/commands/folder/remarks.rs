//! Tells the user what is packed and what is not, where that may be a surprise.

use super::patterns::IGNORE_FILE;
use super::{Entry, Listing, NODE_MODULES, ignored_by_git};
use crate::output::visible;

/// A remark names at most this many entries and counts the rest.
const MOST_NAMED: usize = 20;
/// Ignored by git, and meant to be shipped.
const BUILT: [&str; 3] = [NODE_MODULES, "dist", "virtualenv"];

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
        remarks.extend(named(self.packed_unasked()).map(|names| {
            format!(
                "warning: git ignores these, but they are packed: {names}; {IGNORE_FILE} or --exclude leaves them out"
            )
        }));
        remarks.extend(self.files().filter(|file| may_have_secrets(file)).take(MOST_NAMED).map(|file| {
            format!(
                "warning: `{}` is packed, so whoever may read the code can read it: move it out, and use `embermesh secret set`",
                visible(&file.name)
            )
        }));
        remarks
    }

    /// What git ignores, unless the user has asked for it with `!NAME`.
    fn packed_unasked(&self) -> impl Iterator<Item = &str> {
        let mut ignored =
            Vec::from_iter(ignored_by_git(self).filter_map(|(entry, top)| top.filter(|_| entry.is_file())));
        ignored.dedup_by_key(|top| top.name.clone());
        ignored.retain(|top| {
            !top.name.split('/').any(|part| BUILT.contains(&part))
                && self.excluded.verdict(&top.name, !top.is_file()).is_none()
        });
        ignored.into_iter().map(|top| &*top.name)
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

fn may_have_secrets(file: &Entry) -> bool {
    let name = file.file_name();
    let is_template = [".example", ".sample", ".template"].iter().any(|ending| name.ends_with(ending));
    (name.ends_with(".env") || name.starts_with(".env.") || name == ".npmrc") && !is_template && !file.is_module()
}
