//! Brings a mesh's entities, secrets and volumes into the packs of a folder. What can't be had is taken from an earlier backup.

use std::collections::{BTreeMap, HashSet};
use std::io;

use embermesh_host::clock::wall_ms;
use embermesh_store::volumes::{Blob, Hash};
use embermesh_types::action::Collection;
use embermesh_types::backup::{Extras, LocalDatabases, SavedSecret};
use embermesh_types::bundle::Piece;
use embermesh_types::mesh_api::EntityRef;
use hyper::StatusCode;

use super::file::Body;
use super::folder::{Bundle, Contents, Entity, Folder, Gap, SavedVolume};
use super::history::History;
use super::ledger::Ledger;
use super::{bundles, content, fetch, list, secrets_of, volume_id};
use crate::commands::bundle::Download;
use crate::commands::client::Client;
use crate::commands::output::utc;
use crate::commands::{CommandError, volume};

/// How often a service's files are read while deployments change it.
const MOST_PULLS: usize = 4;

/// The folder has been scrubbed, so each piece that it has is sound.
pub(super) struct Fetching<'a> {
    client: &'a Client,
    folder: &'a mut Folder,
    history: &'a History,
    contents: Contents,
    /// The pieces of bundles that the folder has.
    pieces: BTreeMap<String, Blob>,
    /// Those of the entities that come from earlier backups.
    earlier_secrets: Vec<SavedSecret>,
}

impl<'a> Fetching<'a> {
    pub(super) fn new(client: &'a Client, folder: &'a mut Folder, history: &'a History) -> Self {
        let blobs = history.usable().take(1).flat_map(|last| last.bundles.values());
        let bundles = Vec::from_iter(blobs.filter_map(|blob| folder.get::<Bundle>(blob).ok()));
        let is_here = |(_, blob): &(String, Blob)| blob.hashes().iter().all(|hash| folder.packs.has(hash));
        let pieces = bundles.into_iter().flat_map(|bundle| bundle.pieces).filter(is_here).collect();
        Self { client, folder, history, contents: Contents::default(), pieces, earlier_secrets: Vec::new() }
    }

    pub(super) async fn run(mut self) -> Result<Contents, CommandError> {
        let (_, at_first) = Ledger::fetch(self.client).await?;
        let mut vanished = Vec::new();
        for id in list(self.client).await?.entities {
            match Box::pin(self.add(&id)).await {
                Err(CommandError::Client(error)) if error.status() == Some(StatusCode::NOT_FOUND) => vanished.push(id),
                Err(CommandError::Client(error)) if error.status().is_some() => {
                    self.add_earlier(&id, &error.to_string())
                }
                Err(CommandError::Unavailable(why)) => self.add_earlier(&id, &why),
                added => added?,
            }
        }
        // Only an entity that is no longer listed was deleted meanwhile.
        let still_listed = HashSet::<_>::from_iter(list(self.client).await?.entities.iter().map(ToString::to_string));
        for id in vanished.iter().filter(|id| still_listed.contains(&id.to_string())) {
            self.add_earlier(id, "the node does not find it");
        }
        self.note_local_data().await?;
        // A version that was deployed meanwhile may need a new secret, and its predecessor a deleted one.
        let (_, mut extras) = Ledger::fetch(self.client).await?;
        let mut names =
            HashSet::<_>::from_iter(extras.secrets.iter().map(|it| (it.namespace.clone(), it.name.clone())));
        let earlier = at_first.secrets.into_iter().chain(self.earlier_secrets);
        extras.secrets.extend(earlier.filter(|it| names.insert((it.namespace.clone(), it.name.clone()))));
        Ok(Contents { extras, ..self.contents })
    }

    /// A database outside a volume is in no backup, so that is incomplete.
    async fn note_local_data(&mut self) -> Result<(), CommandError> {
        let Extras { local_data, .. } = self.client.get("/mesh/v1/backup?local_data=true").await?.parse()?;
        for LocalDatabases { namespace, service, message } in local_data {
            let id = EntityRef { collection: Collection::Actions, namespace, name: service };
            self.contents.gaps.push(Gap { message: format!("the backup lacks a database: {id} {message}"), id });
        }
        Ok(())
    }

