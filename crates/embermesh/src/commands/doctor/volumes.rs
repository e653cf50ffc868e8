//! Checks that each volume of the node has a recent copy.

use embermesh_host::clock::wall_ms;
use embermesh_types::volume::{State, VolumeView};

use super::Finding;
use crate::commands::volume::describe_copy;

pub(super) fn check(volume: &VolumeView) -> Finding {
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
            "a copy needs a live peer with free disk space that could run the service; `embermesh volume save` needs none",
        ),
        State::Present => Finding::ok("volumes", format!("{name} has {copy}")),
    }
}
