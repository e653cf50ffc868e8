//! Tells the user what is packed and what is not, where that may be a surprise.

use std::collections::BTreeMap;
use std::fs;

use embermesh_types::text;

use super::ignores::Ignores;
use super::patterns::IGNORE_FILE;
use super::{Entry, Form, Listing, needs, secrets};
use crate::commands::output::visible;

/// A remark names at most this many entries and counts the rest.
const MOST_NAMED: usize = 20;
/// The uppermost files are checked for line ends, if they are small.
const MOST_READ: usize = 5_000;
const MAX_READ_BYTES: u64 = 32 << 10;

impl Listing {
    /// `folder` is the name that the user has given. With `names_all`, no list is shortened.
    pub(in crate::commands) fn remarks(&self, folder: &str, names_all: bool) -> Vec<String> {
        let most = if names_all { usize::MAX } else { MOST_NAMED };
        let files = self.files().count();
        let left_out = named(&self.left_out, most).map(|names| format!("; left out {names}"));
        let plural = if files == 1 { "" } else { "s" };
        let mut remarks =
            vec![format!("note: packed {files} file{plural} of `{folder}`{}", left_out.unwrap_or_default())];
        remarks.extend(self.private_files(most));
        remarks.extend(named(&self.outward, most).map(|names| {
            format!("warning: these links lead out of what is packed, and are left out: {names}; --follow-links packs their targets")
        }));
        remarks.extend(named(&self.scripts_with_crlf(), most).map(|names| {
            format!("warning: Linux can't run scripts whose lines end as on Windows (CRLF): {names}; save them with LF")
        }));
        remarks
    }

    fn private_files(&self, most: usize) -> Vec<String> {
        let mut secrets = self.secrets.clone();
        let mut by_tool = BTreeMap::<_, Vec<_>>::new();
        for (name, tool) in &self.ignored {
            let is_login = secrets::is_login(name, self.folder().join(name).is_dir());
            let names = if is_login { &mut secrets } else { by_tool.entry(*tool).or_default() };
            names.push(name.clone());
        }
        secrets.sort();
        secrets.dedup();
        let mut remarks = Vec::new();
        for (tool, ignored) in &by_tool {
            remarks.extend(named(ignored, most).map(|names| format!("note: left out what {tool} ignores: {names}")));
        }
        if !by_tool.is_empty() && self.ignores.as_ref().is_some_and(Ignores::lacks_tracked_files) {
            remarks.push("warning: `git ls-files` fails here, so files that git tracks may be among them".to_owned());
        }
        remarks.extend(named(&self.ignored_databases(), most).map(|names| {
            format!("warning: the app starts without the data of these databases, which stay on this machine: {names}")
        }));
        remarks.extend(named(&secrets, most).map(|names| {
            format!("warning: left out what may hold secrets: {names}; give their values with --env-file or --secret")
        }));
        remarks.extend(by_tool.values().flatten().chain(&secrets).next().map(|name| {
            let pattern = visible(&pattern_for(name));
            format!(
                "note: to pack one of these, add a line such as `{pattern}` to {IGNORE_FILE}, or give it to --exclude"
            )
        }));
        remarks.extend(named(&self.packed_secrets, most).map(|names| {
            format!("warning: packed as you ask, so whoever may read the code can read the secrets in them: {names}")
        }));
        remarks
    }

    /// Also those directly in an ignored folder, such as Flask's `instance`.
    fn ignored_databases(&self) -> Vec<String> {
        let with_contents = self.ignored.iter().flat_map(|(name, _)| {
            let contents = fs::read_dir(self.folder().join(name)).into_iter().flatten().flatten().take(MOST_READ);
            contents.map(move |file| format!("{name}/{}", file.file_name().display())).chain([name.clone()])
        });
        with_contents.filter(|name| needs::is_database(name) && !name.ends_with("Thumbs.db")).collect()
    }

    fn scripts_with_crlf(&self) -> Vec<String> {
        let mut own = Vec::from_iter(self.files().filter(|file| !file.is_module()));
        own.sort_by_cached_key(|file| file.depth());
        let small = own.into_iter().take(MOST_READ).filter(|file| file.bytes <= MAX_READ_BYTES);
        let broken = small.filter(|file| is_script_with_crlf(file, &text::read(&file.path()).unwrap_or_default()));
        broken.map(|file| file.name.to_string()).collect()
    }
}

/// The shallowest first.
fn named(names: &[String], most: usize) -> Option<String> {
    let mut names = Vec::from_iter(names.iter().map(String::as_str));
    names.sort_by_cached_key(|name| name.matches('/').count());
    match names.len() {
        0 => None,
        all if all <= most => Some(visible(&names.join(", "))),
        all => {
            Some(format!("{} and {} more (`deploy --list` names all)", visible(&names[..most].join(", ")), all - most))
        }
    }
}

/// The pattern that asks for this name and no other.
fn pattern_for(name: &str) -> String {
    let escaped = name.chars().flat_map(|letter| r"\*?[".contains(letter).then_some('\\').into_iter().chain([letter]));
    "!/".chars().chain(escaped).collect()
}

/// A shell or the kernel would take the CR for a part of the line's last word.
fn is_script_with_crlf(file: &Entry, text: &str) -> bool {
    let Some(first) = text.split('\n').next().and_then(|line| line.strip_suffix('\r')) else { return false };
    let is_executable = matches!(file.form, Form::File { executable: true, .. });
    file.name.ends_with(".sh") || first.starts_with("#!") && (is_executable || first.ends_with("sh"))
}