    /// A service's code and files are of one version, since it is the same before and after they are read.
    async fn add(&mut self, id: &EntityRef) -> Result<(), CommandError> {
        let mut body = fetch(self.client, id, true).await?;
        let mut known = self.known_files(id);
        for _ in 0..MOST_PULLS {
            let Some(volume_id) = volume_id(&body) else { return self.add_as(id, &body, None).await };
            let path = volume::path_by_id(&id.namespace, &volume_id);
            let saved_ms = wall_ms();
            let pulled = volume::pieces::pull(self.client, &path, &mut self.folder.packs, &known).await;
            let before = std::mem::replace(&mut body, fetch(self.client, id, true).await?);
            match pulled {
                Err(CommandError::Client(error)) if error.status().is_none() => return Err(error.into()),
                Err(error @ CommandError::Input(_)) => return Err(error),
                Ok(listing) if content(&before) == content(&body) && super::volume_id(&body) == Some(volume_id) => {
                    let listing = self.folder.packs.put_listing(&listing).map_err(unwritable)?;
                    return self.add_as(id, &body, Some(SavedVolume { listing, saved_ms })).await;
                }
                Ok(listing) => known.extend(listing.hashes()),
                Err(error) if before == body => return self.add_without_files(id, &body, &error.to_string()).await,
                Err(_) => {}
            }
        }
        self.add_without_files(id, &body, "its service was deployed again and again").await
    }

    async fn add_as(&mut self, id: &EntityRef, body: &Body, volume: Option<SavedVolume>) -> Result<(), CommandError> {
        let bundles = bundles::named_by(body);
        for hash in &bundles {
            self.add_bundle(&id.namespace, hash).await?;
        }
        let body = self.folder.put(body).map_err(unwritable)?;
        self.contents.entities.push(Entity { id: id.clone(), body, bundles, volume });
        Ok(())
    }

    /// Earlier files come with the code that they belong to.
    async fn add_without_files(&mut self, id: &EntityRef, body: &Body, why: &str) -> Result<(), CommandError> {
        let earlier = self.take_earlier(id, |entity| entity.volume.is_some());
        let instead = match earlier.and_then(|entity| entity.volume.as_ref()) {
            Some(volume) => format!("has that of {}, with the code of then", utc(volume.saved_ms)),
            None => self.add_as(id, body, None).await.map(|()| "lacks it".to_owned())?,
        };
        let message = format!("the volume of {id} was not saved: {why}. The backup {instead}");
        self.contents.gaps.push(Gap { id: id.clone(), message });
        Ok(())
    }

    fn add_earlier(&mut self, id: &EntityRef, why: &str) {
        let instead = if self.take_earlier(id, |_| true).is_some() { "has its earlier state" } else { "lacks it" };
        let message = format!("{id} was not saved: {why}. The backup {instead}");
        self.contents.gaps.push(Gap { id: id.clone(), message });
    }

    /// Adds the entity's newest state that suits and is whole.
    fn take_earlier(&mut self, id: &EntityRef, suits: impl Fn(&Entity) -> bool) -> Option<&'a Entity> {
        let mut states = self.history.usable().filter_map(|backup| Some((backup, backup.find(id)?)));
        let (backup, entity) =
            states.find(|(backup, entity)| suits(entity) && self.folder.has_all_of(entity, &backup.bundles))?;
        let bundles = entity.bundles.iter().filter_map(|hash| backup.bundles.get_key_value(hash));
        self.contents.bundles.extend(bundles.map(|(hash, blob)| (hash.clone(), blob.clone())));
        let names = self.folder.get(&entity.body).map(|body| secrets_of(&body)).unwrap_or_default();
        let is_its = |secret: &&SavedSecret| secret.namespace == id.namespace && names.contains(&secret.name);
        self.earlier_secrets.extend(backup.extras.secrets.iter().filter(is_its).cloned());
        self.contents.entities.push(entity.clone());
        Some(entity)
    }

    /// The pieces of the service's last saved files that the folder still has.
    fn known_files(&mut self, id: &EntityRef) -> HashSet<Hash> {
        let packs = &mut self.folder.packs;
        let mut volumes = self.history.usable().filter_map(|backup| backup.find(id)?.volume.as_ref());
        let listing = volumes.find_map(|volume| packs.get_listing(&volume.listing).ok()).unwrap_or_default();
        listing.hashes().copied().filter(|hash| packs.has(hash)).collect()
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

fn unwritable(error: io::Error) -> CommandError {
    CommandError::Input(format!("the backup can't be written ({error}): check its folder and the free space"))
}
