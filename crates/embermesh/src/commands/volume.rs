//! `volume list|move|resize|delete`, and what the other commands for volumes share.

pub(super) mod pieces;
mod recover;
pub(super) mod snapshots;
mod tar;

use std::time::Duration;

use embermesh_host::clock::wall_ms;
use embermesh_types::mesh_api::{Member, Status};
use embermesh_types::volume::{CopyView, RestoreRequest, State, Transfer, Volume, VolumeView, Volumes};
use hyper::Method;
use serde_json::{Value, json};

use super::{CommandError, Exit, action, all_nodes, code, deploy};
use crate::commands::cli::values::ActionName;
use crate::commands::cli::volume::{ConfirmedArgs, VolumeArgs, VolumeCommand};
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::compose::{Project, is_compose_file};
use crate::commands::output::{Output, human_duration, human_mb, table};
use crate::commands::question;

/// For work that grows with the volume. Its node gives up before.
const PATIENCE: Duration = Duration::from_mins(70);

pub(super) async fn run(
    client: &Client,
    command: VolumeCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        VolumeCommand::List(place) => {
            let answer = list(client, &place.namespace).await?;
            let Volumes { volumes, errors } = answer.parse()?;
            output.answer(&answer.body, || {
                table(&["SERVICE", "NODE", "USED", "SIZE", "SNAPSHOTS", "COPY", "ID"], volumes.iter().cloned().map(row))
            })?;
            for VolumeView { service, problem, .. } in &volumes {
                problem.iter().for_each(|problem| output.remark(&format!("warning: {service}: {problem}")));
            }
            errors.iter().for_each(|error| output.remark(&format!("volumes may be missing: {error}")));
            Ok(if errors.is_empty() { Exit::Ok } else { Exit::Unavailable })
        }
        VolumeCommand::Move { volume, to } => {
            let answer =
                post(client, &format!("{}/move", path_of(&find(client, &volume).await?)), json!({"to": to})).await?;
            tell_place(&answer, output)
        }
        VolumeCommand::Resize { volume, size_mb } => resize(client, &volume, size_mb, output).await,
        VolumeCommand::Snapshots(volume) => snapshots::show(client, &volume, output).await,
        VolumeCommand::Restore { args, snapshot, force } => {
            snapshots::restore(client, args, RestoreRequest { snapshot, force }, output).await
        }
        VolumeCommand::Recover(args) => recover::run(client, args, output).await,
        VolumeCommand::Save { volume, file } => tar::save(client, &find(client, &volume).await?, &file, output).await,
        VolumeCommand::Fill { args, file, force, env_file, compose } => {
            let project = match is_compose_file(&file) {
                true => Some(Box::pin(Project::open(&file, &compose, &env_file)).await?),
                false => None,
            };
            tar::fill(client, args, (&file, project), force, output).await
        }
        VolumeCommand::Delete(args) => delete(client, args, output).await,
    }
}

/// Warns a deployment without a volume of the one that an earlier service of its name has left.
pub(super) async fn tell_of_earlier(
    client: &Client,
    service: &ActionName,
    wanted: Option<&Volume>,
    is_new: bool,
    output: &mut Output<'_>,
) {
    if wanted.is_some() || !is_new {
        return;
    }
    let listed = list(client, &service.namespace).await.ok();
    let Volumes { volumes, .. } = listed.and_then(|answer| answer.parse().ok()).unwrap_or_default();
    let left = volumes.iter().find(|volume| volume.service == service.name && volume.state == State::Present);
    if let Some(left) = left {
        output.remark(&format!(
            "warning: an earlier service of this name has left a volume on {}; this one gets it only with a --volume of the same paths",
            left.place.node
        ));
    }
}

/// A volume whose copy has nowhere else to go is worth a question, and so is all that `force` leaves behind.
pub(super) async fn ask_before_leave(
    client: &Client,
    node: Option<&str>,
    force: bool,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let Some(status) = status_of(client, node).await else { return Ok(()) };
    match force {
        true => warn_of_files(&status, true, output),
        false if status.needed_for_copies.is_empty() => Ok(()),
        false => {
            let names = status.needed_for_copies.join(", ");
            ask(
                &format!("without {}, no node can have a copy of the volumes of {names}", status.node_id),
                false,
                output,
            )
        }
    }
}

