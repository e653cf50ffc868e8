//! Reads the lock file of Poetry 2, which comes without the command `export`.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::PATIENCE;
use super::pyproject::texts;

/// The plugin is preferred, since it knows the user's logins.
pub(super) async fn has_export(project: &Path) -> bool {
    let asked = Command::new("poetry").args(["export", "--help"]).current_dir(project).kill_on_drop(true).output();
    matches!(timeout(PATIENCE, asked).await, Ok(Ok(ended)) if ended.status.success())
}

pub(super) fn with_advice(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "{error}. For an old lock, or an index with a login, Poetry 2 needs `poetry self add poetry-plugin-export`"
    ))
}

/// Those of the main group, without extras. `None` for a lock of Poetry 1, which has neither groups nor markers.
pub(super) fn requirements(lock: &str) -> Option<String> {
    let lock: Value = toml::from_str(lock).ok()?;
    let mut lines = BTreeSet::new();
    for package in lock["package"].as_array()? {
        if texts(package.get("groups")?).any(|group| group == "main") && package["optional"] != true {
            lines.insert(requirement(package)?);
            if package["source"]["type"] == "legacy" {
                lines.insert(format!("--extra-index-url {}", package["source"]["url"].as_str()?));
            }
        }
    }
    Some(Vec::from_iter(lines).join("\n"))
}

fn requirement(package: &Value) -> Option<String> {
    let name = package["name"].as_str()?;
    let source = |key: &str| package["source"][key].as_str();
    let below = source("subdirectory").map(|folder| format!("#subdirectory={folder}")).unwrap_or_default();
    let mut line = match source("type") {
        None | Some("legacy") => format!("{name}=={}", package["version"].as_str()?),
        Some("directory" | "file") => Path::new(".").join(source("url")?).display().to_string(),
        Some("url") => format!("{name} @ {}{below}", source("url")?),
        Some("git") => {
            let url = source("url")?;
            let url = if url.contains("://") { url.to_owned() } else { format!("ssh://{}", url.replacen(':', "/", 1)) };
            format!("{name} @ git+{url}@{}{below}", source("resolved_reference")?)
        }
        Some(_) => return None,
    };
    let markers = &package["markers"];
    line.extend(markers.as_str().or(markers["main"].as_str()).map(|markers| format!(" ; {markers}")));
    for file in package["files"].as_array()? {
        line += &format!(" --hash={}", file["hash"].as_str()?);
    }
    Some(line)
}
