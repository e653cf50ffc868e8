//! `volume list|delete`.

use embermesh_types::volume::{VolumeView, Volumes};
use hyper::StatusCode;
use serde_json::json;

use super::{CommandError, Exit};
use crate::cli::volume::{DeleteArgs, VolumeCommand};
use crate::client::{Answer, Client, encoded};
use crate::output::{Output, human_mb, table};
use crate::question;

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
                table(&["SERVICE", "NODE", "USED", "SIZE", "ID"], volumes.into_iter().map(row))
            })?;
            errors.iter().for_each(|error| output.remark(&format!("volumes may be missing: {error}")));
            Ok(if errors.is_empty() { Exit::Ok } else { Exit::Unavailable })
        }
        VolumeCommand::Delete(args) => delete(client, args, output).await,
    }
}

pub(super) async fn list(client: &Client, namespace: &str) -> Result<Answer, CommandError> {
    client.get(&path(namespace)).await.map_err(|error| match error.status() {
        Some(StatusCode::NOT_FOUND) => {
            CommandError::Conflict("this node is older than version 0.5, which volumes need: upgrade it".to_owned())
        }
        _ => error.into(),
    })
}

async fn delete(
    client: &Client,
    DeleteArgs { name, yes, place }: DeleteArgs,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let Volumes { mut volumes, .. } = list(client, &place.namespace).await?.parse()?;
    volumes.retain(|volume| volume.service == name || volume.place.id == name);
    let [volume] = &volumes[..] else {
        let why = format!(
            "{} volumes at the live nodes go by `{name}`: give an id of `embermesh volume list`",
            volumes.len()
        );
        return Err(CommandError::Usage(why));
    };
    let VolumeView { service, used_mb, .. } = volume;
    if volume.size_mb.is_some() {
        return Err(CommandError::Conflict(format!(
            "the service still has its volume: run `embermesh action delete {service}` first"
        )));
    }
    let files = used_mb.map_or("all".to_owned(), |mb| format!("{} of", human_mb(mb)));
    output.remark(&format!(
        "warning: this deletes the volume of {service} on node {}, with {files} files",
        volume.place.node
    ));
    if !yes && question::goes_on() != Some(true) {
        return Err(CommandError::Conflict("nothing was deleted: to go on, repeat this with --yes".to_owned()));
    }
    client.delete(&format!("{}/{}", path(&place.namespace), volume.place.id)).await?;
    output.answer(json!(volume).to_string().as_bytes(), || format!("deleted the volume of {service}"))?;
    Ok(Exit::Ok)
}

fn path(namespace: &str) -> String {
    format!("/mesh/v1/namespaces/{}/volumes", encoded(namespace))
}

fn row(VolumeView { place, service, used_mb, size_mb }: VolumeView) -> Vec<String> {
    let service = if size_mb.is_some() { service } else { format!("{service} (not deployed)") };
    let [used, size] = [used_mb, size_mb].map(|mb| mb.map_or("-".to_owned(), human_mb));
    vec![service, place.node, used, size, place.id]
}
