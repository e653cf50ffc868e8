//! `restore FOLDER`: brings a whole backup, or one service of it, into a running mesh. It may be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use embermesh_node::security::trust::views::Backup;
use embermesh_store::volumes::Live;
use embermesh_types::action::{Collection, KeyValue};
use embermesh_types::annotations::{REQUIRE_LABELS, SECRET_ENV};
use embermesh_types::backup::{RestoredSecret, SavedSecret};
use embermesh_types::json::Json;
use embermesh_types::labels;
use embermesh_types::mesh_api::EntityRef;
use embermesh_types::volume::{State, Volumes};
use parking_lot::Mutex;
use serde_json::json;

use super::file::Body;
use super::folder::{self, Contents, Entity, Folder, SavedVolume};
use super::{Imported, fetch, password, volume_of};
use crate::cli::trust::RestoreArgs;
use crate::cli::values::ActionName;
use crate::client::Client;
use crate::commands::all_nodes::members;
use crate::commands::bundle::Bundle;
use crate::commands::{CommandError, Exit, volume};
use crate::output::{Output, utc};

/// A backup whose every needed piece has been read and found right.
pub(crate) struct CheckedBackup {
    pub(crate) path: PathBuf,
    folder: Arc<Mutex<Folder>>,
    contents: Contents,
    /// The entities that are left out, and why.
    pub(crate) damaged: Vec<String>,
}

impl CheckedBackup {
    /// `args.file` is a folder, for its newest backup, or one of its backups.
    pub(crate) fn open(args: &RestoreArgs, password_file: &Path) -> Result<Self, CommandError> {
        let (path, service) = (&args.file, args.service.as_ref());
        let (place, named) = Folder::split(path);
        if !Folder::exists(place) {
            let why = format!(
                "{} is no folder of `embermesh backup`; a single file needs no --password-file",
                path.display()
            );
            return Err(CommandError::Input(why));
        }
        let unreadable = |error: io::Error| CommandError::Input(format!("{} can't be read: {error}", path.display()));
        let mut folder = Folder::open_to_read(place, &password::read(password_file)?).map_err(unreadable)?;
        let mut all = folder.backups().map_err(unreadable)?;
        let name = named.map(str::to_owned).or_else(|| all.pop()).filter(|name| folder.path_of(name).exists());
        let name = name.ok_or_else(|| unreadable(io::Error::other("no such backup has been completed")))?;
        let path = folder.path_of(&name);
        let refusal = |why: String| {
            CommandError::Input(format!(
                "{} can't be restored, and nothing was changed: {why}. Once a damaged file is deleted, the next backup is whole",
                path.display()
            ))
        };
        let unusable = |error: io::Error| refusal(format!("{error}. Name an older backup beside it"));
        let mut contents = folder.contents(&name).map_err(unusable)?;
        if let Some(service) = service {
            narrow(&mut contents, service, &mut folder).map_err(unusable)?;
        }
        if let Some(service) = service.filter(|_| contents.entities.is_empty()) {
            return Err(CommandError::Usage(format!(
                "{} has no service {service}: give /NAMESPACE/NAME",
                path.display()
            )));
        }
        let damaged = drop_damaged(&mut contents, &mut folder);
        if !damaged.is_empty() && !args.skip_damaged {
            let all = damaged.join("; ");
            return Err(refusal(format!("{all}. Name an older backup beside it, or give --skip-damaged")));
        }
        Ok(Self { path, folder: Arc::new(folder.into()), contents, damaged })
    }

    pub(crate) fn identity(&self) -> Option<Backup> {
        self.contents.identity.as_ref()?.read()
    }

    pub(crate) fn age_marks(&self) -> [bool; 3] {
        self.contents.extras.age_marks
    }

    pub(in crate::commands) async fn restore(
        &self,
        client: &Client,
        overwrite: bool,
        output: &mut Output<'_>,
    ) -> Result<Exit, CommandError> {
        let mut imported = Imported { refused: self.damaged.len(), ..Imported::default() };
        for secret in &self.contents.extras.secrets {
            let restored = restore_secret(client, secret, overwrite).await;
            imported.count(&format!("the secret /{}/{}", secret.namespace, secret.name), restored, output)?;
        }
        let nodes = BTreeSet::from_iter(members(client).await?.into_iter().map(|member| member.node_id));
        for entity in &self.contents.entities {
            let (mut body, bundles) = self.read(entity).map_err(|error| CommandError::Input(error.to_string()))?;
            for node in unpin(&mut body, &nodes) {
                output
                    .remark(&format!("note: {} no longer requires the node {node}, which this mesh lacks", entity.id));
            }
            let has_volume = volume_of(&body).is_some();
            let is_there = imported.add(client, &entity.id, body, &bundles, overwrite, output).await?;
            if has_volume && is_there {
                let restored = Box::pin(self.restore_volume(client, entity, overwrite, output)).await;
                imported.count(&format!("the volume of {}", entity.id), restored, output)?;
            }
        }
        if imported.refused > self.damaged.len() {
            output.remark("hint: mend the causes, and repeat this command. It leaves alone what is there");
        }
        imported.report("restored", output)
    }

