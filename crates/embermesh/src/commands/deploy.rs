//! `deploy`, `action history`, `action rollback` and `action restart`.

mod commands;
mod image;
mod install;
mod origin;
mod ports;
mod procfile;
mod project;
mod reach;
mod release;
mod repeats;
mod saves;
mod service;
mod stack;
mod target;

use std::path::Path;
use std::time::Duration;

use embermesh_core::quota::Limit;
use embermesh_node::actions::registry::{Referrer, Role};
use embermesh_types::annotations::{DEPLOYED_FROM, DISPOSABLE};
use embermesh_types::deploy_api::{Deployed, History, Rollback};
use embermesh_types::service::{RELEASE_PREFIX, Service};
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

pub(super) use self::image::Pull;
pub(super) use self::image::copy_upload;
pub(super) use self::image::docker;
use self::image::{Terms, Uploaded};
use self::install::{Installer, Platform};
use self::reach::Reach;
use self::saves::Saves;
use self::stack::Compose;
pub(super) use self::stack::show_plan;
use super::action::{Before, Change};
use super::source::Source;
use super::{CommandError, Exit, bundle, code, compose, progress, referrers};
use crate::commands::cli::action::RollbackArgs;
use crate::commands::cli::app_file::APP_FILE;
use crate::commands::cli::deploy::{ComposeArgs, DeployArgs, PackArgs, ServiceArgs};
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, table, utc, visible};

/// Code may load for as long as the longest timeout, after its container has waited for room, and the old one has had as long to stop.
/// A volume's snapshot and its undo may add five minutes each.
const TRIAL: Duration = Duration::from_mins(33);
/// What containers call a single source file.
const SOURCES: [&str; 2] = ["/main__.py", "/main__.js"];

struct Deployment<'a> {
    client: &'a Client,
    args: &'a DeployArgs,
    name: ActionName,
    /// Made once, because it may read standard input.
    settings: Change,
    /// A save under `--watch` does not upload the image again.
    image: OnceCell<Option<Uploaded>>,
    /// The mesh lacks pieces of an earlier upload, so the image has to be saved again.
    has_lost_pieces: bool,
    platform: Option<Platform>,
    /// The options, with the commands that were chosen for this attempt.
    service: ServiceArgs,
    /// The options, and what the service's commands have added to them.
    packed_with: PackArgs,
    /// The revision that this `--watch` has made last. The next takes its place in the history.
    own_revision: Option<String>,
}

/// The answer to a trial that failed.
#[derive(Deserialize)]
struct Failure {
    error: String,
    #[serde(default)]
    logs: Vec<String>,
}

pub(super) async fn run(client: &Client, args: &DeployArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    // Returning ends the installer.
    tokio::select! {
    biased;
    _ = tokio::signal::ctrl_c() => Ok(if args.watch { Exit::Ok } else { Exit::Failure }),
    ended = Box::pin(deploy_and_watch(client, args, output)) => ended,
    }
}

