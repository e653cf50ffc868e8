//! Saves the names of the members in the data folder. A restarted node thereby knows whose permits to wait for, and whether the
//! nodes that it sees are a majority.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_host::data_dir::{remove_durably, write_durably};

use crate::config::is_name;
use crate::context::Context;

const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(crate) fn saved(data_dir: &Path) -> BTreeSet<NodeId> {
    fs::read_to_string(file(data_dir))
        .unwrap_or_default()
        .lines()
        .filter(|line| is_name(line))
        .map(NodeId::new)
        .collect()
}

/// Keeps the file up to date until the node stops.
pub(crate) async fn save_periodically(context: &Context, mut saved: BTreeSet<NodeId>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = context.lifecycle().stopped() => return,
        }
        let members: BTreeSet<_> = context.driver().look(|core| core.quotas().members().peers().cloned().collect());
        if members == saved {
            continue;
        }
        let (file, lines) =
            (file(context.identity().data_dir()), String::from_iter(members.iter().map(|m| format!("{m}\n"))));
        match context.lifecycle().blocking().run(move || write_durably(&file, lines.as_bytes())).await {
            Ok(Ok(())) => saved = members,
            Ok(Err(error)) => tracing::debug!(%error, "could not save the names of the members"),
            Err(_) => return,
        }
    }
}

pub(crate) fn forget(data_dir: &Path) {
    // The usual error is that the file does not exist.
    remove_durably(&file(data_dir)).ok();
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("members")
}
