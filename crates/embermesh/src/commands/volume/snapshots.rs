//! `volume snapshots|restore`.

use embermesh_types::volume::{RestoreRequest, Restored, SnapshotList, SnapshotView, VolumeView};
use serde_json::json;

use super::{age_of, confirm, describe_files, find, path_of, post, service_of};
use crate::commands::cli::volume::{ConfirmedArgs, VolumeArgs};
use crate::commands::client::{Answer, Client};
use crate::commands::output::{Output, human_bytes, table, utc};
use crate::commands::{CommandError, Exit};

pub(super) async fn show(client: &Client, args: &VolumeArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = list(client, &find(client, args).await?).await?;
    let SnapshotList { snapshots, bytes, errors } = answer.parse()?;
    let row = |SnapshotView { id, node, cause, version, bytes }: SnapshotView| {
        let cause = match cause.as_str() {
            "daily" => cause,
            "undo" => "replaced by an undo".to_owned(),
            _ => format!("before a {cause}"),
        };
        vec![id.to_string(), utc(id), cause, version.unwrap_or("-".to_owned()), human_bytes(bytes), node]
    };
    output.answer(&answer.body, || {
        let rows = table(&["SNAPSHOT", "MADE", "WHY", "VERSION", "FILES", "NODE"], snapshots.into_iter().map(row));
        format!("{}\ntogether they take {}", rows.trim_end(), human_bytes(bytes))
    })?;
    errors.iter().for_each(|error| output.remark(&format!("snapshots may be missing: {error}")));
    Ok(if errors.is_empty() { Exit::Ok } else { Exit::Unavailable })
}

pub(super) async fn restore(
    client: &Client,
    args: ConfirmedArgs,
    request: RestoreRequest,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let volume = find(client, &args.volume).await?;
    let service = &volume.service;
    let SnapshotList { snapshots, .. } = list(client, &volume).await?.parse()?;
    let unknown = || {
        format!(
            "{service} has no snapshot {} on a live node: see `embermesh volume snapshots {service}`",
            request.snapshot
        )
    };
    let snapshot =
        snapshots.iter().find(|it| it.id == request.snapshot).ok_or_else(|| CommandError::Usage(unknown()))?;
    let running = service_of(client, &volume.namespace, service).await.ok();
    if let Some(version) = snapshot.version.as_deref().filter(|it| running.is_some_and(|now| now["version"] != *it)) {
        output.remark(&format!(
            "note: these are the files of version {version}. If the present version would change them again at its start, run \
             `embermesh action rollback {service} {version} --force` first"
        ));
    }
    confirm(
        &format!("this replaces {} with those of {} ago", describe_files(&volume), age_of(snapshot.id)),
        args.yes,
        output,
    )?;
    let answer = post(client, &format!("{}/restore", path_of(&volume)), json!(request)).await?;
    let Restored { undo } = answer.parse()?;
    output.answer(&answer.body, || format!("the volume of {service} has the files of {}", utc(snapshot.id)))?;
    tell_undo(&volume, undo, output);
    Ok(Exit::Ok)
}

/// Does the work, and then says how to get the `replaced` files back.
pub(in crate::commands) async fn with_undo(
    client: &Client,
    replaced: Option<&VolumeView>,
    work: impl Future<Output = Result<(), CommandError>>,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let Some(volume) = replaced else { return work.await };
    let before = newest(client, volume).await;
    work.await?;
    tell_undo(volume, newest(client, volume).await.filter(|it| Some(*it) != before), output);
    Ok(())
}

/// `None` if it has none, or its node does not say.
async fn newest(client: &Client, volume: &VolumeView) -> Option<u64> {
    Some(list(client, volume).await.ok()?.parse::<SnapshotList>().ok()?.snapshots.last()?.id)
}

fn tell_undo(volume: &VolumeView, snapshot: Option<u64>, output: &mut Output<'_>) {
    output.remark(&match snapshot {
        Some(id) => {
            format!("note: `embermesh volume restore {} {id}{}` undoes this", volume.service, option_of(volume))
        }
        None => "note: no snapshot has the earlier files, so this can't be undone".to_owned(),
    });
}

fn option_of(VolumeView { namespace, .. }: &VolumeView) -> String {
    if namespace == "guest" { String::new() } else { format!(" --namespace {namespace}") }
}

async fn list(client: &Client, volume: &VolumeView) -> Result<Answer, CommandError> {
    Ok(client.get(&format!("{}/snapshots", path_of(volume))).await?)
}