async fn deploy_and_watch(client: &Client, args: &DeployArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let mut args = DeployArgs { pack: args.pack.without(&args.settings.env_file, &args.file), ..args.clone() };
    let compose = Box::pin(read_compose(&mut args, output)).await?;
    let own_name = || compose.as_ref().map_or_else(|| name_of(&args.file), Compose::name);
    let name = args.name.clone().or(args.default_name.clone()).map_or_else(own_name, Ok)?;
    if !args.server_key.is_empty() && is_worker(client, &args, &name).await? {
        args.drop_server_keys();
    }
    let args = &args;
    let mut settings = Change::of(&args.settings, output)?;
    settings.metadata.set_stop_timeout(args.service.stop_timeout);
    if let Some(is_disposable) = args.service.disposable {
        settings.metadata.annotate(DISPOSABLE, &is_disposable);
    }
    let mut deployment = Deployment {
        image: OnceCell::new(),
        has_lost_pieces: false,
        client,
        args,
        name,
        settings,
        platform: None,
        service: args.service.clone(),
        packed_with: args.pack.clone(),
        own_revision: None,
    };
    if let Some(compose) = &compose {
        return Box::pin(deployment.deploy_stack(compose, output)).await;
    }
    if args.list {
        return deployment.list(output).await;
    }
    if args.settings.web_secure.as_deref() == Some("true") {
        output.remark("note: --web-secure true makes a new secret for each command; `embermesh action get` shows it");
    }
    if !args.watch {
        let deployed = deployment.deploy(output).await;
        if let Some(file) = compose::file_in(args.file.as_ref()).filter(|_| !matches!(deployed, Ok(Exit::Ok))) {
            output.remark(&format!(
                "note: a folder is deployed as code. For its Compose file, run `embermesh deploy {}`",
                file.display()
            ));
        }
        return deployed;
    }
    let mut saves = Saves::of(Path::new(&args.file), &args.pack)?;
    let app_file = || std::fs::read(Path::new(&args.file).join(APP_FILE)).ok();
    let in_effect = app_file();
    loop {
        match deployment.deploy(output).await {
            Err(error @ CommandError::Output(_)) => return Err(error),
            Err(error) => error.report(output),
            Ok(_) => {}
        }
        output.remark(&format!("watching `{}`; Ctrl-C ends that", args.file));
        saves.follow(&deployment.packed_with);
        saves.next().await;
        if app_file() != in_effect {
            output.remark(&format!("warning: {APP_FILE} has changed: restart this command to apply the change"));
        }
    }
}

/// `None` unless the command names a Compose file. Then Compose takes the env files.
async fn read_compose(args: &mut DeployArgs, output: &mut Output<'_>) -> Result<Option<Compose>, CommandError> {
    if !args.names_compose_file() {
        return match (args.compose != ComposeArgs::default(), args.no_upload && args.settings.image.is_none()) {
            (true, _) => {
                Err(CommandError::Usage("--profile and --override are for a Compose file: leave them out".to_owned()))
            }
            (_, true) => Err(CommandError::Usage("--no-upload needs --image, or a Compose file".to_owned())),
            _ => Ok(None),
        };
    }
    let compose = Compose::read(args, output).await?;
    args.settings.env_file.clear();
    compose.check().map(|()| Some(compose))
}

/// Whether the options say so, or else the action is one.
async fn is_worker(client: &Client, args: &DeployArgs, name: &ActionName) -> Result<bool, CommandError> {
    if let Some(given) = args.service.worker.filter(|_| !args.is_of_file("worker")) {
        return Ok(given);
    }
    match Change::default().base_on_present(client, name).await {
        Err(_) if args.list => Ok(false),
        // Under its own name, the file may say that it is no worker any more.
        before => {
            Ok(before?.exec["service"]["worker"] == true && (args.name.is_some() || args.service.worker.is_none()))
        }
    }
}

pub(super) async fn history(client: &Client, name: &ActionName, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.get(&path("history", name)).await?;
    let rows = answer.parse::<History>()?.revisions.into_iter().map(|it| {
        let row = [it.version, it.revision, utc(it.updated_ms), it.key.unwrap_or_default(), it.changes.join(", ")];
        row.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).to_vec()
    });
    output.answer(&answer.body, || table(&["VERSION", "REVISION", "UPDATED", "KEY", "CHANGES"], rows))?;
    Ok(Exit::Ok)
}

pub(super) async fn rollback(
    client: &Client,
    RollbackArgs { name, to, force }: RollbackArgs,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let to = match to {
        Some(to) => to,
        None => {
            let History { revisions } = client.get(&path("history", &name)).await?.parse()?;
            // An update may have changed nothing.
            // A revision that an early release has stored names neither its key nor the one that it replaces.
            let changed =
                revisions.windows(2).take_while(|pair| pair[0].key.is_some()).find(|pair| !pair[0].changes.is_empty());
            let unknown = || {
                format!("no revision of {name} before its last change is known: see `embermesh action history {name}`")
            };
            let earlier = &changed.ok_or_else(|| CommandError::Conflict(unknown()))?[1];
            output.remark(&format!("going back to version {} of {}", earlier.version, utc(earlier.updated_ms)));
            earlier.revision.clone()
        }
    };
    let earlier = client.get(&format!("{}?code=false&version={}", path("history", &name), encoded(&to))).await?;
    let patience = TRIAL + bundle::transfer_time(&earlier.parse::<Before>()?.exec) + client.deadline();
    let before = Change::default().base_on_present(client, &name).await?;
    let sent =
        async { client.send(Method::POST, &path("rollback", &name), Some(&Rollback { to, force }), patience).await };
    let answer = with_progress(sent, client, &name, false, output).await?;
    let deployed = answer.parse().ok();
    let shown = show(answer, client, None, output).await;
    tell_losses(client, &name, &before, deployed, output).await;
    shown
}

