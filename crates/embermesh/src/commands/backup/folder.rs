//! The folder of whole backups. All but its header is encrypted, and no file changes once it has its name.
//!
//! ```text
//! embermesh-backup.json   the format, and how the key comes from the password
//! packs/                  the pieces of all backups
//! backups/NUMBER-TIME     names the contents of one backup, and its mesh; written last
//! ```

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use embermesh_host::aead::{Aead, NONCE_BYTES};
use embermesh_host::data_dir::{create_folder_durably, remove_durably, write_durably};
use embermesh_store::volumes::names_in;
use embermesh_store::volumes::{Blob, Hash, Live, Packs};
use embermesh_types::backup::Extras;
use embermesh_types::bundle::Manifest;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use ring::pbkdf2;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::password::Password;
use crate::commands::output::utc;

const HEADER: &str = "embermesh-backup.json";
const PACKS: &str = "packs";
const BACKUPS: &str = "backups";
const FORMAT: u32 = 1;
/// OWASP's number for PBKDF2 with HMAC-SHA256.
const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    #[serde(with = "hex")]
    salt: [u8; 16],
    rounds: NonZeroU32,
    /// Nothing, sealed. It shows whether a password is right.
    #[serde(with = "hex")]
    check: Vec<u8>,
}

/// The file of one backup. All fields but `contents` may be missing.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Root {
    #[serde(flatten)]
    contents: Blob,
    /// The id of the mesh that made it.
    pub(super) mesh: Option<String>,
    #[serde(default)]
    pub(super) saved_ms: u64,
    #[serde(default)]
    pub(super) is_complete: bool,
}

/// What one backup has.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Contents {
    /// That of `backup FILE`. An open mesh has none.
    pub(super) identity: Option<Json>,
    pub(super) extras: Extras,
    /// In an order in which they can be created.
    pub(super) entities: Vec<Entity>,
    /// Each is a [`Bundle`], by its hash.
    pub(super) bundles: BTreeMap<String, Blob>,
    #[serde(default)]
    pub(super) gaps: Vec<Gap>,
}

