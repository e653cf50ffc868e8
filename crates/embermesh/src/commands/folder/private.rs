//! Recognises what belongs to the user, and not to the project.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;

use embermesh_host::data_dir::is_secured;
use embermesh_host::names::home_dir;

use crate::commands::context::file::standard_path;

/// Whether the folder is the user's home, or has it inside.
pub(in crate::commands) fn holds_home(folder: &Path) -> bool {
    let home = home_dir().and_then(|home| home.canonicalize().ok());
    home.zip(folder.canonicalize().ok()).is_some_and(|(home, folder)| home.starts_with(folder) && has_dotfiles(&home))
}

/// A pipeline may set `$HOME` to its checkout, which has none of these.
fn has_dotfiles(home: &Path) -> bool {
    ".aws .bash_history .bashrc .config .gnupg .local .netrc .profile .ssh .zshrc"
        .split(' ')
        .any(|name| home.join(name).exists())
}

/// Whether it is a file of contexts, or the data folder of a secured node.
pub(in crate::commands) fn has_mesh_keys(path: &Path, about: &Metadata) -> bool {
    static CONTEXTS: LazyLock<Option<Metadata>> = LazyLock::new(|| standard_path()?.metadata().ok());
    if about.is_dir() {
        return path.join("agent.lock").exists() && is_secured(path);
    }
    let is_in_use = CONTEXTS.as_ref().is_some_and(|own| own.dev() == about.dev() && own.ino() == about.ino());
    is_in_use || path.ends_with("embermesh/contexts.toml")
}

/// OpenWhisk's `virtualenv` is meant to be shipped.
pub(super) fn is_environment(folder: &Path) -> bool {
    !folder.ends_with("virtualenv") && ["pyvenv.cfg", "conda-meta"].iter().any(|mark| folder.join(mark).exists())
}