pub(super) async fn restart(
    client: &Client,
    name: &ActionName,
    force: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let present = client.get(&format!("{}?code=false", super::action::path(name))).await?;
    let patience = TRIAL + bundle::transfer_time(&present.parse::<Before>()?.exec) + client.deadline();
    let path = path("restart", name) + if force { "?force=true" } else { "" };
    let sent = async { client.send(Method::POST, &path, None::<&()>, patience).await };
    let answer = with_progress(sent, client, name, false, output).await?;
    show(answer, client, None, output).await
}

pub(super) fn path(route: &str, name: &ActionName) -> String {
    let parts: Vec<_> = name.name.split('/').map(encoded).collect();
    format!("/mesh/v1/namespaces/{}/{route}/{}", encoded(&name.namespace), parts.join("/"))
}

impl Deployment<'_> {
    async fn deploy(&mut self, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        bundle::resending(output, async |output| {
            let ended = self.attempt(output).await;
            if ended.as_ref().is_err_and(bundle::lacks_pieces) {
                self.image.take();
                self.has_lost_pieces = true;
            }
            ended
        })
        .await
    }

    async fn attempt(&mut self, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        let file = &self.args.file;
        let mut planned = self.settings.clone();
        let before = planned.base_on_present(self.client, &self.name).await?;
        self.check_project(&before)?;
        self.check_kind(&before)?;
        self.tell_of_other_project(&before, output);
        let origin;
        (self.service, origin) = Box::pin(self.choose_commands(&before, output)).await?;
        let service = service::wanted(self.args, self.service.clone(), &before.exec)?;
        if let Some(service) = &service {
            service::check_variables(self.args, service, &planned)?;
            let is_new = !before.exec["service"].is_object();
            super::volume::tell_of_earlier(self.client, &self.name, service.volume.as_ref(), is_new, output).await;
        }
        if service.is_none() && service::may_be_meant(self.args, &before.exec) {
            output.remark(&format!(
                "warning: `{file}` exists here, so it becomes the code of a function that the image runs; for a service, \
                 add --port"
            ));
        }
        let (mut source, installer) = match &service {
            Some(Service { run: None, .. }) => (None, None),
            _ => self.source(&before, output).await.map(|(source, installer)| (Some(source), installer))?,
        };
        if let Some(source) = &mut source {
            let rehearse = |source| self.set_exec(&mut Change::default(), &before.exec, Some(source));
            source.upload(rehearse, self.client, &self.name.namespace, output).await?;
        } else if Path::new(file).exists() {
            output.remark(&format!("note: the service runs an image, so `{file}` is not uploaded"));
        }
        let image = self.image(&before, output).await?;
        // Installing and uploading may take minutes, in which somebody may have changed the action.
        let mut change = self.settings.clone();
        let before = change.base_on_present(self.client, &self.name).await?;
        self.check_project(&before)?;
        self.check_kind(&before)?;
        self.set_exec(&mut change, &before.exec, source)?;
        if let Some((image, exec)) = image.zip(change.exec.as_mut()) {
            image.add_to(exec);
        }
        origin.iter().for_each(|origin| change.metadata.annotate(DEPLOYED_FROM, origin));
        change.set_installer(installer.map(Installer::name), before.has_modules, output);
        let release = Duration::from_millis(service.as_ref().and_then(Service::release_patience_ms).unwrap_or(0));
        let sent = self.send(&change, release);
        let answer = match release.is_zero() {
            true => with_progress(sent, self.client, &self.name, service.is_some(), output).await?,
            false => Box::pin(release::with_output(sent, self.client, &self.name, output)).await?,
        };
        let deployed = answer.parse::<Deployed>().ok();
        if let Some(deployed) = deployed.as_ref().filter(|deployed| deployed.outcome != "unchanged") {
            self.own_revision = Some(deployed.current.revision.clone());
        }
        let shown = show(answer, self.client, Some(file), output).await;
        tell_losses(self.client, &self.name, &before, deployed, output).await;
        shown
    }

    async fn image(&self, before: &Before, output: &mut Output<'_>) -> Result<Option<&Uploaded>, CommandError> {
        let Some(image) = self.args.settings.image.as_ref().filter(|_| !self.args.no_upload) else { return Ok(None) };
        let upload = async || {
            let mut uploads = Vec::from_iter(image::upload_in(&before.exec).into_iter().chain(image::recent_uploads()));
            uploads.retain(|_| !self.has_lost_pieces);
            let terms = Terms { pull: Pull::Always, uploads: &uploads };
            let uploaded = Box::pin(image::upload(self.client, &self.name.namespace, image, terms, output)).await?;
            image::note_uploads(uploaded.iter().map(|it| &it.upload));
            Ok::<_, CommandError>(uploaded)
        };
        Ok(self.image.get_or_try_init(upload).await?.as_ref())
    }

    fn set_exec(&self, change: &mut Change, before: &Value, source: Option<Source<'_>>) -> Result<(), CommandError> {
        let settings = &self.args.settings;
        match (service::wanted(self.args, self.service.clone(), before)?, source) {
            (None, Some(source)) => change.set_code(before, source, settings)?,
            (service, source) => {
                change.exec = Some(code::service_exec(json!(service), settings.image.as_deref(), source)?);
            }
        }
        Ok(())
    }

    /// `release` is the time that its release command may take.
    async fn send(&self, change: &Change, release: Duration) -> Result<Answer, CommandError> {
        let supersedes = self.own_revision.as_ref().map(|revision| format!("supersedes={}", encoded(revision)));
        let query = Vec::from_iter(supersedes.into_iter().chain(self.args.force.then(|| "force=true".to_owned())));
        let path = path("deploy", &self.name) + if query.is_empty() { "" } else { "?" } + &query.join("&");
        let patience = TRIAL + release + change.transfer_time() + self.client.deadline();
        let answer = self.client.send(Method::PUT, &path, Some(change), patience).await?;
        let is_at_code_limit = || answer.parse::<Value>().is_ok_and(|refusal| refusal["limit"] == Limit::Code.name());
        match answer.status {
            StatusCode::NOT_FOUND if let Some(advice) = self.name.advice_on_package() => {
                Err(CommandError::Hinted(answer.into_error(), advice))
            }
            StatusCode::UNPROCESSABLE_ENTITY => Ok(answer),
            _ if matches!(self.image.get(), Some(Some(_))) && is_at_code_limit() => {
                let hint = "an uploaded image counts as code; with --no-upload the nodes pull it";
                Err(CommandError::Hinted(answer.into_error(), hint.to_owned()))
            }
            _ => Ok(answer.ok()?),
        }
    }
}

