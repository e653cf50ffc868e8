//! `restore FOLDER`: gives a host without a node the mesh's identity and starts its node. Then it brings the rest back.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use embermesh_host::local_nodes::running_on;

use super::{Usage, restore_identity, start, start_node};
use crate::agent::restoration;
use crate::commands::cli::TargetArgs;
use crate::commands::cli::trust::RestoreArgs;
use crate::commands::{self, CheckedBackup, own_node};

pub(super) fn restore(args: &RestoreArgs, password_file: &Path, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    if args.check {
        return check(args, password_file, target);
    }
    let node = own_node::find(target, &args.launch.agent)?;
    let backup = CheckedBackup::open(args, password_file).map_err(|unusable| unusable.error)?;
    backup.damaged.iter().for_each(|damage| eprintln!("warning: {damage}, so that is left out"));
    backup.gaps().iter().for_each(|gap| eprintln!("warning: {gap}"));
    if backup.damaged.is_empty() && backup.gaps().is_empty() {
        eprintln!("{} is whole", backup.path.display());
    }
    if let Some(node) = node {
        eprintln!("note: it goes into the mesh of {}, at {}", node.node_id, node.api);
        return commands::restore_at(&node, target, &backup, args, 0);
    }
    let no_node = "no node runs here, and only a secured mesh's whole backup can start one: run `embermesh init` or `agent` first";
    let identity = backup.identity().ok_or_else(|| Usage(no_node.to_owned()))?;
    let others = identity.members().len().saturating_sub(1);
    // The members have newer data than the backup, which would also bring back what was deleted.
    let has_survivors = restoration::has_survivors(&identity) || !args.launch.agent.join.is_empty();
    if !has_survivors && others > 0 {
        eprintln!(
            "warning: no member of the backup answers, so all count as lost. If one is only stopped, start it first: \
             otherwise the backup takes the place of its newer data"
        );
    }
    let ready = restore_identity(args, identity, has_survivors)?;
    let data_dir = ready.settings.config.node.data_dir.clone();
    if has_survivors || args.launch.foreground {
        eprintln!(
            "note: this restores only the identity. For what the mesh lacks, repeat the command once the node runs"
        );
        // Its lock would keep all later backups out.
        drop(backup);
        return start(ready, &args.launch, target.format);
    }
    eprintln!("{}", ready.text);
    // Only a node in the foreground has an exit code of its own.
    _ = start_node(ready.settings, &args.launch, target.format)?;
    let node = running_on(&data_dir).context("the node has ended: see its log, and repeat this command")?;
    commands::restore_at(&node, target, &backup, args, others.max(1))
}

/// Needs no node. If the backup's mesh has one here, its `doctor` learns of damage.
fn check(args: &RestoreArgs, password_file: &Path, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    let backup = CheckedBackup::open(args, password_file).map_err(|unusable| {
        if unusable.concerns_a_mesh()
            && let Ok(Some(node)) = own_node::find(target, &args.launch.agent)
            && let Err(error) = commands::tell_of_unusable(&node, target, &unusable, &args.file)
        {
            eprintln!("warning: `doctor` will not know of this check: {error}");
        }
        unusable.error
    })?;
    let gaps = backup.gaps();
    ensure!(gaps.is_empty(), "{} is incomplete: {}", backup.path.display(), gaps.join("; "));
    eprintln!("{} is whole", backup.path.display());
    Ok(ExitCode::SUCCESS)
}
