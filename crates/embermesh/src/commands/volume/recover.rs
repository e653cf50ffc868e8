//! `volume recover`, for one volume or for all of a lost node.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_types::action::Collection;
use embermesh_types::mesh_api::Entities;
use embermesh_types::volume::{State, VolumeView, Volumes};
use hyper::StatusCode;
use serde_json::{Value, json};

use super::{confirm, describe_copy, find, list, path_of, post, service_of, tell_place};
use crate::commands::cli::volume::{RecoverArgs, VolumeArgs};
use crate::commands::client::{Answer, Client};
use crate::commands::output::Output;
use crate::commands::{CommandError, Exit};

pub(super) async fn run(client: &Client, args: RecoverArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let RecoverArgs { name, node, place, yes } = args;
    let Some(name) = name else {
        return recover_all(client, &node.unwrap_or_default(), &place.namespace, yes, output).await;
    };
    let volume = find(client, &VolumeArgs { name, place }).await?;
    // Otherwise the node says why there is nothing to recover.
    if let Some(loss) = describe_loss(&volume) {
        tell_absences(list(client, &volume.namespace).await?.parse::<Volumes>()?.errors, output);
        confirm(&format!("{loss}. Make sure that it no longer runs there"), yes, output)?;
    }
    tell_place(&recover(client, &volume).await?, output)
}

async fn recover_all(
    client: &Client,
    node: &str,
    namespace: &str,
    yes: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let mut lost = Vec::new();
    let mut absences = BTreeSet::new();
    let mut failures = Vec::new();
    for (namespace, services) in namespaces(client, namespace).await? {
        let Volumes { volumes, errors } = list(client, &namespace).await?.parse()?;
        // No live node lists a volume without a copy.
        for service in services.iter().filter(|service| volumes.iter().all(|it| it.service != **service)) {
            let entity = service_of(client, &namespace, service).await.unwrap_or_default();
            if entity["exec"]["service"]["volume"]["place"]["node"] == node {
                failures.push(format!(
                    "/{namespace}/{service}: no live node has a copy: see `embermesh restore --service`"
                ));
            }
        }
        lost.extend(volumes.into_iter().filter(|it| it.state == State::Away && it.place.node == node));
        absences.extend(errors);
    }
    if lost.is_empty() && failures.is_empty() {
        let why = format!("no volume is away on a node `{}`: see `embermesh volume list`", node.escape_debug());
        return Err(CommandError::Usage(why));
    }
    tell_absences(absences, output);
    lost.iter().filter_map(describe_loss).for_each(|loss| output.remark(&loss));
    if !lost.is_empty() {
        confirm(&format!("make sure that these services no longer run on {node}"), yes, output)?;
    }
    let mut recovered = Vec::new();
    for volume in &lost {
        match recover(client, volume).await.and_then(|answer| Ok(answer.parse::<VolumeView>()?)) {
            Ok(volume) => recovered.push(volume),
            Err(error) => failures.push(format!("/{}/{}: {error}", volume.namespace, volume.service)),
        }
    }
    let line = |it: &VolumeView| format!("the volume of /{}/{} is on {}", it.namespace, it.service, it.place.node);
    let json = json!({"volumes": recovered, "errors": failures}).to_string();
    output.answer_lines(json.as_bytes(), &Vec::from_iter(recovered.iter().map(line)))?;
    failures.iter().for_each(|failure| output.remark(&format!("error: {failure}")));
    Ok(if failures.is_empty() { Exit::Ok } else { Exit::Conflict })
}

/// Each with its actions. A team's key gets only its own, without them.
async fn namespaces(client: &Client, own: &str) -> Result<Vec<(String, Vec<String>)>, CommandError> {
    let Entities { entities, .. } = match client.get("/mesh/v1/entities").await {
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => return Ok(vec![(own.to_owned(), Vec::new())]),
        listed => listed?.parse()?,
    };
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for entity in entities.into_iter().filter(|it| it.collection == Collection::Actions) {
        all.entry(entity.namespace).or_default().push(entity.name);
    }
    Ok(all.into_iter().collect())
}

async fn recover(client: &Client, volume: &VolumeView) -> Result<Answer, CommandError> {
    let copy = volume.copy.as_ref().filter(|_| volume.state == State::Away).map_or(Value::Null, |copy| json!(copy));
    post(client, &format!("{}/recover", path_of(volume)), json!({"copy": copy})).await
}

fn describe_loss(VolumeView { service, place, state, copy, .. }: &VolumeView) -> Option<String> {
    let copy = describe_copy(copy.as_ref().filter(|_| *state == State::Away)?);
    Some(format!(
        "the newest copy of {service} is {copy}. The service will lack what it has written since on {}",
        place.node
    ))
}

fn tell_absences(absences: impl IntoIterator<Item = String>, output: &mut Output<'_>) {
    absences.into_iter().for_each(|absence| output.remark(&format!("note: {absence}, and may have newer files")));
}
