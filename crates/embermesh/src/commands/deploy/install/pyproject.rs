//! What a project's pyproject.toml says about its installation.

use std::io;
use std::path::Path;

use embermesh_types::text;
use pep440_rs::{Version, VersionSpecifiers};
use serde_json::Value;

use crate::commands::folder::unreadable;

pub(super) const PYPROJECT: &str = "pyproject.toml";
pub(super) const SETUP: &str = "setup.py";
pub(super) const UV_SETTINGS: &str = "uv.toml";
/// Where a project names other origins than pip's index. There, a stranger's package may have the same name.
const UV_ORIGINS: [&str; 5] = ["index", "index-url", "extra-index-url", "find-links", "sources"];
const OTHER_ORIGINS: [&str; 2] = ["poetry", "pdm"];

pub(super) struct Pyproject {
    /// `null` if there is no such file.
    fields: Value,
    uv_settings: Value,
    has_setup: bool,
}

impl Pyproject {
    pub(super) fn of(folder: &Path) -> io::Result<Self> {
        Ok(Self {
            fields: read_toml(&folder.join(PYPROJECT))?,
            uv_settings: read_toml(&folder.join(UV_SETTINGS))?,
            has_setup: folder.join(SETUP).exists(),
        })
    }

    pub(super) fn dependencies(&self) -> Vec<&str> {
        texts(&self.fields["project"]["dependencies"]).collect()
    }

    /// Those of extras and groups, except that for development.
    pub(super) fn optional_dependencies(&self) -> impl Iterator<Item = &str> {
        let lists = [&self.fields["project"]["optional-dependencies"], &self.fields["dependency-groups"]];
        lists
            .into_iter()
            .filter_map(Value::as_object)
            .flatten()
            .filter(|(name, _)| *name != "dev")
            .flat_map(|(_, list)| texts(list))
    }

    pub(super) fn name(&self) -> Option<&str> {
        self.fields["project"]["name"].as_str()
    }

    /// Whether `dependencies` has all of them.
    pub(super) fn lists_dependencies(&self) -> bool {
        let project = &self.fields["project"];
        project["dependencies"].is_array()
            || project.is_object() && !self.is_dynamic() && self.fields["tool"]["poetry"]["dependencies"].is_null()
    }

    pub(super) fn is_package(&self) -> bool {
        let is_built = !self.fields["build-system"].is_null() && self.fields["tool"]["poetry"]["package-mode"] != false;
        is_built || self.has_setup || self.is_dynamic() || self.fields["tool"]["uv"]["package"] == true
    }

    /// Only its commands need the project itself to be installed, which then has to be repeated after each edit.
    pub(super) fn has_commands(&self) -> bool {
        self.is_package()
            && ["/project/scripts", "/tool/poetry/scripts"].iter().any(|key| self.fields.pointer(key).is_some())
    }

    /// The setting by which packages come from elsewhere than pip would look.
    pub(super) fn other_origin(&self) -> Option<String> {
        let tools = &self.fields["tool"];
        let of_uv = |settings: &Value| UV_ORIGINS.into_iter().find(|key| !settings[key].is_null());
        let of_other = OTHER_ORIGINS.into_iter().find(|tool| !tools[tool]["source"].is_null());
        let named = [
            of_uv(&self.uv_settings).map(|key| format!("`{key}` of {UV_SETTINGS}")),
            of_uv(&tools["uv"]).map(|key| format!("`tool.uv.{key}` of {PYPROJECT}")),
            of_other.map(|tool| format!("`tool.{tool}.source` of {PYPROJECT}")),
        ];
        named.into_iter().flatten().next()
    }

    /// `member` is relative to the project.
    fn has_member(&self, member: &Path) -> bool {
        let options = glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
        let names = |key: &str| {
            let patterns = texts(&self.fields["tool"]["uv"]["workspace"][key]);
            let mut patterns =
                patterns.flat_map(|it| glob::Pattern::new(it.trim_start_matches("./").trim_end_matches('/')));
            patterns.any(|pattern| pattern.matches_path_with(member, options))
        };
        names("members") && !names("exclude")
    }

    /// The versions of Python that the project asks for, unless `version` is one of them.
    pub(super) fn excludes(&self, version: &str) -> Option<&str> {
        let keys = ["/project/requires-python", "/tool/poetry/dependencies/python"];
        keys.iter().filter_map(|key| self.fields.pointer(key)?.as_str()).find(|wanted| !allows(wanted, version))
    }

    fn is_dynamic(&self) -> bool {
        texts(&self.fields["project"]["dynamic"]).any(|key| key == "dependencies")
    }
}

/// The root of the project's workspace of uv, or else the project.
pub(super) fn workspace_of(project: &Path) -> &Path {
    let has_it = |root: &&Path| {
        Pyproject::of(root).is_ok_and(|above| project.strip_prefix(root).is_ok_and(|member| above.has_member(member)))
    };
    project.ancestors().skip(1).find(has_it).unwrap_or(project)
}

/// `null` if there is no such file.
fn read_toml(file: &Path) -> io::Result<Value> {
    if !file.exists() {
        return Ok(Value::Null);
    }
    text::read(file).and_then(|text| toml::from_str(&text).map_err(io::Error::other)).map_err(unreadable(file))
}

pub(super) fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Reads PEP 440, and Poetry's forms. What can't be read allows all.
pub(super) fn allows(wanted: &str, version: &str) -> bool {
    wanted.split("||").map(str::trim).any(|range| {
        let range = match range.strip_prefix('~').filter(|rest| !rest.starts_with('=')) {
            Some(least) if least.matches('.').count() < 2 => format!("=={least}.*"),
            Some(least) => format!("~={least}"),
            None if range.starts_with(|c: char| c.is_ascii_digit()) => format!("=={}.*", range.trim_end_matches(".*")),
            None => range.replace('^', ">="),
        };
        let parsed = range.parse::<VersionSpecifiers>().ok().zip(version.parse::<Version>().ok());
        parsed.is_none_or(|(range, version)| range.contains(&version))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_pythons_is_read_in_the_standard_form_and_in_poetrys() {
        for wanted in [">=3.9, <4", "~=3.11.1", "^3.9", "~3.11", "3.11.*", "~3.8 || ^3.10", "*"] {
            assert!(allows(wanted, "3.11.2"), "{wanted}");
        }
        for wanted in [">=3.11.4", "<3.11", "!=3.11.*", "^3.12", "~3.10", "~3.10.1", "3.12"] {
            assert!(!allows(wanted, "3.11.2"), "{wanted}");
        }
    }
}