/// An entity that could not be saved as it was then.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Gap {
    pub(super) id: EntityRef,
    /// Why, and what the backup has instead.
    pub(super) message: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entity {
    pub(super) id: EntityRef,
    /// Its JSON, as the API has it.
    pub(super) body: Blob,
    pub(super) bundles: Vec<String>,
    /// `None` also if the volume could never be saved.
    pub(super) volume: Option<SavedVolume>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    pub(super) listing: Blob,
    /// Before that of the backup if the volume was away then. The entity is then as old.
    pub(super) saved_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Bundle {
    pub(super) manifest: Manifest,
    /// By their hashes.
    pub(super) pieces: BTreeMap<String, Blob>,
}

pub(super) struct Folder {
    pub(super) packs: Packs,
    path: PathBuf,
    key: [u8; 32],
    _lock: File,
}

impl Entity {
    pub(super) fn is(&self, id: &EntityRef) -> bool {
        (self.id.collection, &self.id.namespace, &self.id.name) == (id.collection, &id.namespace, &id.name)
    }
}

impl Contents {
    pub(super) fn find(&self, id: &EntityRef) -> Option<&Entity> {
        self.entities.iter().find(|entity| entity.is(id))
    }
}

impl Folder {
    pub(super) fn exists(path: &Path) -> bool {
        path.join(HEADER).exists()
    }

    /// Makes the folder if there is none. Nobody else uses it while the result lives.
    pub(super) fn open_to_write(path: &Path, password: &Password) -> io::Result<Self> {
        if !Self::exists(path) {
            Self::check_unused(path)?;
            create_folder_durably(path, 0o700)?;
            let salt = random()?;
            let check = seal(&Aead::new(&key(&password.canonical(), &salt, ROUNDS)), Vec::new())?;
            let mut header = tempfile::Builder::new().suffix(".tmp").tempfile_in(path)?;
            serde_json::to_writer(&mut header, &Header { format: FORMAT, salt, rounds: ROUNDS, check })?;
            header.as_file().sync_all()?;
            // Another backup may be making it just now, with another salt.
            header.persist_noclobber(path.join(HEADER))?;
        }
        // NFS locks only a file that is open for writing.
        let lock = File::options().read(true).write(true).open(path.join(HEADER))?;
        lock.try_lock().map_err(in_use)?;
        Self::open(path, password, lock)
    }

    pub(super) fn open_to_read(path: &Path, password: &Password) -> io::Result<Self> {
        let lock = File::open(path.join(HEADER))?;
        lock.try_lock_shared().map_err(in_use)?;
        Self::open(path, password, lock)
    }

    /// Fails for a file, and for a folder with other files.
    pub(super) fn check_unused(path: &Path) -> io::Result<()> {
        let is_foreign = |name: &String| name != "lost+found" && !name.starts_with('.');
        match names_in(path)?.into_iter().find(is_foreign) {
            Some(name) => {
                Err(io::Error::other(format!("it has `{name}`, and no {HEADER}: name an empty or new folder")))
            }
            None => Ok(()),
        }
    }

    /// The folder of a path that names it or one of its backups, and then that backup.
    pub(super) fn split(path: &Path) -> (&Path, Option<&str>) {
        let backups = path.parent().filter(|parent| parent.ends_with(BACKUPS) && !Self::exists(path));
        match backups.and_then(Path::parent).filter(|folder| Self::exists(folder)) {
            Some(folder) => (folder, path.file_name().and_then(|name| name.to_str())),
            None => (path, None),
        }
    }

    /// The oldest first.
    pub(super) fn backups(&self) -> io::Result<Vec<String>> {
        let mut names = names_in(&self.path.join(BACKUPS))?;
        names.retain(|name| number_of(name).is_some() && name.ends_with('Z'));
        names.sort_by_key(|name| number_of(name));
        Ok(names)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn path_of(&self, backup: &str) -> PathBuf {
        self.path.join(BACKUPS).join(backup)
    }

    pub(super) fn contents(&mut self, backup: &str) -> io::Result<Contents> {
        let root = self.root(backup)?;
        self.get(&root.contents)
    }

    pub(super) fn root(&self, backup: &str) -> io::Result<Root> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{BACKUPS}/{backup} is damaged"));
        let root = unseal(&Aead::new(&self.key), fs::read(self.path_of(backup))?).ok_or_else(damaged)?;
        Ok(serde_json::from_slice(&root)?)
    }

    /// Forgets the pieces that are not on the disk.
    pub(super) fn reopen(&mut self) -> io::Result<()> {
        self.packs = Packs::open(&self.path.join(PACKS), Some(Aead::new(&self.key)))?;
        Ok(())
    }

    pub(super) fn get<T: DeserializeOwned>(&mut self, blob: &Blob) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.packs.get(blob)?)?)
    }

    pub(super) fn put(&mut self, value: &impl Serialize) -> io::Result<Blob> {
        self.packs.put(&serde_json::to_vec(value)?)
    }

    /// Adds a backup whose pieces have been put. Returns its name.
    pub(super) fn commit(&mut self, contents: &Contents, mesh: &str, now_ms: u64) -> io::Result<String> {
        let is_complete = contents.gaps.is_empty();
        let root = Root { contents: self.put(contents)?, mesh: Some(mesh.to_owned()), saved_ms: now_ms, is_complete };
        self.packs.flush()?;
        if self.packs.overflow_bytes() > 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let number = self.backups()?.last().and_then(|name| number_of(name)).unwrap_or(0) + 1;
        let time = utc(now_ms).replace(':', "-");
        let name = format!("{number:06}-{}Z", time.split('.').next().unwrap_or_default());
        create_folder_durably(&self.path.join(BACKUPS), 0o700)?;
        write_durably(&self.path_of(&name), &seal(&Aead::new(&self.key), serde_json::to_vec(&root)?)?)?;
        Ok(name)
    }

    /// Its pieces stay until they are collected.
    pub(super) fn remove(&self, backup: &str) -> io::Result<()> {
        remove_durably(&self.path_of(backup))
    }

    /// Removes the pieces that no backup needs.
    pub(super) fn collect(&mut self) -> io::Result<()> {
        let live = self.needs_of(&self.backups()?)?;
        self.packs.collect(&live)
    }

    /// The pieces of these backups, but for those that only a damaged piece names.
    pub(super) fn needs_of(&mut self, backups: &[String]) -> io::Result<HashSet<Hash>> {
        let mut live = Live::default();
        for name in backups {
            let Some(root) = unless_damaged(self.root(name))? else { continue };
            live.add(&root.contents);
            let Contents { entities, bundles, .. } = unless_damaged(self.get(&root.contents))?.unwrap_or_default();
            for entity in &entities {
                unless_damaged(self.add_needs(entity, &bundles, &mut live))?;
            }
        }
        Ok(live.hashes)
    }

    /// Whether all its pieces are here. Only after a scrub does that show that they are sound.
    pub(super) fn has_all_of(&mut self, entity: &Entity, bundles: &BTreeMap<String, Blob>) -> bool {
        let mut live = Live::default();
        self.add_needs(entity, bundles, &mut live).is_ok() && live.hashes.iter().all(|hash| self.packs.has(hash))
    }

    /// Adds the pieces of an entity, with its bundles and its volume.
    pub(super) fn add_needs(
        &mut self,
        entity: &Entity,
        bundles: &BTreeMap<String, Blob>,
        live: &mut Live,
    ) -> io::Result<()> {
        live.add(&entity.body);
        // The files are kept also if the code is damaged, since a later backup may bring that back.
        let files = entity.volume.iter().try_for_each(|volume| live.add_listing(&mut self.packs, &volume.listing));
        for blob in entity.bundles.iter().filter_map(|hash| bundles.get(hash)) {
            live.add(blob);
            self.get::<Bundle>(blob)?.pieces.values().for_each(|piece| live.add(piece));
        }
        files
    }

    fn open(path: &Path, password: &Password, lock: File) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct AnyFormat {
            format: u32,
        }
        let json = fs::read(path.join(HEADER))?;
        let damaged = |error| io::Error::other(format!("{HEADER} is damaged ({error})"));
        let AnyFormat { format } = serde_json::from_slice(&json).map_err(damaged)?;
        if format != FORMAT {
            return Err(io::Error::other(format!("it has format {format}: use the newer version that wrote it")));
        }
        let Header { salt, rounds, check, .. } = serde_json::from_slice(&json).map_err(damaged)?;
        let mut keys = password.spellings().into_iter().map(|spelling| key(&spelling, &salt, rounds));
        let key = keys.find(|key| unseal(&Aead::new(key), check.clone()).is_some());
        let key = key.ok_or_else(|| io::Error::other("the password is not that of this folder"))?;
        let packs = Packs::open(&path.join(PACKS), Some(Aead::new(&key)))?;
        Ok(Self { packs, path: path.to_owned(), key, _lock: lock })
    }
}