pub(super) async fn ask_before_ejection(
    client: &Client,
    node: &str,
    yes: bool,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let is_live = |member: &Member| member.node_id == node && !member.is_self && member.state != "dead";
    if !all_nodes::members(client).await.is_ok_and(|members| members.iter().any(is_live)) {
        return Ok(());
    }
    status_of(client, Some(node)).await.map_or(Ok(()), |status| warn_of_files(&status, yes, output))
}

async fn status_of(client: &Client, node: Option<&str>) -> Option<Status> {
    client.get(&all_nodes::path(node, "status")).await.ok()?.parse().ok()
}

fn warn_of_files(status: &Status, yes: bool, output: &mut Output<'_>) -> Result<(), CommandError> {
    let own = status.volumes.iter().map(|volume| format!("the volume of {}/{}", volume.namespace, volume.service));
    let all = Vec::from_iter(own.chain(status.volume_copies.iter().map(|service| format!("the copy of {service}"))));
    if all.is_empty() {
        return Ok(());
    }
    let warning =
        format!("the mesh loses what {} has: {}. A plain `leave` hands that on", status.node_id, all.join(", "));
    if status.volumes.is_empty() { ask(&warning, yes, output) } else { confirm(&warning, yes, output) }
}

/// For a step that loses only copies. Without a terminal the warning has to do.
fn ask(warning: &str, yes: bool, output: &mut Output<'_>) -> Result<(), CommandError> {
    output.remark(&format!("warning: {warning}"));
    if !yes && question::goes_on() == Some(false) {
        return Err(CommandError::Conflict("nothing was changed".to_owned()));
    }
    Ok(())
}

pub(super) async fn list(client: &Client, namespace: &str) -> Result<Answer, CommandError> {
    Ok(client.get(&path(namespace)).await?)
}

/// Such as `on n2, 3m old`.
pub(super) fn describe_copy(CopyView { node, as_of_ms, is_complete }: &CopyView) -> String {
    match as_of_ms {
        _ if *is_complete => format!("on {node}, complete"),
        Some(ms) => format!("on {node}, {} old", age_of(*ms)),
        None => format!("on {node}, of unknown age"),
    }
}

pub(super) fn age_of(unix_ms: u64) -> String {
    human_duration(Duration::from_secs(wall_ms().saturating_sub(unix_ms) / 1_000))
}

/// Deploys the same code with another size.
async fn resize(
    client: &Client,
    args: &VolumeArgs,
    size_mb: u64,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let VolumeView { namespace, service, used_mb, state, .. } = find(client, args).await?;
    if let Some(used_mb) = used_mb.filter(|used_mb| *used_mb > size_mb) {
        return Err(CommandError::Usage(format!(
            "the volume holds {} already: give more than that",
            human_mb(used_mb)
        )));
    }
    let mut settings = service_of(client, &namespace, &service).await?["exec"]["service"].take();
    if !settings["volume"].is_object() {
        return Err(CommandError::Conflict(format!(
            "`{service}` does not have the volume now: deploy it with --volume"
        )));
    }
    settings["volume"]["size_mb"] = size_mb.into();
    let change = json!({"exec": code::service_exec(settings, None, None)?});
    let name = ActionName { namespace, name: service };
    // No trial could pass without the files.
    if state == State::Away {
        let answer = client.put(&format!("{}?overwrite=true&code=false", action::path(&name)), &change).await?;
        output.answer(&answer.body, || format!("the volume of {} may hold {}", name.name, human_mb(size_mb)))?;
        return Ok(Exit::Ok);
    }
    let answer = client.send(Method::PUT, &deploy::path("deploy", &name), Some(&change), PATIENCE).await?;
    deploy::show(answer, client, None, output).await
}

/// Its JSON, without the code.
async fn service_of(client: &Client, namespace: &str, service: &str) -> Result<Value, CommandError> {
    let name = ActionName { namespace: namespace.to_owned(), name: service.to_owned() };
    Ok(client.get(&format!("{}?code=false", action::path(&name))).await?.parse()?)
}