/// Says what a new revision lacks of the one `before`, and who can't call it any more.
async fn tell_losses(
    client: &Client,
    name: &ActionName,
    before: &Before,
    deployed: Option<Deployed>,
    output: &mut Output<'_>,
) {
    let Some(Deployed { current, .. }) = deployed.filter(|deployed| deployed.outcome == "updated") else { return };
    let after =
        client.get(&format!("{}?code=false&version={}", path("history", name), encoded(&current.revision))).await;
    let exec = after.as_ref().ok().and_then(|after| after.parse::<Before>().ok()).unwrap_or_default().exec;
    before.parts.tell_missing_in(after, &format!("action {name}"), output);
    if exec["service"].is_object() && !before.exec["service"].is_object() {
        // Only a schedule can send a service a request.
        let breaks = |referrer: &Referrer| referrer.role != Role::Schedule;
        referrers::tell(client, name, &format!("action {name} is now a service"), breaks, output).await;
    }
}

async fn with_progress<T>(
    sent: impl Future<Output = T>,
    client: &Client,
    name: &ActionName,
    is_service: bool,
    output: &mut Output<'_>,
) -> T {
    // Any key may read the overview, and sees its own namespace in it.
    let namespace = if name.namespace == "_" { "" } else { &name.namespace };
    let listing = format!("/mesh/v1/overview?namespace={}", encoded(namespace));
    progress::showing(sent, client, &listing, output, async |all| {
        progress::of_trial(all, client, name, is_service).await
    })
    .await
}

