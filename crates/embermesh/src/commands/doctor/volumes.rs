//! Checks that each volume of the node has room and a recent copy, and that the mesh has a recent backup.

use embermesh_host::clock::wall_ms;
use embermesh_types::mesh_api::Status;
use embermesh_types::volume::{State, VolumeView};

use super::Finding;
use crate::commands::output::human_mb;
use crate::commands::volume::{age_of, describe_copy};

/// A weekly backup is never older.
const OLD_BACKUP_MS: u64 = 8 * 86_400_000;

pub(super) fn check(status: &Status) -> impl Iterator<Item = Finding> {
    status
        .volumes
        .iter()
        .flat_map(|volume| [Some(check_copy(volume)), check_room(volume)])
        .chain([check_backup(status)])
        .flatten()
}

fn check_backup(status: &Status) -> Option<Finding> {
    let mend = "run `embermesh backup FOLDER --password-file FILE` on an issuer, and have cron repeat that";
    if let Some(problem) = &status.backup_problem {
        let last = status.last_backup_ms.map(|at_ms| format!(". The last complete one was made {} ago", age_of(at_ms)));
        let found = format!("{problem}{}", last.unwrap_or_default());
        return Some(Finding::warning("backup", found, "mend that, and repeat `embermesh backup`"));
    }
    let Some(at_ms) = status.last_backup_ms else {
        return (!status.volumes.is_empty() || !status.volume_copies.is_empty())
            .then(|| Finding::warning("backup", "the mesh has volumes, and no backup", mend));
    };
    let found = format!("the last backup is {} old", age_of(at_ms));
    let is_old = wall_ms().saturating_sub(at_ms) > OLD_BACKUP_MS;
    Some(if is_old { Finding::warning("backup", found, mend) } else { Finding::ok("backup", found) })
}

fn check_room(volume: &VolumeView) -> Option<Finding> {
    let VolumeView { namespace, service, used_mb, size_mb, .. } = volume;
    let (used_mb, size_mb) = used_mb.zip(*size_mb).filter(|_| volume.is_nearly_full())?;
    Some(Finding::warning(
        "volumes",
        format!(
            "/{namespace}/{service} holds {} of {}, and is stopped beyond that",
            human_mb(used_mb),
            human_mb(size_mb)
        ),
        format!("delete files, or run `embermesh volume resize {service} {}MiB --namespace {namespace}`", 2 * used_mb),
    ))
}

fn check_copy(volume: &VolumeView) -> Finding {
    let VolumeView { namespace, service, place, state, copy, problem, .. } = volume;
    let name = format!("/{namespace}/{service}");
    let copy = copy.as_ref().map_or("no copy".to_owned(), |copy| format!("a copy {}", describe_copy(copy)));
    let why = problem.as_ref().map_or(String::new(), |problem| format!(": {problem}"));
    match state {
        State::Superseded => Finding::warning(
            "volumes",
            format!("{name} has files here that were set aside, because a copy was recovered or was newer"),
            format!("look at them with `embermesh volume save {0} FILE`, and then run `volume delete {0}`", place.id),
        ),
        State::Away => Finding::failed(
            "volumes",
            format!("{name} belongs to node {}{why}", place.node),
            "see `embermesh volume list`, and `volume recover`",
        ),
        State::Present if problem.is_some() || volume.lacks_recent_copy(wall_ms()) => Finding::warning(
            "volumes",
            format!("{name} has {copy}{why}"),
            "a copy needs a live peer with free disk space that could run the service; `embermesh backup` needs none",
        ),
        State::Present => Finding::ok("volumes", format!("{name} has {copy}")),
    }
}
