//! Recognises what belongs to the user, and not to the project.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;

use embermesh_host::data_dir::is_secured;
use embermesh_host::names::home_dir;

use super::Patterns;
use crate::commands::context::file::standard_path;

/// Where programs keep passwords and keys.
const SECRETS: &str = "*.env .env.* .envrc .npmrc .pypirc .netrc .pgpass .my.cnf .git-credentials .vault-token .wskprops \
    .*_history .ssh/ .gnupg/ .aws/ .azure/ .kube/ **/.docker/config.json **/.config/gcloud/ **/.config/gh/ kubeconfig \
    id_rsa id_dsa id_ecdsa id_ed25519 *.key *.p12 *.pfx *.ppk *.jks *.kdbx *.tfstate credentials.json client_secret*.json \
    secrets.toml !*.example !*.sample !*.template";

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
pub(super) fn has_mesh_keys(path: &Path, about: &Metadata) -> bool {
    static CONTEXTS: LazyLock<Option<Metadata>> = LazyLock::new(|| standard_path()?.metadata().ok());
    if about.is_dir() {
        return path.join("agent.lock").exists() && is_secured(path);
    }
    let is_in_use = CONTEXTS.as_ref().is_some_and(|own| own.dev() == about.dev() && own.ino() == about.ino());
    is_in_use || path.ends_with("embermesh/contexts.toml")
}

/// OpenWhisk's `virtualenv` is meant to be shipped.
pub(in crate::commands) fn is_environment(folder: &Path) -> bool {
    !folder.ends_with("virtualenv") && ["pyvenv.cfg", "conda-meta"].iter().any(|mark| folder.join(mark).exists())
}

pub(super) fn may_have_secrets(name: &str, text: &str) -> bool {
    static NAMES: LazyLock<Patterns> = LazyLock::new(|| Patterns::default().and(SECRETS.split(' ')));
    NAMES.cover(name, false) || text.contains("PRIVATE KEY-----") || text.contains("PRIVATE KEY BLOCK-----")
}