async fn delete(client: &Client, args: ConfirmedArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let volume = find(client, &args.volume).await?;
    let service = &volume.service;
    if volume.size_mb.is_some() {
        return Err(CommandError::Conflict(format!(
            "the service still has its volume: run `embermesh action delete {service}` first"
        )));
    }
    let absences = list(client, &volume.namespace).await?.parse::<Volumes>()?.errors;
    confirm(&format!("this deletes {}, and its snapshots", describe_files(&volume)), args.yes, output)?;
    client.send(Method::DELETE, &path_of(&volume), None::<&()>, PATIENCE).await?.ok()?;
    output.answer(json!(volume).to_string().as_bytes(), || format!("deleted the volume of {service}"))?;
    for absence in absences {
        output.remark(&format!(
            "warning: {absence}, and keeps any files that it has of this volume: repeat this when it is back"
        ));
    }
    Ok(Exit::Ok)
}

/// A name stands for the volume that its service has, or else for its only one.
async fn find(client: &Client, VolumeArgs { name, place }: &VolumeArgs) -> Result<VolumeView, CommandError> {
    let Volumes { mut volumes, .. } = list(client, &place.namespace).await?.parse()?;
    volumes.retain(|volume| volume.service == *name || volume.place.id == *name);
    let found = volumes.iter().find(|volume| volume.size_mb.is_some() || volumes.len() == 1);
    found.cloned().ok_or_else(|| {
        CommandError::Usage(match volumes.len() {
            0 => format!("no live node has a volume of `{name}`, or a copy of one: see `embermesh volume list`"),
            several => format!("`{name}` has {several} volumes: give an id of `embermesh volume list`"),
        })
    })
}

async fn post(client: &Client, path: &str, body: Value) -> Result<Answer, CommandError> {
    Ok(client.send(Method::POST, path, Some(&body), PATIENCE).await?.ok()?)
}

/// Begins a transfer for the volume at `path`, and returns the path for its parts.
async fn begin(client: &Client, path: &str, verb: &str) -> Result<String, CommandError> {
    begin_with(client, path, verb, "").await
}

/// `query` is empty, or begins with `?`.
async fn begin_with(client: &Client, path: &str, verb: &str, query: &str) -> Result<String, CommandError> {
    let Transfer { transfer } = post(client, &format!("{path}/{verb}{query}"), json!({})).await?.parse()?;
    Ok(format!("{path}/{verb}/{}", encoded(&transfer)))
}

fn confirm(warning: &str, yes: bool, output: &mut Output<'_>) -> Result<(), CommandError> {
    output.remark(&format!("warning: {warning}"));
    if !yes && question::goes_on() != Some(true) {
        return Err(CommandError::Conflict("nothing was changed: to go on, repeat this with --yes".to_owned()));
    }
    Ok(())
}

fn tell_place(answer: &Answer, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let VolumeView { service, place, .. } = answer.parse()?;
    output.answer(&answer.body, || format!("the volume of {service} is on {}", place.node))?;
    Ok(Exit::Ok)
}

fn describe_files(VolumeView { service, place, used_mb, .. }: &VolumeView) -> String {
    let size = used_mb.map_or(String::new(), |mb| format!(" ({})", human_mb(mb)));
    format!("all files{size} in the volume of {service} on node {}, and in its copy", place.node)
}

fn path(namespace: &str) -> String {
    format!("/mesh/v1/namespaces/{}/volumes", encoded(namespace))
}

fn path_of(volume: &VolumeView) -> String {
    path_by_id(&volume.namespace, &volume.place.id)
}

pub(super) fn path_by_id(namespace: &str, id: &str) -> String {
    format!("{}/{id}", path(namespace))
}

fn row(VolumeView { place, service, state, used_mb, size_mb, snapshots_mb, copy, .. }: VolumeView) -> Vec<String> {
    let service = match (state, size_mb) {
        (State::Superseded, _) => format!("{service} (superseded)"),
        (_, None) => format!("{service} (not deployed)"),
        (_, Some(_)) => service,
    };
    let node = if state == State::Away { format!("{} (away)", place.node) } else { place.node };
    let [used, size, snapshots] = [used_mb, size_mb, snapshots_mb].map(|mb| mb.map_or("-".to_owned(), human_mb));
    vec![service, node, used, size, snapshots, copy.as_ref().map_or("none".to_owned(), describe_copy), place.id]
}
