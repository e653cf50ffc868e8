//! Shell-style expansion for paths that did not pass through a shell.

use std::env::{self, VarError};
use std::path::{Path, PathBuf};

/// Expands `~` to the home folder and `$NAME` to an environment variable, unless the literal path exists.
pub fn expand(path: &Path) -> Result<PathBuf, String> {
    expand_with(path, |name| env::var(name).ok())
}

fn expand_with(path: &Path, variable: impl Fn(&str) -> Option<String>) -> Result<PathBuf, String> {
    let text = match path.to_str() {
        Some(text) if text.starts_with('~') || text.contains('$') => text,
        _ => return Ok(path.to_owned()),
    };
    if path.exists() {
        tracing::warn!(path = text, "the path is not expanded, because it exists as written");
        return Ok(path.to_owned());
    }
    let set = |name: &str| variable(name).filter(|value| !value.is_empty());
    let found = |name: &str| set(name).map(Some).ok_or(VarError::NotPresent);
    let expanded = shellexpand::full_with_context(text, || set("HOME"), found)
        .map_err(|missing| format!("`{text}` can't be used: the variable {} is not set", missing.var_name))?;
    if expanded.starts_with('~') {
        let why = if text.starts_with("~/") || text == "~" { "HOME is not set" } else { "only ~/ stands for a folder" };
        return Err(format!("`{text}` can't be used: {why}; write the whole path"));
    }
    Ok(expanded.into_owned().into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn expanded(path: &str) -> Result<PathBuf, String> {
        expand_with(path.as_ref(), |name| match name {
            "HOME" => Some("/home/ada".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        })
    }

    #[test]
    fn the_home_folder_and_variables_are_put_in() {
        for (path, read) in [
            ("~", "/home/ada"),
            ("~/mesh", "/home/ada/mesh"),
            ("$HOME/mesh", "/home/ada/mesh"),
            ("${HOME}/mesh", "/home/ada/mesh"),
            ("./~/mesh", "./~/mesh"),
            ("/var/lib/mesh", "/var/lib/mesh"),
            ("", ""),
        ] {
            assert_eq!(expanded(path), Ok(read.into()), "{path}");
        }
        for (path, said) in [
            ("~ada/mesh", "whole path"),
            ("$NOWHERE/mesh", "NOWHERE is not set"),
            ("/srv/${EMPTY}/mesh", "EMPTY is not set"),
        ] {
            let error = expanded(path).unwrap_err();
            assert!(error.contains(path) && error.contains(said), "{error}");
        }
        assert!(expand_with("~/mesh".as_ref(), |_| None).unwrap_err().contains("HOME is not set"));
    }

    #[test]
    fn what_is_there_by_that_very_name_is_meant() {
        let folder = tempfile::tempdir().unwrap();
        let odd = folder.path().join("$HOME");
        assert_ne!(expanded(odd.to_str().unwrap()).unwrap(), odd);
        std::fs::create_dir(&odd).unwrap();
        assert_eq!(expanded(odd.to_str().unwrap()).unwrap(), odd);
    }
}