    fn read(&self, entity: &Entity) -> io::Result<(Body, Vec<Bundle>)> {
        let mut bundles = Vec::new();
        for blob in entity.bundles.iter().filter_map(|hash| self.contents.bundles.get(hash)) {
            let folder::Bundle { manifest, pieces } = self.folder.lock().get(blob)?;
            let folder = self.folder.clone();
            let read = move |hash: &str| folder.lock().packs.get(pieces.get(hash).ok_or(io::ErrorKind::NotFound)?);
            bundles.push(Bundle::new(manifest, move |piece| read(&piece.hash)));
        }
        Ok((self.folder.lock().get(&entity.body)?, bundles))
    }

    /// Returns whether it was written. Files that the mesh has, or may have, are replaced only with `overwrite`.
    async fn restore_volume(
        &self,
        client: &Client,
        Entity { id, volume: saved, .. }: &Entity,
        overwrite: bool,
        output: &mut Output<'_>,
    ) -> Result<Option<bool>, CommandError> {
        let Some(place) = volume_of(&fetch(client, id, false).await?).and_then(|volume| volume.place) else {
            return Ok(Some(false));
        };
        let Volumes { volumes, errors } = volume::list(client, &id.namespace).await?.parse()?;
        let found = volumes.iter().find(|volume| volume.place.id == place.id);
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
        let listing =
            self.folder.lock().packs.get_listing(listing).map_err(|error| CommandError::Input(error.to_string()))?;
        let place_path = volume::path_by_id(&id.namespace, &place.id);
        let read = |hash: &_| self.folder.lock().packs.read(hash);
        let replaced = found.filter(|volume| volume.state == State::Present);
        let push = volume::pieces::push(client, &place_path, &listing, read);
        volume::snapshots::with_undo(client, replaced, push, output).await?;
        output.remark(&format!("the volume of {id} has the files of {}", utc(*saved_ms)));
        Ok(Some(true))
    }
}

/// Reads all pieces. Takes the entities that need a damaged one out, and names them.
fn drop_damaged(contents: &mut Contents, folder: &mut Folder) -> Vec<String> {
    let mut check = |entities: &[Entity]| {
        let mut live = Live::default();
        entities.iter().try_for_each(|entity| folder.add_needs(entity, &contents.bundles, &mut live))?;
        folder.packs.check(&live.hashes)
    };
    let mut damaged = Vec::new();
    // Entities share pieces, so one pass over all of them is quicker.
    if check(&contents.entities).is_err() {
        contents.entities.retain(|entity| {
            let checked = check(std::slice::from_ref(entity));
            checked.inspect_err(|error| damaged.push(format!("for {}, {error}", entity.id))).is_ok()
        });
    }
    damaged
}

/// `None` for a conflict.
async fn restore_secret(client: &Client, secret: &SavedSecret, overwrite: bool) -> Result<Option<bool>, CommandError> {
    Ok(match client.put(&format!("/mesh/v1/backup/secrets?overwrite={overwrite}"), &json!(secret)).await?.parse()? {
        RestoredSecret::Written => Some(true),
        RestoredSecret::Unchanged => Some(false),
        RestoredSecret::Conflict => None,
    })
}

/// Keeps only the service, its package, its secrets and its schedules; or nothing, if the backup lacks it.
fn narrow(contents: &mut Contents, service: &ActionName, folder: &mut Folder) -> io::Result<()> {
    let is_it = |EntityRef { collection, namespace, name }: &EntityRef| {
        let is_in_namespace = *namespace == service.namespace || (service.namespace == "_" && namespace == "guest");
        *collection == Collection::Actions && is_in_namespace && *name == service.name
    };
    let Some(Entity { id, body, .. }) = contents.entities.iter().find(|entity| is_it(&entity.id)).cloned() else {
        contents.entities.clear();
        return Ok(());
    };
    let secrets = annotations(&folder.get(&body)?).into_iter().find(|annotation| annotation.key == SECRET_ENV);
    let secrets: BTreeMap<String, String> = secrets.and_then(|it| it.value.read()).unwrap_or_default();
    contents.extras.secrets.retain(|it| it.namespace == id.namespace && secrets.values().any(|name| *name == it.name));
    let mut kept = Vec::new();
    for entity in contents.entities.drain(..).filter(|entity| entity.id.namespace == id.namespace) {
        let is_its = match entity.id.collection {
            Collection::Packages => id.name.split_once('/').is_some_and(|(package, _)| package == entity.id.name),
            Collection::Schedules => {
                let target = folder.get::<Body>(&entity.body)?.get("target").and_then(Json::read::<String>);
                target.is_some_and(|target| target == id.name || target == format!("/{}/{}", id.namespace, id.name))
            }
            _ => is_it(&entity.id),
        };
        kept.extend(is_its.then_some(entity));
    }
    contents.entities = kept;
    contents.identity = None;
    Ok(())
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

fn annotations(body: &Body) -> Vec<KeyValue> {
    body.get("annotations").and_then(Json::read).unwrap_or_default()
}
