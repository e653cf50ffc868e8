//! `backup FOLDER`: saves the whole mesh. What can't be had is taken from the backup before, and fails the command by name.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::Path;

use embermesh_host::clock::wall_ms;
use embermesh_store::volumes::Blob;
use embermesh_types::bundle::Piece;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use hyper::StatusCode;
use serde_json::json;

use super::folder::{Bundle, Contents, Entity, Folder, SavedVolume};
use super::{bundles, fetch, list, password, volume_of};
use crate::client::Client;
use crate::commands::bundle::Download;
use crate::commands::error::HintOn as _;
use crate::commands::{CommandError, Exit, volume};
use crate::output::{Output, human_bytes, utc};

const EXTRAS: &str = "/mesh/v1/backup";

struct Saving<'a> {
    client: &'a Client,
    folder: Folder,
    contents: Contents,
    /// Those of the backup before, by their names.
    earlier: BTreeMap<String, Entity>,
    earlier_bundles: BTreeMap<String, Blob>,
    /// The pieces of bundles that the folder has.
    pieces: BTreeMap<String, Blob>,
    failures: Vec<String>,
}

pub(in crate::commands) async fn save(
    client: &Client,
    path: &Path,
    password_file: &Path,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let unusable = |error: io::Error| CommandError::Input(format!("{} can't take the backup: {error}", path.display()));
    let extras =
        client.get(EXTRAS).await.hint_on(StatusCode::NOT_FOUND, || "it needs a node of version 0.6".to_owned())?;
    let contents = Contents { identity: identity(client).await?, extras: extras.parse()?, ..Contents::default() };
    let listed = list(client).await?;
    if listed.unconfirmed {
        return Err(CommandError::Conflict("this node knows no actions and has not heard from its mesh".to_owned()));
    }
    let folder =
        Folder::open_to_write(path, &password::read_or_make(password_file, path, output)?).map_err(unusable)?;
    let mut saving = Saving::new(client, folder, contents, output).map_err(unusable)?;
    // An emptied mesh would push all earlier backups out within days.
    if listed.entities.is_empty() && !saving.earlier.is_empty() {
        return Err(CommandError::Conflict(format!(
            "this mesh has no apps, and the last backup in {} has some: `embermesh restore` them, or name another folder",
            path.display()
        )));
    }
    let added = saving.add_all(listed.entities).await;
    let Saving { mut folder, contents, mut failures, .. } = saving;
    let committed = added.and_then(|()| folder.commit(&contents, wall_ms()).map_err(unusable));
    if matches!(committed, Err(CommandError::Input(_))) {
        // What it has written may have filled the disk.
        folder.collect().ok();
    }
    let name = committed?;
    if let Err(error) = folder.prune() {
        output.remark(&format!("warning: the room of old backups was not freed: {error}"));
    }
    let damaged = folder.packs.damaged().map(Path::display);
    failures.extend(damaged.map(|file| format!("{file} is damaged: delete it, and repeat the backup")));
    report(&folder, &name, &contents, &failures, output)?;
    if !failures.is_empty() {
        return Ok(Exit::Unavailable);
    }
    if let Err(error) = client.post(EXTRAS, &json!({})).await {
        output.remark(&format!("warning: `doctor` will not know of this backup: {error}"));
    }
    Ok(Exit::Ok)
}

impl<'a> Saving<'a> {
    fn new(client: &'a Client, mut folder: Folder, contents: Contents, output: &mut Output<'_>) -> io::Result<Self> {
        let before = folder.backups()?.pop().map(|name| folder.contents(&name)).transpose().unwrap_or_else(|error| {
            output.remark(&format!("warning: the backup before can't be read, so all is fetched anew: {error}"));
            None
        });
        let Contents { entities, bundles: earlier_bundles, .. } = before.unwrap_or_default();
        let earlier = entities.into_iter().map(|entity| (entity.id.to_string(), entity)).collect();
        let bundles = Vec::from_iter(earlier_bundles.values().filter_map(|blob| folder.get::<Bundle>(blob).ok()));
        let is_here = |(_, blob): &(String, Blob)| blob.hashes().iter().all(|hash| folder.packs.has(hash));
        let pieces = bundles.into_iter().flat_map(|bundle| bundle.pieces).filter(is_here).collect();
        Ok(Self { client, folder, contents, earlier, earlier_bundles, pieces, failures: Vec::new() })
    }

    async fn add_all(&mut self, ids: Vec<EntityRef>) -> Result<(), CommandError> {
        let mut vanished = Vec::new();
        for id in ids {
            if !self.add(&id).await? {
                vanished.push(id);
            }
        }
        // Only an entity that is no longer listed was deleted meanwhile.
        let still_listed = HashSet::<_>::from_iter(list(self.client).await?.entities.iter().map(ToString::to_string));
        for id in vanished.iter().filter(|id| still_listed.contains(&id.to_string())) {
            self.keep_earlier(id, "the node does not find it");
        }
        Ok(())
    }

