//! `restore FOLDER`: brings a whole backup, or one service of it, into a running mesh. It may be repeated.

use std::collections::{BTreeSet, HashSet};
use std::io;

use embermesh_host::clock::wall_ms;
use embermesh_types::annotations::REQUIRE_LABELS;
use embermesh_types::backup::{RestoredSecret, SavedSecret};
use embermesh_types::json::Json;
use embermesh_types::labels;
use embermesh_types::volume::{State, Volume, Volumes};
use serde_json::json;

use super::file::Body;
use super::folder::{self, Entity, Gap, SavedVolume};
use super::ledger::Ledger;
use super::replacements::{Replacements, name_of_secret};
use super::{CheckedBackup, Imported, Overwrite, annotations, exec_with_volume, fetch, volume_id, volume_of};
use crate::commands::all_nodes::members;
use crate::commands::bundle::Bundle;
use crate::commands::cli::trust::RestoreArgs;
use crate::commands::client::Client;
use crate::commands::output::{Output, human_mb, utc};
use crate::commands::question;
use crate::commands::{CommandError, Exit, volume};

/// An entity of the backup, as this mesh gets it.
struct Adapted {
    body: Body,
    bundles: Vec<Bundle>,
    /// What differs from the backup.
    notes: Vec<String>,
}

impl CheckedBackup {
    pub(in crate::commands) async fn restore(
        &self,
        client: &Client,
        args: &RestoreArgs,
        output: &mut Output<'_>,
    ) -> Result<Exit, CommandError> {
        let overwrite = args.overwrite;
        let nodes = BTreeSet::from_iter(members(client).await?.into_iter().map(|member| member.node_id));
        let spared = if overwrite { self.confirm(client, args, &nodes, output).await? } else { HashSet::new() };
        let is_lacking = |gap: &&Gap| self.contents.find(&gap.id).is_none();
        let left_out = self.damaged.len() + self.contents.gaps.iter().filter(is_lacking).count();
        let mut imported = Imported { refused: left_out, ..Imported::default() };
        for secret in self.contents.extras.secrets.iter().filter(|secret| !spared.contains(&name_of_secret(secret))) {
            imported.count(&name_of_secret(secret), restore_secret(client, secret, args).await, output)?;
        }
        for entity in self.contents.entities.iter().filter(|entity| !spared.contains(&entity.id.to_string())) {
            let Adapted { body, bundles, notes } = self.adapted(entity, &nodes).map_err(unreadable)?;
            notes.iter().for_each(|note| output.remark(&format!("note: {} {note}", entity.id)));
            let has_volume = volume_of(&body).is_some();
            let replaces = Overwrite::new(overwrite && may_overwrite(entity, &body), args.force);
            let is_there = imported.add(client, &entity.id, body.clone(), &bundles, replaces, output).await?;
            if has_volume && is_there {
                let restored = Box::pin(self.restore_volume(client, entity, &body, args, output)).await;
                imported.count(&format!("the volume of {}", entity.id), restored, output)?;
            }
        }
        if args.service.is_none() {
            self.note_restore(client).await?;
        }
        if imported.refused > left_out {
            output.remark("hint: mend the causes, and repeat this command. It leaves alone what is there");
        }
        imported.report("restored", output)
    }

    /// Lists what an overwrite replaces, and asks. Returns what stays, because the named service shares it with others.
    async fn confirm(
        &self,
        client: &Client,
        args: &RestoreArgs,
        nodes: &BTreeSet<String>,
        output: &mut Output<'_>,
    ) -> Result<HashSet<String>, CommandError> {
        let ids = Vec::from_iter(self.contents.entities.iter().map(|entity| entity.id.clone()));
        let mut replacements = Replacements::new(client, &ids).await?;
        replacements.add_secrets(&self.contents.extras.secrets).await?;
        for entity @ Entity { id, .. } in &self.contents.entities {
            let Adapted { body, .. } = self.adapted(entity, nodes).map_err(unreadable)?;
            if may_overwrite(entity, &body) {
                replacements.add_entity(id, &body).await?;
            }
            if entity.volume.is_some() {
                let Volumes { volumes, .. } = volume::list(client, &id.namespace).await?.parse()?;
                if volumes.iter().any(|volume| volume.service == id.name) {
                    replacements.add(format!("the files in the volume of {id}"), Vec::new());
                }
            }
        }
        let spares_shared = args.service.is_some() && !args.overwrite_shared;
        replacements.list(spares_shared, output);
        let shared = replacements.shared();
        // Without a terminal, the options have to name all that changes.
        let is_named = shared.is_empty() || args.overwrite_shared;
        if !replacements.is_empty() && !args.yes && !question::goes_on().unwrap_or(is_named) {
            return Err(CommandError::Conflict("nothing was restored: to go on, repeat this with --yes".to_owned()));
        }
        Ok(if spares_shared { shared } else { HashSet::new() })
    }

    /// Lets the mesh add its own backups to the folder.
    async fn note_restore(&self, client: &Client) -> Result<(), CommandError> {
        let (path, newest_ms) = {
            let folder = self.folder.lock();
            let names = folder.backups().map_err(unreadable)?;
            (folder.path().to_owned(), names.iter().filter_map(|name| Some(folder.root(name).ok()?.saved_ms)).max())
        };
        let (ledger, _) = Ledger::fetch(client).await?;
        // The clock of the backup's host may have been ahead.
        ledger.add_source(client, self.mesh.as_deref(), wall_ms().max(newest_ms.unwrap_or(0))).await?;
        Ok(ledger.add_folder(client, &path).await?)
    }

