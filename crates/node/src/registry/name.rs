//! Names of entries. An action in a package is an entry of the package's namespace with the name `package/action`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::RegistryError;

const NAME_MAX_BYTES: usize = 256;
/// The longest `package/action`.
pub const PATH_MAX_BYTES: usize = 2 * NAME_MAX_BYTES + 1;
/// Stands for "no package" in the URL of a web action, so no package may have this name.
pub const DEFAULT_PACKAGE: &str = "default";

/// The name by which one entry refers to another. Displayed as `/namespace/name`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityName {
    pub namespace: String,
    pub name: String,
}

impl EntityName {
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn is(&self, namespace: &str, name: &str) -> bool {
        self.namespace == namespace && self.name == name
    }
}

impl fmt::Display for EntityName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}/{}", self.namespace, self.name)
    }
}

/// The package of an action's name, if it has one, and the name within that package.
pub fn split(name: &str) -> (Option<&str>, &str) {
    memchr::memchr(b'/', name.as_bytes()).map_or((None, name), |at| (Some(&name[..at]), &name[at + 1..]))
}

/// Checks one part of a name by OpenWhisk's rule.
pub fn check_name(what: &'static str, name: &str) -> Result<(), RegistryError> {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let fits = name.len() <= NAME_MAX_BYTES
        && name.starts_with(word)
        && !name.ends_with(' ')
        && name.chars().all(|c| word(c) || matches!(c, '@' | ' ' | '.' | '&' | '-'));
    if fits {
        Ok(())
    } else {
        Err(RegistryError::BadName { what, name: name.chars().take(NAME_MAX_BYTES + 1).collect() })
    }
}

pub(super) fn check_action(namespace: &str, name: &str) -> Result<(), RegistryError> {
    check_name("namespace", namespace)?;
    let (package, action) = split(name);
    package.map_or(Ok(()), |package| check_name("package name", package))?;
    check_name("action name", action)
}

pub(super) fn check_package(namespace: &str, name: &str) -> Result<(), RegistryError> {
    check_name("namespace", namespace)?;
    check_name("package name", name)
}
