//! Gathers the files of a deployment: the folder's own, and its modules.

use std::path::Path;

use serde_json::{Value, json};

use super::Deployment;
use super::install::{Installer, Platform, Terms};
use crate::commands::action::Before;
use crate::commands::cli::deploy::{DeployArgs, PackArgs};
use crate::commands::folder::{Form, Listing, unusable, used_environments};
use crate::commands::output::{Output, human_bytes, table};
use crate::commands::source::{Source, is_folder, listing_of};
use crate::commands::{CommandError, Exit};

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
        self.service = Box::pin(self.choose_commands(&before, output)).await?.0;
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
        let command =
            self.service.run.as_deref().or(before.exec["service"]["run"].as_str()).filter(|_| settings.kind.is_none());
        let terms = Terms::new(command.is_some(), &pack.exclude);
        let hint = settings.kind.as_deref().or(command).or(before.exec["kind"].as_str());
        let found = [hint, None].into_iter().find_map(|hint| Installer::of(folder, hint, command.is_some()));
        if asked == Some(true) && found.is_none() {
            return Err(CommandError::Usage(format!(
                "--install needs a folder with requirements.txt or pyproject.toml for Python, or with package.json for \
                 Node.js, and `{file}` is none"
            )));
        }
        let release =
            self.service.release.clone().unwrap_or(before.exec["service"]["release"].as_str().map(str::to_owned));
        let mut pack =
            PackArgs { commands: command.map(str::to_owned).into_iter().chain(release).collect(), ..pack.clone() };
        if !asked.unwrap_or(before.has_modules) {
            pack.exclude.splice(..0, used_environments(folder, command.unwrap_or_default()));
        }
        self.packed_with.clone_from(&pack);
        let mut listing = listing_of(file, &pack)?;
        let Some(installer) = found.filter(|_| asked.unwrap_or(before.has_modules && settings.image.is_none())) else {
            listing.remarks(file, self.args.list).iter().for_each(|remark| output.remark(remark));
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
        let modules = installer.modules(&listing, self.platform.insert(platform), &terms, anew, output).await;
        let modules = modules.map_err(|error| {
            CommandError::Input(format!("the modules were not installed, and nothing was changed: {error}"))
        })?;
        if listing.entries.iter().any(|entry| entry.has_changed()) {
            listing = Listing::of(folder, &pack).map_err(unusable)?;
        }
        installer.join(self.args, &mut listing, modules, output);
        Ok((listing, Some(installer)))
    }
}
