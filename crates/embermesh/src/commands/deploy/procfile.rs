//! Takes a service's command from the folder's Procfile, where nothing else says how its code starts.

use std::path::Path;

use embermesh_types::text;
use serde_json::Value;

use super::origin::Origin;
use crate::cli::deploy::DeployArgs;
use crate::commands::CommandError;
use crate::commands::action::Before;
use crate::commands::folder::{unreadable, unusable};
use crate::output::{Output, visible};

const ENTRY_FILES: [&str; 6] = ["__main__.py", "main__.py", "main.py", "index.js", "index.mjs", "index.cjs"];

pub(super) fn command(
    args: &DeployArgs,
    before: &Before,
    output: &mut Output<'_>,
) -> Result<Option<String>, CommandError> {
    let DeployArgs { file: folder, settings, service, .. } = args;
    let file = Path::new(folder).join("Procfile");
    let is_told = [&service.run, &settings.image, &settings.kind, &settings.main].iter().any(|it| it.is_some());
    let applies = || match &before.exec {
        Value::Null => !has_function(folder.as_ref()),
        exec => exec["service"]["run"].is_string() && Origin::of_action(before).is_some_and(|origin| origin.procfile),
    };
    if is_told || !file.is_file() || !applies() {
        return Ok(None);
    }
    let text = text::read(&file).map_err(unreadable(&file)).map_err(unusable)?;
    let mut web = None;
    for (name, command) in text.split(['\n', '\r']).filter_map(|line| line.split_once(':')) {
        match name.trim() {
            "web" => web = Some(command.trim().to_owned()),
            comment if comment.starts_with('#') => {}
            other => output.remark(&format!("warning: the Procfile's `{}` is not run, only its `web`", visible(other))),
        }
    }
    Ok(web.inspect(|web| output.remark(&format!("note: the command is the Procfile's: {}", visible(web)))))
}

/// Servers have files of these names too, but no `main` that takes parameters or is exported.
fn has_function(folder: &Path) -> bool {
    let read = |name: &str| text::read(&folder.join(name)).unwrap_or_default();
    let package: Value = serde_json::from_str(&read("package.json")).unwrap_or_default();
    ENTRY_FILES.into_iter().chain(package["main"].as_str()).any(|name| read(name).lines().any(offers_main))
}

fn offers_main(line: &str) -> bool {
    let names_it = line.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == "main");
    let is_python = ["def main(", "async def main(", "main ="].iter().any(|start| line.starts_with(start));
    is_python && !line.contains("main()") || line.ends_with("import main") || names_it && line.contains("export")
}
