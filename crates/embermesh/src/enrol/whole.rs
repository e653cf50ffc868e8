//! `restore FOLDER`: gives a host without a node the mesh's identity and starts its node. Then it brings the rest back.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use embermesh_host::local_nodes::{self, LocalNode, running_on};

use super::{Usage, restore_identity, start};
use crate::cli::trust::RestoreArgs;
use crate::cli::{AgentArgs, TargetArgs};
use crate::commands::{self, CheckedBackup};
use crate::{host_node, question, restoration, settings};

pub(super) fn restore(args: &RestoreArgs, password_file: &Path, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    let backup = CheckedBackup::open(&args.file, password_file, args.service.as_ref())?;
    eprintln!("{} is whole", backup.path.display());
    if args.check {
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(node) = running_node(&args.launch.agent)? {
        if args.overwrite {
            eprintln!(
                "warning: the backup replaces what has changed since in the mesh of {}, also in volumes",
                node.node_id
            );
            ensure!(args.yes || question::goes_on() != Some(false), "nothing was restored");
        }
        return commands::restore_at(&node, target, &backup, args.overwrite, 0);
    }
    let no_node = "no node runs here, and only a secured mesh's whole backup can start one: run `embermesh init` or `agent` first";
    let identity = backup.identity().ok_or_else(|| Usage(no_node.to_owned()))?;
    let others = identity.members().len().saturating_sub(1);
    // The members have newer data than the backup, which would also bring back what was deleted.
    let has_survivors = restoration::has_survivors(&identity) || !args.launch.agent.join.is_empty();
    let ready = restore_identity(args, identity, Some(backup.age_marks()), has_survivors)?;
    let data_dir = ready.settings.config.node.data_dir.clone();
    if has_survivors || args.launch.foreground {
        eprintln!(
            "note: this restores only the identity. For what the mesh lacks, repeat the command once the node runs"
        );
        return start(ready, &args.launch, target.format);
    }
    start(ready, &args.launch, target.format)?;
    let node = running_on(&data_dir).context("the node has ended: see its log, and repeat this command")?;
    commands::restore_at(&node, target, &backup, args.overwrite, others.max(1))
}

/// The one of that data folder, else the one at that address, else the one that other commands would call.
fn running_node(args: &AgentArgs) -> anyhow::Result<Option<LocalNode>> {
    let own = running_on(&settings::resolve(args)?.node.data_dir);
    Ok(match &args.api {
        _ if args.data_dir.is_some() || args.config.is_some() => own,
        Some(api) => local_nodes::running().into_iter().find(|node| node.api.to_string() == *api),
        None => own.map_or_else(|| host_node::find(false).map_err(Usage), |own| Ok(Some(own)))?,
    })
}
