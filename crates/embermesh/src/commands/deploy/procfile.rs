//! Reads a folder's Procfile.

use std::path::Path;

use embermesh_types::text;
use serde_json::Value;

use crate::commands::CommandError;
use crate::commands::folder::{ENTRY_FILES, unreadable, unusable};

pub(super) const WEB: &str = "web";
pub(super) const WORKER: &str = "worker";
pub(super) const RELEASE: &str = "release";

/// The name and the command of each line.
#[derive(Default)]
pub(super) struct Procfile(Vec<(String, String)>);

impl Procfile {
    /// Empty if the folder has none.
    pub(super) fn of(folder: &Path) -> Result<Self, CommandError> {
        let file = folder.join("Procfile");
        if !file.is_file() {
            return Ok(Self::default());
        }
        let text = text::read(&file).map_err(unreadable(&file)).map_err(unusable)?;
        let lines = text.split(['\n', '\r']).filter_map(|line| line.split_once(':'));
        let lines = lines.map(|(name, command)| (name.trim().to_owned(), command.trim().to_owned()));
        Ok(Self(lines.filter(|(name, command)| !name.starts_with('#') && !command.is_empty()).collect()))
    }

    pub(super) fn command(&self, name: &str) -> Option<&str> {
        self.lines().rfind(|(own, _)| *own == name).map(|(_, command)| command)
    }

    /// All lines but `release`.
    pub(super) fn processes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines().filter(|(name, _)| *name != RELEASE)
    }

    fn lines(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, command)| (&**name, &**command))
    }
}

/// Servers have files of these names too, but no `main` that takes parameters or is exported.
pub(super) fn has_function(folder: &Path) -> bool {
    let read = |name: &str| text::read(&folder.join(name)).unwrap_or_default();
    let package: Value = serde_json::from_str(&read("package.json")).unwrap_or_default();
    ENTRY_FILES.into_iter().chain(package["main"].as_str()).any(|name| read(name).lines().any(offers_main))
}

fn offers_main(line: &str) -> bool {
    let names_it = line.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == "main");
    let is_python = ["def main(", "async def main(", "main ="].iter().any(|start| line.starts_with(start));
    is_python && !line.contains("main()") || line.ends_with("import main") || names_it && line.contains("export")
}
