//! `volume list|move|recover|delete`.

mod tar;

use std::time::Duration;

use embermesh_host::clock::wall_ms;
use embermesh_types::volume::{CopyView, State, Volume, VolumeView, Volumes};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::{CommandError, Exit};
use crate::cli::values::ActionName;
use crate::cli::volume::{ConfirmedArgs, VolumeArgs, VolumeCommand};
use crate::client::{Answer, Client, encoded};
use crate::output::{Output, human_duration, human_mb, table};
use crate::question;

/// For work that grows with the volume. Its node gives up before.
const PATIENCE: Duration = Duration::from_secs(70 * 60);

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
                table(&["SERVICE", "NODE", "USED", "SIZE", "COPY", "ID"], volumes.iter().cloned().map(row))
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
        VolumeCommand::Recover(args) => recover(client, args, output).await,
        VolumeCommand::Save { volume, file } => tar::save(client, &find(client, &volume).await?, &file, output).await,
        VolumeCommand::Fill { args, file } => tar::fill(client, args, &file, output).await,
        VolumeCommand::Delete(args) => delete(client, args, output).await,
    }
}

/// Tells a deployment of the volume that an earlier service of its name has left.
pub(super) async fn tell_of_earlier(
    client: &Client,
    service: &ActionName,
    wanted: Option<&Volume>,
    is_new: bool,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let listed = match wanted {
        // An older node would ignore the field, and deploy the service without a volume.
        Some(Volume { place: None, .. }) => Some(list(client, &service.namespace).await?),
        None if is_new => list(client, &service.namespace).await.ok(),
        _ => None,
    };
    let Volumes { volumes, .. } = listed.and_then(|answer| answer.parse().ok()).unwrap_or_default();
    if let Some(left) = volumes.iter().find(|volume| volume.service == service.name && volume.state == State::Present) {
        let found = format!("an earlier service of this name has left a volume on {}", left.place.node);
        output.remark(&match wanted {
            Some(_) => format!("note: {found}, which this one gets"),
            None => format!("warning: {found}; this one gets it only with --volume"),
        });
    }
    Ok(())
}

async fn list(client: &Client, namespace: &str) -> Result<Answer, CommandError> {
    client.get(&path(namespace)).await.map_err(|error| match error.status() {
        Some(StatusCode::NOT_FOUND) => {
            CommandError::Conflict("this node is older than version 0.5, which volumes need: upgrade it".to_owned())
        }
        _ => error.into(),
    })
}

/// Such as `on n2, 3m old`.
pub(super) fn describe_copy(CopyView { node, as_of_ms }: &CopyView) -> String {
    match as_of_ms {
        Some(ms) => {
            format!("on {node}, {} old", human_duration(Duration::from_secs(wall_ms().saturating_sub(*ms) / 1_000)))
        }
        None => format!("on {node}, of unknown age"),
    }
}

async fn recover(client: &Client, args: ConfirmedArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let volume = find(client, &args.volume).await?;
    // Otherwise the node says why there is nothing to recover.
    let copy = volume.copy.as_ref().filter(|_| volume.state == State::Away);
    if let Some(copy) = copy.map(describe_copy) {
        for absence in list(client, &volume.namespace).await?.parse::<Volumes>()?.errors {
            output.remark(&format!("note: {absence}, and may have newer files"));
        }
        let VolumeView { service, place, .. } = &volume;
        let warning = format!(
            "the newest copy of {service} is {copy}. The service will lack what it has written since on {}. \
             Make sure that it no longer runs there",
            place.node
        );
        confirm(&warning, args.yes, output)?;
    }
    tell_place(&post(client, &format!("{}/recover", path_of(&volume)), json!({"copy": copy})).await?, output)
}

async fn delete(client: &Client, args: ConfirmedArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let volume = find(client, &args.volume).await?;
    let service = &volume.service;
    if volume.size_mb.is_some() {
        return Err(CommandError::Conflict(format!(
            "the service still has its volume: run `embermesh action delete {service}` first"
        )));
    }
    confirm(&format!("this deletes {}", describe_files(&volume)), args.yes, output)?;
    client.send(Method::DELETE, &path_of(&volume), None::<&()>, PATIENCE).await?.ok()?;
    output.answer(json!(volume).to_string().as_bytes(), || format!("deleted the volume of {service}"))?;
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
    format!("{}/{}", path(&volume.namespace), volume.place.id)
}

fn row(VolumeView { place, service, state, used_mb, size_mb, copy, .. }: VolumeView) -> Vec<String> {
    let service = match (state, size_mb) {
        (State::Superseded, _) => format!("{service} (superseded)"),
        (_, None) => format!("{service} (not deployed)"),
        (_, Some(_)) => service,
    };
    let node = if state == State::Away { format!("{} (away)", place.node) } else { place.node };
    let [used, size] = [used_mb, size_mb].map(|mb| mb.map_or("-".to_owned(), human_mb));
    vec![service, node, used, size, copy.as_ref().map_or("none".to_owned(), describe_copy), place.id]
}