    /// Returns whether the node has it.
    async fn add(&mut self, id: &EntityRef) -> Result<bool, CommandError> {
        match Box::pin(self.fetch_entity(id)).await {
            Ok(entity) => self.contents.entities.push(entity),
            Err(CommandError::Client(error)) if error.status() == Some(StatusCode::NOT_FOUND) => return Ok(false),
            Err(CommandError::Client(error)) if error.status().is_some() => self.keep_earlier(id, &error.to_string()),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn keep_earlier(&mut self, id: &EntityRef, why: &str) {
        let earlier = self.earlier.get(&id.to_string());
        let instead = if earlier.is_some() { "The backup has its earlier state" } else { "The backup lacks it" };
        self.failures.push(format!("{id} was not saved: {why}. {instead}"));
        for hash in earlier.iter().flat_map(|entity| &entity.bundles) {
            self.contents.bundles.extend(self.earlier_bundles.get(hash).map(|blob| (hash.clone(), blob.clone())));
        }
        self.contents.entities.extend(earlier.cloned());
    }

    async fn fetch_entity(&mut self, id: &EntityRef) -> Result<Entity, CommandError> {
        let body = fetch(self.client, id, true).await?;
        let bundles = bundles::named_by(&body);
        for hash in &bundles {
            self.add_bundle(&id.namespace, hash).await?;
        }
        let earlier = self.earlier.get(&id.to_string()).and_then(|entity| entity.volume.clone());
        let volume = match volume_of(&body).and_then(|volume| volume.place) {
            None => None,
            Some(place) => {
                match self.fetch_volume(&volume::path_by_id(&id.namespace, &place.id), earlier.as_ref()).await {
                    Ok(saved) => Some(saved),
                    Err(CommandError::Client(error)) if error.status().is_none() => return Err(error.into()),
                    Err(error @ CommandError::Input(_)) => return Err(error),
                    Err(error) => {
                        let instead = earlier
                            .as_ref()
                            .map_or("lacks it".to_owned(), |it| format!("has that of {}", utc(it.saved_ms)));
                        self.failures.push(format!("the volume of {id} was not saved: {error}. The backup {instead}"));
                        earlier
                    }
                }
            }
        };
        Ok(Entity { id: id.clone(), body: self.folder.put(&body).map_err(unwritable)?, bundles, volume })
    }

    async fn fetch_volume(&mut self, path: &str, earlier: Option<&SavedVolume>) -> Result<SavedVolume, CommandError> {
        let packs = &mut self.folder.packs;
        let earlier = earlier.and_then(|earlier| packs.get_listing(&earlier.listing).ok()).unwrap_or_default();
        let known = earlier.hashes().copied().filter(|hash| packs.has(hash)).collect();
        let saved_ms = wall_ms();
        let listing = volume::pieces::pull(self.client, path, packs, &known).await?;
        Ok(SavedVolume { listing: packs.put_listing(&listing).map_err(unwritable)?, saved_ms })
    }

    async fn add_bundle(&mut self, namespace: &str, hash: &str) -> Result<(), CommandError> {
        if self.contents.bundles.contains_key(hash) {
            return Ok(());
        }
        let from = Download { client: self.client, namespace };
        let manifest = from.manifest(hash).await?;
        let mut seen = HashSet::new();
        let new =
            Vec::from_iter(manifest.pieces().filter(|it| !self.pieces.contains_key(&it.hash) && seen.insert(*it)));
        let write = |piece: &Piece, bytes: &[u8]| {
            self.folder.packs.put(bytes).map(|blob| drop(self.pieces.insert(piece.hash.clone(), blob)))
        };
        from.pieces(&new, write).await.map_err(|error| match error {
            CommandError::Output(error) => unwritable(error),
            other => other,
        })?;
        let pieces = manifest.pieces().filter_map(|piece| self.pieces.get_key_value(&piece.hash));
        let pieces = pieces.map(|(hash, blob)| (hash.clone(), blob.clone())).collect();
        let blob = self.folder.put(&Bundle { manifest, pieces }).map_err(unwritable)?;
        self.contents.bundles.insert(hash.to_owned(), blob);
        Ok(())
    }
}

/// `None` in an open mesh.
async fn identity(client: &Client) -> Result<Option<Json>, CommandError> {
    match client.get("/mesh/v1/trust").await {
        Err(error) if error.status() == Some(StatusCode::CONFLICT) => Ok(None),
        _ => Ok(Some(client.get("/mesh/v1/trust/backup").await?.parse()?)),
    }
}

fn report(
    folder: &Folder,
    name: &str,
    contents: &Contents,
    failures: &[String],
    output: &mut Output<'_>,
) -> io::Result<()> {
    let path = folder.path_of(name);
    let entities = contents.entities.len();
    let secrets = contents.extras.secrets.len();
    let volumes = contents.entities.iter().filter(|entity| entity.volume.is_some()).count();
    let written_bytes = folder.packs.written_bytes();
    let json = json!({
        "backup": path.to_string_lossy(), "entities": entities, "secrets": secrets, "volumes": volumes,
        "written_bytes": written_bytes, "errors": failures,
    });
    output.answer(json.to_string().as_bytes(), || {
        let written = human_bytes(written_bytes);
        format!(
            "saved {entities} entities, {secrets} secrets and {volumes} volumes as {}; {written} were new",
            path.display()
        )
    })?;
    failures.iter().for_each(|failure| output.remark(&format!("error: {failure}")));
    Ok(())
}

fn unwritable(error: io::Error) -> CommandError {
    CommandError::Input(format!("the backup can't be written ({error}): check its folder and the free space"))
}