/// A file's name without its ending, or a folder's. What is neither may be the name of a service that runs an image.
fn name_of(file: &str) -> Result<ActionName, CommandError> {
    let path = Path::new(file);
    let name = match path.canonicalize() {
        _ if code::is_builtin(file) => file.split_once(':').map(|(_, name)| name.into()),
        Ok(folder) if folder.is_dir() => path.file_name().or(folder.file_name()).map(ToOwned::to_owned),
        Err(_) if file.starts_with(char::is_alphanumeric) && file.parse::<ActionName>().is_ok() => Some(file.into()),
        _ => path.file_stem().map(ToOwned::to_owned),
    };
    let name = name.and_then(|name| name.to_str()?.trim_end_matches(".tar").parse().ok());
    name.ok_or_else(|| CommandError::Usage(format!("`{file}` suggests no name for the action: give --name")))
}

pub(super) async fn show(
    answer: Answer,
    client: &Client,
    file: Option<&str>,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    if answer.status == StatusCode::UNPROCESSABLE_ENTITY {
        let Failure { error, logs } = answer.parse()?;
        // An interpreter also prints its error, and a release command's lines have been shown.
        let printed = logs.iter().map(|line| line.split_once("[unattributed] ").map_or(&**line, |(_, text)| text));
        let printed = repeats::shown_once(&Vec::from_iter(
            printed.filter(|line| !error.contains(line) && !line.starts_with(RELEASE_PREFIX)),
        ));
        for line in printed.iter().map(String::as_str).chain(format!("error: {error}").lines()) {
            output.remark(&visible(&file.map_or_else(|| line.to_owned(), |file| with_users_name(line, file))));
        }
        return Ok(Exit::Failure);
    }
    let answer = answer.ok()?;
    let deployed = answer.parse()?;
    let Reach { lines, notes } = Reach::of(&deployed, client).await;
    let Deployed { action, outcome, current, warnings, .. } = deployed;
    let tried = current
        .tried_on
        .filter(|_| outcome != "unchanged")
        .map(|node| format!(", started on {node}"))
        .unwrap_or_default();
    let changes: String = current.changes.iter().map(|change| format!("\n  {}", visible(change))).collect();
    let urls: String = lines.iter().map(|url| format!("\n{}", visible(url))).collect();
    output.answer(&answer.body, || {
        format!("{outcome} action {action} (version {}{tried}){changes}{urls}", current.version)
    })?;
    notes.iter().for_each(|note| output.remark(&format!("note: {note}")));
    warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    Ok(Exit::Ok)
}

/// Completes the command that a launcher suggests for a web app. A single file is served from its folder.
fn service_line(options: &str, given: &Path) -> String {
    let (mut folder, mut options) = (given, options.to_owned());
    if options.contains(" main__") && given.is_file() {
        let [name, stem] = [given.file_name(), given.file_stem()].map(|it| it.unwrap_or_default().to_string_lossy());
        options = options.replace("main__.py", &name).replace("main__.js", &name).replace("main__", &stem);
        folder = given.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    }
    let folder = folder.to_string_lossy();
    match folder.chars().all(|c| c.is_alphanumeric() || "./-_".contains(c)) {
        true => format!("embermesh deploy {folder} {options}"),
        false => format!("embermesh deploy '{}' {options}", folder.replace('\'', r"'\''")),
    }
}

/// Replaces the path of a single source file in its container.
fn with_users_name(line: &str, file: &str) -> String {
    if let Some(options) = line.strip_prefix("embermesh deploy FOLDER ") {
        return service_line(options, Path::new(file));
    }
    let Some((before, after)) = SOURCES.iter().find_map(|source| line.split_once(source)) else {
        return line.to_owned();
    };
    [before.trim_end_matches(|c| !matches!(c, ' ' | '"' | '\'' | '(')), file, after].concat()
}
