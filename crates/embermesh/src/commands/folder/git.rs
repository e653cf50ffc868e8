//! Finds the entries that git ignores. It needs neither git nor a repository.

use std::path::Path;

use embermesh_types::text;

use super::{Entry, Form, Listing, Patterns};

const IGNORE_FILE: &str = ".gitignore";

/// The entries in their order, each with the ignored entry that it is or lies in.
pub(in crate::commands) fn ignored_by_git(listing: &Listing) -> impl Iterator<Item = (&Entry, Option<&Entry>)> {
    let root = &*listing.root.path;
    let top = root.ancestors().find(|folder| folder.join(".git").exists()).unwrap_or(root);
    let above = root.ancestors().take_while(|folder| folder.starts_with(top)).map(|folder| (folder, IGNORE_FILE));
    let above = above.chain([(top, ".git/info/exclude")]);
    let mut files = Vec::from_iter(above.map(|(folder, file)| (folder.to_owned(), read(&folder.join(file)))));
    files.extend(ignore::gitignore::gitconfig_excludes_path().map(|of_user| (top.to_owned(), read(&of_user))));
    files.reverse();
    let (outer, mut ignored) = (files.len(), None::<&Entry>);
    listing.entries.iter().map(move |entry| {
        ignored = ignored.filter(|folder| folder.depth() < entry.depth());
        if ignored.is_none() {
            files.truncate(outer + entry.depth());
            let (path, is_folder) = (entry.path(), entry.form == Form::Folder);
            let mut inner_first = files.iter().rev();
            let verdict =
                inner_first.find_map(|(folder, it)| it.verdict(path.strip_prefix(folder).ok()?.to_str()?, is_folder));
            ignored = (verdict == Some(true)).then_some(entry);
            if is_folder {
                let patterns = if entry.is_module() { Patterns::default() } else { read(&path.join(IGNORE_FILE)) };
                files.push((path, patterns));
            }
        }
        (entry, ignored)
    })
}

pub(super) fn read(file: &Path) -> Patterns {
    Patterns::default().and(text::read(file).unwrap_or_default().lines())
}
