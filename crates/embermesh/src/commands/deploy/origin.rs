//! Remembers in an annotation which project a service was deployed from, and whether its command is that of a Procfile.

use std::path::Path;

use embermesh_host::names::home_dir;
use embermesh_types::annotations::DEPLOYED_FROM;
use embermesh_types::text;
use serde::{Deserialize, Serialize};

use crate::commands::action::Before;

#[derive(Serialize, Deserialize)]
pub(super) struct Origin {
    /// The folder in its repository, which is the same on each machine; or else its path.
    pub(super) project: String,
    pub(super) procfile: bool,
}

impl Origin {
    pub(super) fn of_action(before: &Before) -> Option<Self> {
        before.annotations.iter().find(|annotation| annotation.key == DEPLOYED_FROM)?.value.read()
    }

    /// `None` for what is no folder.
    pub(super) fn of_folder(folder: &Path, procfile: bool) -> Option<Self> {
        let folder = folder.canonicalize().ok().filter(|folder| folder.is_dir())?;
        let below = |top: &Path, name: &str| Some(Path::new(name).join(folder.strip_prefix(top).ok()?));
        let top = folder.ancestors().find(|top| top.join(".git").exists());
        let in_repository = top.and_then(|top| below(top, &remote(&text::read(&top.join(".git/config")).ok()?)?));
        let project = in_repository.or_else(|| below(&home_dir()?, "~")).unwrap_or_else(|| folder.clone());
        Some(Self { project: project.to_string_lossy().trim_end_matches('/').to_owned(), procfile })
    }
}

/// The host and path of a repository's `origin`.
fn remote(config: &str) -> Option<String> {
    let mut lines = config.split_once("[remote \"origin\"]")?.1.lines();
    let url = lines.find_map(|line| line.trim().strip_prefix("url")?.trim().strip_prefix('='))?.trim();
    let place = url.rsplit("://").next()?.rsplit('@').next()?.split('?').next()?;
    Some(place.trim_end_matches('/').trim_end_matches(".git").replace(':', "/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_has_one_name_without_a_login_however_it_was_cloned() {
        for url in ["git@example.org:lab/shop.git", "https://ada:token@example.org/lab/shop/"] {
            assert_eq!(
                remote(&format!("[remote \"origin\"]\n\turl = {url}\n")).as_deref(),
                Some("example.org/lab/shop")
            );
        }
    }
}
