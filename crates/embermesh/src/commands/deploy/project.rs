//! Gathers the files of a deployment: the folder's own, and its modules.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::install::{Installer, Platform, Terms};
use super::{Deployment, procfile};
use crate::cli::deploy::DeployArgs;
use crate::commands::action::Before;
use crate::commands::folder::{Form, Listing, is_environment, unusable};
use crate::commands::source::{Source, is_folder, listing_of};
use crate::commands::{CommandError, Exit};
use crate::output::{Output, human_bytes, table};

/// A larger file is no start script.
const MOST_SCRIPT_BYTES: u64 = 64 << 10;

impl<'a> Deployment<'a> {
    /// Also returns who has installed its modules.
    pub(super) async fn source(
        &mut self,
        before: &Before,
        output: &mut Output<'_>,
    ) -> Result<(Source<'a>, Option<Installer>), CommandError> {
        let DeployArgs { file, pack, .. } = self.args;
        if !is_folder(file) && self.asks_to_install() != Some(true) {
            return Ok((Source::read(file, pack, output).await?, None));
        }
        let (listing, installer) = self.gather(before, output).await?;
        Ok((Source::of_listing(file, listing).await?, installer))
    }

    /// `--list`, which needs a node only to install.
    pub(super) async fn list(&mut self, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        if !is_folder(&self.args.file) {
            return Err(CommandError::Usage(format!("--list needs a folder, and `{}` is none", self.args.file)));
        }
        let before = self.settings.clone().base_on_present(self.client, &self.name).await.unwrap_or_else(|error| {
            output.remark(&format!(
                "note: the list lacks the modules of an earlier --install, if there was one: {error}"
            ));
            Before::default()
        });
        self.of_procfile = procfile::command(self.args, &before, output)?;
        let (listing, _) = self.gather(&before, output).await?;
        let files = listing.entries.iter().filter(|entry| entry.form != Form::Folder);
        let json: Value = files.clone().map(|file| json!({"name": file.name, "bytes": file.bytes})).collect();
        let rows = files.map(|file| vec![human_bytes(file.bytes), file.name.to_string()]);
        output.answer(json.to_string().as_bytes(), || table(&["SIZE", "FILE"], rows))?;
        output.remark(&format!("{} in all; nothing was deployed", human_bytes(listing.bytes())));
        Ok(Exit::Ok)
    }

    fn asks_to_install(&self) -> Option<bool> {
        self.args.install.or(self.args.reinstall.then_some(true))
    }

    async fn gather(
        &mut self,
        before: &Before,
        output: &mut Output<'_>,
    ) -> Result<(Listing, Option<Installer>), CommandError> {
        let DeployArgs { file, pack, settings, reinstall, .. } = self.args;
        let (folder, asked) = (Path::new(file), self.asks_to_install());
        let command = self.run().or(before.exec["service"]["run"].as_str()).filter(|_| settings.kind.is_none());
        let terms = Terms::new(command.is_some(), &pack.exclude);
        let hint = settings.kind.as_deref().or(command).or(before.exec["kind"].as_str());
        let found = [hint, None].into_iter().find_map(|hint| Installer::of(folder, hint, command.is_some()));
        if asked == Some(true) && found.is_none() {
            return Err(CommandError::Usage(format!(
                "--install needs a folder with requirements.txt or pyproject.toml for Python, or with package.json for \
                 Node.js, and `{file}` is none"
            )));
        }
        let mut pack = pack.clone();
        if !asked.unwrap_or(before.has_modules) {
            pack.exclude.splice(..0, used_environments(folder, command.unwrap_or_default()));
        }
        let mut listing = listing_of(file, &pack)?;
        let Some(installer) = found.filter(|_| asked.unwrap_or(before.has_modules && settings.image.is_none())) else {
            listing.remarks(file).iter().for_each(|remark| output.remark(remark));
            if asked.is_none() && found.is_some_and(|installer| installer.is_missed(folder, &listing)) {
                output.remark("note: the folder names dependencies, but holds no modules: --install adds them");
            }
            return Ok((listing, None));
        };
        if asked.is_none() {
            output.remark("note: the action was deployed with --install, which holds until --install=no");
        }
        // Under `--watch`, only the first deployment asks for the platform and renews.
        let (platform, anew) = match self.platform.take().filter(|known| known.installer == installer) {
            Some(known) => (known, false),
            None => (Platform::of_nodes(installer, self).await?, *reinstall),
        };
        let modules = installer.modules(&listing, self.platform.insert(platform), &terms, anew, output).await?;
        if listing.entries.iter().any(|entry| entry.has_changed()) {
            listing = Listing::of(folder, &pack).map_err(unusable)?;
        }
        installer.join(file, &mut listing, modules, output);
        Ok((listing, Some(installer)))
    }
}

/// The patterns that ask for each Python environment into which the command, or a shell script that it names, has a path.
fn used_environments(folder: &Path, command: &str) -> Vec<String> {
    let files = command.split([' ', ';', '&', '"', '\'']).map(|word| folder.join(word));
    let is_small = |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.len() <= MOST_SCRIPT_BYTES);
    let scripts = files.filter(is_small).filter_map(|file| {
        let text = fs::read_to_string(&file).ok()?;
        (text.starts_with("#!") || file.extension().is_some_and(|it| it == "sh")).then_some(text)
    });
    let command = scripts.fold(command.to_owned(), |all, script| all + "\n" + &script);
    let names = command.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c));
    let is_used = |name: &&str| command.contains(&format!("{name}/")) && is_environment(&folder.join(name));
    names.filter(is_used).map(|name| format!("!/{name}")).collect()
}