    fn adapted(&self, entity: &Entity, nodes: &BTreeSet<String>) -> io::Result<Adapted> {
        let mut bundles = Vec::new();
        for blob in entity.bundles.iter().filter_map(|hash| self.contents.bundles.get(hash)) {
            let folder::Bundle { manifest, pieces } = self.folder.lock().get(blob)?;
            let folder = self.folder.clone();
            let read = move |hash: &str| folder.lock().packs.get(pieces.get(hash).ok_or(io::ErrorKind::NotFound)?);
            bundles.push(Bundle::new(manifest, move |piece| read(&piece.hash)));
        }
        let mut body = self.folder.lock().get(&entity.body)?;
        let unpinned = unpin(&mut body, nodes).into_iter();
        let mut notes =
            Vec::from_iter(unpinned.map(|node| format!("no longer requires the node {node}, which this mesh lacks")));
        if let Some(saved) = &entity.volume {
            let bytes = self.folder.lock().packs.get_listing(&saved.listing)?.bytes();
            let size = enlarge(&mut body, bytes).map(human_mb);
            notes.extend(size.map(|size| format!("gets a volume of {size}, since its files had outgrown their size")));
        }
        Ok(Adapted { body, bundles, notes })
    }

    /// Returns whether it was written. Files that the mesh has, or may have, are replaced only with `overwrite`.
    async fn restore_volume(
        &self,
        client: &Client,
        Entity { id, volume: saved, .. }: &Entity,
        body: &Body,
        &RestoreArgs { overwrite, force, .. }: &RestoreArgs,
        output: &mut Output<'_>,
    ) -> Result<Option<bool>, CommandError> {
        let present = fetch(client, id, true).await?;
        let Some(volume_id) = volume_id(&present) else { return Ok(Some(false)) };
        let Volumes { volumes, errors } = volume::list(client, &id.namespace).await?.parse()?;
        let found = volumes.iter().find(|volume| volume.place.id == volume_id);
        if found.is_some_and(|volume| volume.state == State::Present) && !overwrite {
            output
                .remark(&format!("note: the volume of {id} is there, and keeps its files; --overwrite replaces them"));
            return Ok(Some(false));
        }
        let lacking = || CommandError::Unavailable("the backup lacks its files, since it was away".to_owned());
        let SavedVolume { listing, saved_ms } = saved.as_ref().ok_or_else(lacking)?;
        if let Some(absence) = errors.first().filter(|_| !overwrite) {
            return Err(CommandError::Unavailable(format!(
                "{absence}, and may have newer files: bring it back, `forget` it, or restore this --service with --overwrite"
            )));
        }
        let program = |body| exec_with_volume(body, |_| Volume::default());
        if !overwrite && program(&present) != program(body) {
            let why = "the backup has the files of other code than the mesh's: restore this --service with --overwrite";
            return Err(CommandError::Unavailable(why.to_owned()));
        }
        let listing = self.folder.lock().packs.get_listing(listing).map_err(unreadable)?;
        let place_path = volume::path_by_id(&id.namespace, &volume_id);
        let read = |hash: &_| self.folder.lock().packs.read(hash);
        let replaced = found.filter(|volume| volume.state == State::Present);
        let push = volume::pieces::push(client, &place_path, &listing, force, read);
        volume::snapshots::with_undo(client, replaced, push, output).await?;
        output.remark(&format!("the volume of {id} has the files of {}", utc(*saved_ms)));
        Ok(Some(true))
    }
}

/// Code that comes without its files must not get those of another version.
fn may_overwrite(entity: &Entity, body: &Body) -> bool {
    entity.volume.is_some() || volume_id(body).is_none()
}

/// `None` for a conflict.
async fn restore_secret(
    client: &Client,
    secret: &SavedSecret,
    args: &RestoreArgs,
) -> Result<Option<bool>, CommandError> {
    let path = format!("/mesh/v1/backup/secrets?overwrite={}&force={}", args.overwrite, args.force);
    Ok(match client.put(&path, &json!(secret)).await?.parse()? {
        RestoredSecret::Written => Some(true),
        RestoredSecret::Unchanged => Some(false),
        RestoredSecret::Conflict => None,
    })
}

/// Gives a volume that is too small for its files twice their size, and returns that in MB.
fn enlarge(body: &mut Body, bytes: u64) -> Option<u64> {
    let used_mb = bytes.div_ceil(1 << 20);
    if volume_of(body)?.size_mb >= used_mb {
        return None;
    }
    let size_mb = 2 * used_mb;
    let exec = exec_with_volume(body, |volume| Volume { size_mb, ..volume })?;
    body.insert("exec".to_owned(), Json::of(&exec));
    Some(size_mb)
}

/// Takes the nodes that the mesh lacks out of what an action requires, and returns them.
fn unpin(body: &mut Body, nodes: &BTreeSet<String>) -> Vec<String> {
    let mut all = annotations(body);
    let Some(required) = all.iter_mut().find(|annotation| annotation.key == REQUIRE_LABELS) else { return Vec::new() };
    let lacked = |label: &String| label.strip_prefix("node=").filter(|node| !nodes.contains(*node)).map(str::to_owned);
    let mut wanted = labels::wanted(&required.value).unwrap_or_default();
    let gone = Vec::from_iter(wanted.iter().filter_map(lacked));
    if !gone.is_empty() {
        wanted.retain(|label| lacked(label).is_none());
        required.value = Json::of(&wanted);
        body.insert("annotations".to_owned(), Json::of(&all));
    }
    gone
}

fn unreadable(error: io::Error) -> CommandError {
    CommandError::Input(error.to_string())
}
