//! `deploy`, `action history` and `action rollback`.

mod install;
mod saves;
mod service;

use std::path::Path;
use std::time::Duration;

use embermesh_types::deploy_api::{Deployed, History, Rollback};
use embermesh_types::service::Service;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::json;

use self::install::Modules;
use self::saves::Saves;
use super::action::Change;
use super::code::{self, Source};
use super::{CommandError, Exit, progress};
use crate::cli::action::RollbackArgs;
use crate::cli::deploy::DeployArgs;
use crate::cli::values::ActionName;
use crate::client::{Answer, Client, encoded};
use crate::output::{Output, table, utc, visible};

/// Code may load for as long as the longest timeout, after its container has waited for room.
const TRIAL: Duration = Duration::from_secs(12 * 60);
/// What containers call a single source file.
const SOURCES: [&str; 2] = ["/main__.py", "/main__.js"];

struct Deployment<'a> {
    client: &'a Client,
    args: &'a DeployArgs,
    name: ActionName,
    /// Made once, because it may read standard input.
    settings: Change,
}

/// The answer to a trial that failed.
#[derive(Deserialize)]
struct Failure {
    error: String,
    #[serde(default)]
    logs: Vec<String>,
}

pub(super) async fn run(client: &Client, args: &DeployArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    // Returning removes the installed modules.
    tokio::select! {
    biased;
    _ = tokio::signal::ctrl_c() => Ok(if args.watch { Exit::Ok } else { Exit::Failure }),
    ended = deploy_and_watch(client, args, output) => ended,
    }
}

async fn deploy_and_watch(client: &Client, args: &DeployArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let name = args.name.clone().map_or_else(|| name_of(&args.file), Ok)?;
    let (deployment, mut modules) =
        (Deployment { client, args, name, settings: Change::of(&args.settings, output)? }, None);
    if args.settings.web_secure.as_deref() == Some("true") {
        output.remark("note: --web-secure true makes a new secret for each command; `embermesh action get` shows it");
    }
    if !args.watch {
        return deployment.deploy(&mut modules, output).await;
    }
    let mut saves = Saves::of(Path::new(&args.file))?;
    loop {
        match deployment.deploy(&mut modules, output).await {
            Err(error @ CommandError::Output(_)) => return Err(error),
            Err(error) => error.report(output),
            Ok(_) => {}
        }
        output.remark(&format!("watching `{}`; Ctrl-C ends that", args.file));
        saves.next().await;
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
            // An older node notes neither its key nor the revision that it replaces.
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
    let sent = async {
        client
            .send(Method::POST, &path("rollback", &name), Some(&Rollback { to, force }), TRIAL + client.deadline())
            .await
    };
    let answer = with_progress(sent, client, &name, false, output).await?;
    show(answer, None, output)
}

pub(super) fn path(route: &str, name: &ActionName) -> String {
    let parts: Vec<_> = name.name.split('/').map(encoded).collect();
    format!("/mesh/v1/namespaces/{}/{route}/{}", encoded(&name.namespace), parts.join("/"))
}

impl Deployment<'_> {
    async fn deploy(&self, modules: &mut Option<Modules>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        let DeployArgs { file, settings, .. } = self.args;
        let before = self.settings.clone().base_on_present(self.client, &self.name).await?;
        let service = service::wanted(self.args, &before)?;
        let source = match &service {
            Some(Service { run: None, .. }) => None,
            _ => Some(self.source(modules, service.is_some(), output).await?),
        };
        if source.is_none() && Path::new(file).exists() {
            output.remark(&format!("note: the service runs an image, so `{file}` is not uploaded"));
        }
        // Installing may take minutes, in which somebody may have changed the action.
        let mut change = self.settings.clone();
        let before = change.base_on_present(self.client, &self.name).await?;
        match (service::wanted(self.args, &before)?, source) {
            (None, Some(source)) => change.set_code(&before, source, settings)?,
            (service, source) => {
                change.exec = Some(code::service_exec(json!(service), settings.image.as_deref(), source)?);
            }
        }
        let answer = with_progress(self.send(&change), self.client, &self.name, service.is_some(), output).await?;
        show(answer, Some(file), output)
    }

    async fn source(
        &self,
        modules: &mut Option<Modules>,
        is_service: bool,
        output: &mut Output<'_>,
    ) -> Result<Source<'_>, CommandError> {
        if self.args.install && modules.as_ref().is_none_or(Modules::are_outdated) {
            *modules = Some(Modules::install(self, is_service, output).await?);
        }
        let source = Source::with_modules(&self.args.file, modules.as_ref().map(Modules::path))?;
        source.remarks.iter().for_each(|remark| output.remark(remark));
        Ok(source)
    }

    async fn send(&self, change: &Change) -> Result<Answer, CommandError> {
        let answer = self
            .client
            .send(Method::PUT, &path("deploy", &self.name), Some(change), TRIAL + self.client.deadline())
            .await?;
        let hint =
            "`embermesh package create NAME` makes a package; a node of an older version takes only `action update`";
        match answer.status {
            StatusCode::NOT_FOUND => Err(CommandError::Hinted(answer.into_error(), hint.to_owned())),
            StatusCode::BAD_REQUEST if String::from_utf8_lossy(&answer.body).contains("runtime 'service'") => {
                let hint = "this node's version has no services: upgrade it, or ask another";
                Err(CommandError::Hinted(answer.into_error(), hint.to_owned()))
            }
            StatusCode::UNPROCESSABLE_ENTITY => Ok(answer),
            _ => Ok(answer.ok()?),
        }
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

fn show(answer: Answer, file: Option<&str>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    if answer.status == StatusCode::UNPROCESSABLE_ENTITY {
        let Failure { error, logs } = answer.parse()?;
        // An interpreter also prints its error.
        let printed = logs.iter().map(|line| line.split_once("[unattributed] ").map_or(&**line, |(_, text)| text));
        for line in printed.filter(|line| !error.contains(line)).chain(format!("error: {error}").lines()) {
            output.remark(&visible(&file.map_or_else(|| line.to_owned(), |file| with_users_name(line, file))));
        }
        return Ok(Exit::Failure);
    }
    let answer = answer.ok()?;
    let Deployed { action, outcome, current, warnings, urls } = answer.parse()?;
    let tried = current
        .tried_on
        .filter(|_| outcome != "unchanged")
        .map(|node| format!(", started on {node}"))
        .unwrap_or_default();
    let changes: String = current.changes.iter().map(|change| format!("\n  {}", visible(change))).collect();
    let urls: String = urls.iter().map(|url| format!("\n{}", visible(url))).collect();
    output.answer(&answer.body, || {
        format!("{outcome} action {action} (version {}{tried}){changes}{urls}", current.version)
    })?;
    warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    Ok(Exit::Ok)
}

/// Replaces the path of a single source file in its container.
fn with_users_name(line: &str, file: &str) -> String {
    let Some((before, after)) = SOURCES.iter().find_map(|source| line.split_once(source)) else {
        return line.to_owned();
    };
    [before.trim_end_matches(|c| !matches!(c, ' ' | '"' | '\'' | '(')), file, after].concat()
}
