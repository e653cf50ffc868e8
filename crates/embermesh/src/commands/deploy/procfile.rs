//! Takes a service's command from the folder's Procfile, where nothing else says how its code starts, and points out its other lines.

use std::path::Path;

use embermesh_types::text;
use serde_json::Value;

use super::origin::Origin;
use crate::cli::deploy::DeployArgs;
use crate::commands::CommandError;
use crate::commands::action::Before;
use crate::commands::folder::{ENTRY_FILES, unreadable, unusable};
use crate::output::{Output, visible};

pub(super) fn command(
    args: &DeployArgs,
    before: &Before,
    output: &mut Output<'_>,
) -> Result<Option<String>, CommandError> {
    let DeployArgs { file: folder, settings, service, .. } = args;
    let file = Path::new(folder).join("Procfile");
    let is_told = [&service.run, &settings.image, &settings.kind, &settings.main].iter().any(|it| it.is_some());
    let applies = || match &before.exec {
        Value::Null => service.worker == Some(true) || !has_function(folder.as_ref()),
        exec => exec["service"]["run"].is_string() && Origin::of_action(before).is_some_and(|origin| origin.procfile),
    };
    let is_source = !is_told && file.is_file() && applies();
    // A command of the user's own makes the file a mere hint, which is given once.
    let is_hint = service.run.is_some() && before.exec.is_null() && file.is_file();
    let text = match is_source {
        true => text::read(&file).map_err(unreadable(&file)).map_err(unusable)?,
        false if is_hint => text::read(&file).unwrap_or_default(),
        false => return Ok(None),
    };
    let is_worker = service.worker.unwrap_or(before.exec["service"]["worker"] == true);
    let has_release = service.release.is_some() || before.exec["service"]["release"].is_string();
    let (own, mut found) = (if is_worker { "worker" } else { "web" }, None);
    for (name, command) in text.split(['\n', '\r']).filter_map(|line| line.split_once(':')) {
        let (name, command) = (name.trim(), command.trim());
        let quoted = format!("'{}'", command.replace('\'', r"'\''"));
        let advice = match name {
            _ if name == own => {
                found = Some(command.to_owned());
                continue;
            }
            _ if is_worker || name.starts_with('#') || name == "web" => continue,
            "release" if has_release => continue,
            "release" => format!("add --release {quoted}"),
            _ => format!("deploy the folder again with --name NAME --worker --run {quoted}"),
        };
        output.remark(&visible(&format!("warning: the Procfile's `{name}` is not run, only its `web`: {advice}")));
    }
    let found = found.filter(|_| is_source);
    Ok(found.inspect(|command| output.remark(&format!("note: the command is the Procfile's: {}", visible(command)))))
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
