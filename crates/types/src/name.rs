//! Names of entries. An action in a package is an entry of the package's namespace with the name `package/action`.

use std::fmt;

use serde::{Deserialize, Serialize};

pub const NAME_MAX_BYTES: usize = 256;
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
