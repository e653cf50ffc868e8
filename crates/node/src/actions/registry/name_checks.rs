//! Checks the names that users give to entries.

use embermesh_types::name::{NAME_MAX_BYTES, split};

use super::RegistryError;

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

pub(super) fn check_plain(what: &'static str, namespace: &str, name: &str) -> Result<(), RegistryError> {
    check_name("namespace", namespace)?;
    check_name(what, name)
}