/// `None` if a piece or a file is damaged or missing.
pub(super) fn unless_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => read.map(Some),
    }
}

/// The absolute path, without symbolic links as far as it exists.
pub(super) fn real_path(path: &Path) -> PathBuf {
    let given = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = given.ancestors().find_map(|part| Some(part.canonicalize().ok()?.join(given.strip_prefix(part).ok()?)));
    // Collecting the components drops a trailing slash.
    real.unwrap_or(given).components().collect()
}

pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("the host gives no random numbers"))?;
    Ok(bytes)
}

fn number_of(backup: &str) -> Option<u64> {
    backup.split_once('-')?.0.parse().ok()
}

fn key(password: &str, salt: &[u8], rounds: NonZeroU32) -> [u8; 32] {
    let mut key = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, password.as_bytes(), &mut key);
    key
}

/// A random nonce, the ciphertext and the tag.
fn seal(cipher: &Aead, mut text: Vec<u8>) -> io::Result<Vec<u8>> {
    let nonce = random::<NONCE_BYTES>()?;
    let tag = cipher.seal(&nonce, &[], &mut text);
    Ok([&nonce[..], &text, &tag].concat())
}

fn unseal(cipher: &Aead, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
    let (nonce, rest) = sealed.split_first_chunk_mut()?;
    let (text, tag) = rest.split_last_chunk_mut()?;
    cipher.open(nonce, &[], text, tag).map(<[u8]>::to_vec)
}

fn in_use(error: TryLockError) -> io::Error {
    match error {
        TryLockError::WouldBlock => io::Error::other("another backup or restore is using it: wait for its end"),
        TryLockError::Error(error) => error,
    }
}

#[cfg(test)]
mod tests;
