//! Chooses a service's command and its release command: from the options, the settings file, the Procfile, or as they are.

use std::path::Path;

use embermesh_types::action::KeyValue;
use serde::Deserialize;

use super::origin::{Origin, Project};
use super::procfile::{Procfile, RELEASE, WEB, WORKER, has_function};
use super::service::runs_image;
use super::{Deployment, name_of};
use crate::commands::CommandError;
use crate::commands::action::Before;
use crate::commands::cli::app_file::APP_FILE;
use crate::commands::cli::deploy::{DeployArgs, ServiceArgs};
use crate::commands::client::encoded;
use crate::commands::output::{Output, visible};

/// The most actions that a node lists at once.
const PAGE: usize = 200;
const MOST_PAGES: usize = 50;

/// An action as a list has it.
#[derive(Deserialize)]
struct Listed {
    /// With its package, if it has one.
    namespace: String,
    name: String,
    annotations: Vec<KeyValue>,
}

/// Another service that was deployed from the same folder.
struct Sibling {
    name: String,
    origin: Origin,
}

/// What the choice depends on.
struct Choice<'a> {
    args: &'a DeployArgs,
    name: String,
    before: &'a Before,
    earlier: Origin,
    procfile: Procfile,
    siblings: Vec<Sibling>,
    is_worker: bool,
    is_second: bool,
}

impl Deployment<'_> {
    /// The options for a service with the commands that apply, and the annotation that says where they are from.
    pub(super) async fn choose_commands(
        &self,
        before: &Before,
        output: &mut Output<'_>,
    ) -> Result<(ServiceArgs, Option<Origin>), CommandError> {
        let args = self.args;
        let folder = Path::new(&args.file);
        let mut service = args.service.clone();
        let Some(project) = self.project(before) else { return Ok((service, None)) };
        let earlier = Origin::among(&before.annotations).unwrap_or_default();
        if !folder.is_dir() {
            let kept = if service.run.is_none() { earlier } else { Origin::default() };
            return Ok((service, Some(Origin { project, ..kept })));
        }
        let is_function = before.exec.is_object() && !before.exec["service"].is_object();
        let is_worker = service.worker.unwrap_or(before.exec["service"]["worker"] == true);
        let runs_image = runs_image(args, service.run.as_deref(), &before.exec);
        if runs_image || args.settings.kind.is_some() || args.settings.main.is_some() {
            // The command in a server's file is none for a worker.
            service.run.take_if(|_| is_worker && args.is_of_file("run") && self.is_second());
            if is_worker && args.is_of_file("run") && service.run.is_none() && before.exec["service"]["worker"] != true
            {
                return Err(no_command(&self.name.to_string(), "", true));
            }
            return Ok((service, Some(Origin { project, ..Origin::default() })));
        }
        let procfile = Procfile::of(folder)?;
        let has_others = procfile.processes().any(|(name, _)| name != WEB);
        let choice = Choice {
            args,
            name: self.name.to_string(),
            before,
            earlier,
            siblings: if has_others { self.siblings(&project).await } else { Vec::new() },
            procfile,
            is_worker,
            is_second: self.is_second(),
        };
        let mut origin = Origin { project, ..Origin::default() };
        service.run = choice.run(&mut origin, output)?;
        if service.run.is_some() || before.exec["service"].is_object() {
            service.release = choice.release(&mut origin, output);
            origin.worker = choice.is_worker;
            let run = service.run.clone().filter(|_| origin.line().is_some());
            let release = service.release.clone().flatten().filter(|_| origin.procfile_release == Some(true));
            origin.for_bash = run.into_iter().chain(release).collect();
        }
        if service.run.is_some() || !is_function && !has_function(folder) {
            choice.tell_of_other_lines(&origin, output);
        }
        Ok((service, Some(origin)))
    }

    /// `None` if FILE only names a service that runs an image.
    pub(super) fn project(&self, before: &Before) -> Option<Project> {
        let path = Path::new(&self.args.file);
        if self.args.names_compose_file() {
            return Project::at(std::path::absolute(path).ok()?.parent()?);
        }
        let is_service = before.exec["service"].is_object() || self.args.service != ServiceArgs::default();
        let is_name = is_service
            && runs_image(self.args, self.args.service.run.as_deref(), &before.exec)
            && !path.join(APP_FILE).exists();
        if is_name { None } else { Project::at(path) }
    }

    /// Whether `--name` has given another name than the folder or its settings file does.
    fn is_second(&self) -> bool {
        let own_name = self.args.default_name.clone().or_else(|| name_of(&self.args.file).ok());
        own_name.is_some_and(|own| own.name != self.name.name)
    }

    /// `--list` needs no node, so a failure to list them is no error.
    async fn siblings(&self, project: &Project) -> Vec<Sibling> {
        let mut siblings = Vec::new();
        for skip in (0..MOST_PAGES).map(|page| page * PAGE) {
            let path = format!("/api/v1/namespaces/{}/actions?limit={PAGE}&skip={skip}", encoded(&self.name.namespace));
            let answer = self.client.get(&path).await;
            let page: Vec<Listed> = answer.and_then(|answer| answer.parse()).unwrap_or_default();
            for action in &page {
                let package = action.namespace.split_once('/').map(|(_, package)| format!("{package}/"));
                let name = package.unwrap_or_default() + &action.name;
                let origin = Origin::among(&action.annotations).filter(|origin| project.is(&origin.project));
                siblings.extend(origin.filter(|_| name != self.name.name).map(|origin| Sibling { name, origin }));
            }
            if page.len() < PAGE {
                break;
            }
        }
        siblings
    }
}

impl Choice<'_> {
    /// `None` keeps the present command.
    fn run(&self, origin: &mut Origin, output: &mut Output<'_>) -> Result<Option<String>, CommandError> {
        let name = &self.name;
        let usual = if self.is_worker { WORKER } else { WEB };
        let present = self.before.exec["service"]["run"].as_str();
        let stays_the_same_kind = self.is_worker == (self.before.exec["service"]["worker"] == true);
        let present = present.filter(|_| stays_the_same_kind);
        let is_of_file = self.args.is_of_file("run");
        if let Some(given) = self.args.service.run.as_deref().filter(|run| !is_of_file || self.takes_files(run)) {
            // A line that was typed out is followed from now on.
            origin.follow(self.line_with(given).filter(|_| !is_of_file), usual);
            origin.typed_run = !is_of_file;
            return Ok(Some(given.to_owned()));
        }
        let process = match present {
            Some(_) if self.earlier.procfile => Some(usual),
            Some(_) if self.earlier.process.is_some() => self.earlier.process.as_deref(),
            Some(present) => self.line_with(present),
            None if self.before.exec.is_null() => {
                (self.is_worker || !has_function(self.args.file.as_ref())).then_some(usual)
            }
            None => (!stays_the_same_kind).then_some(usual),
        };
        origin.typed_run = present.is_some() && self.earlier.typed_run;
        match (process, self.procfile.command(process.unwrap_or(usual)), present) {
            (Some(_), Some(command), _) => {
                origin.follow(process, usual);
                output.remark(&format!("note: the command is the Procfile's: {}", visible(command)));
                Ok(Some(command.to_owned()))
            }
            (Some(process), None, Some(_)) => Err(CommandError::Usage(visible(&format!(
                "{name} runs the Procfile's `{process}` line, which is gone: put it back, give --run COMMAND, or end the \
                 service with `embermesh action delete {name}`"
            )))),
            (_, None, None) if self.is_worker => {
                Err(no_command(name, ", or write a `worker:` line in a Procfile", is_of_file))
            }
            (None, line, Some(present)) if line.is_some() || is_of_file => {
                let other = if line.is_some() {
                    format!("the Procfile's `{usual}`")
                } else {
                    format!("the `run` of {APP_FILE}")
                };
                output.remark(&visible(&format!(
                    "note: {name} keeps its command `{present}`; for {other}, give that to --run"
                )));
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// The name of the line that has this command, unless it is for the other kind of service.
    fn line_with(&self, command: &str) -> Option<&str> {
        let other = if self.is_worker { WEB } else { WORKER };
        self.procfile.processes().find(|(name, own)| *name != other && *own == command).map(|(name, _)| name)
    }

    /// Whether the `run` of a settings file that describes no worker is meant for this service.
    fn takes_files(&self, run: &str) -> bool {
        if !self.is_worker {
            return !(self.is_second && self.earlier.typed_run);
        }
        let is_servers = run.contains("PORT")
            || self.procfile.command(WEB) == Some(run)
            || ["port", "host", "public", "ready", "health", "tcp"].iter().any(|key| self.args.is_of_file(key));
        !self.is_second && !is_servers && self.procfile.command(WORKER).is_none()
    }

    /// `None` keeps the present one.
    fn release(&self, origin: &mut Origin, output: &mut Output<'_>) -> Option<Option<String>> {
        // The server runs the migration, and so its workers must not.
        let has_server = || self.procfile.command(WEB).is_some() || self.siblings.iter().any(|it| !it.origin.worker);
        let is_tcp = self.args.service.tcp.unwrap_or(self.before.exec["service"]["tcp"] == true);
        let is_left_to_server = is_tcp || self.is_worker && has_server();
        if is_left_to_server && self.procfile.command(RELEASE).is_some() {
            output.remark("note: the Procfile's `release` runs only when the web service is deployed");
        }
        let line = self.procfile.command(RELEASE).filter(|_| !is_left_to_server);
        let present = self.before.exec["service"]["release"].as_str();
        let follows = match &self.args.service.release {
            Some(given) => line.is_some() && given.as_deref() == line,
            None => self.earlier.procfile_release.unwrap_or(present.is_none()) || line.is_some() && present == line,
        };
        // Without a line nothing is noted, so that a release command which another client sets is kept.
        origin.procfile_release = (line.is_some() || !follows).then_some(follows);
        if follows {
            line.inspect(|line| {
                output.remark(&format!("note: the release command is the Procfile's: {}", visible(line)))
            });
            return Some(line.map(str::to_owned));
        }
        if line.is_some() && self.args.service.release.is_none() {
            let name = &self.name;
            output.remark(&format!(
                "note: {name} keeps what --release has set; for the Procfile's `release`, give that to --release"
            ));
        }
        self.args.service.release.clone()
    }

    /// A deployment changes only the service that it names.
    fn tell_of_other_lines(&self, own: &Origin, output: &mut Output<'_>) {
        for (process, command) in self.procfile.processes().filter(|(name, _)| *name != WEB && own.line() != Some(name))
        {
            let runs_it =
                |it: &&Sibling| it.origin.line().map_or(process == WORKER && it.origin.worker, |line| line == process);
            let remark = match self.siblings.iter().find(runs_it) {
                _ if self.is_worker => continue,
                Some(Sibling { name, .. }) => {
                    format!(
                        "note: the worker {name} keeps its code until you deploy the folder again with --name {name}"
                    )
                }
                None => {
                    let run = format!(" --run '{}'", command.replace('\'', r"'\''"));
                    let run = if process == WORKER { "" } else { &run };
                    format!(
                        "warning: the Procfile's `{process}` is not run: deploy the folder again with --name NAME --worker{run}"
                    )
                }
            };
            output.remark(&visible(&remark));
        }
    }
}

fn no_command(worker: &str, other_way: &str, has_files_run: bool) -> CommandError {
    let of_file = format!(". The `run` of {APP_FILE} is a server's, unless that file has `worker = true`");
    let of_file = if has_files_run { &*of_file } else { "" };
    CommandError::Usage(format!("the worker {worker} has no command: give --run COMMAND{other_way}{of_file}"))
}
