//! One namespace's folder, and its index in memory. It holds the pieces, a `HASH.json` for each manifest, and the
//! namespace's name, which may be too long for the folder's own.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use embermesh_host::data_dir::{create_folder_durably, write_if_changed};
use embermesh_types::bundle::Piece;

use super::piece::{State, UNSYNCED};
use super::{CheckedManifest, Ledger, PieceFile, StoredBundle};
use crate::CodeError;
use crate::code::{hash, io_error, is_hash};

const NAME: &str = "namespace";
const MANIFEST: &str = "json";

#[derive(Debug)]
pub(super) struct Folder {
    path: Arc<Path>,
    bundles: BTreeMap<String, Arc<StoredBundle>>,
    /// Each with the number of bundles that name it.
    pieces: HashMap<String, (Arc<PieceFile>, usize)>,
    /// Of all pieces, also the missing ones.
    bytes: u64,
    ledger: Arc<Ledger>,
}

/// The files that have left the index with a bundle.
pub(super) struct Removal {
    manifest: PathBuf,
    pieces: Vec<Arc<PieceFile>>,
    pub(super) is_last: bool,
}

impl Folder {
    pub(super) fn new(parent: &Path, namespace: &str, ledger: &Arc<Ledger>) -> Self {
        Self::at(&parent.join(hash(namespace.as_bytes())), ledger)
    }

    fn at(path: &Path, ledger: &Arc<Ledger>) -> Self {
        Self { path: path.into(), bundles: BTreeMap::new(), pieces: HashMap::new(), bytes: 0, ledger: ledger.clone() }
    }

    /// Returns the namespace too. Removes damaged manifests, and what interrupted writes and removals have left.
    pub(super) fn load(path: PathBuf, ledger: &Arc<Ledger>) -> Result<(String, Self), CodeError> {
        let (failed, mut folder) = (io_error(&path), Self::at(&path, ledger));
        let namespace = fs::read_to_string(path.join(NAME)).map_err(&failed)?;
        if !path.ends_with(hash(namespace.as_bytes())) {
            return Err(failed(io::Error::other("the name of its namespace is damaged")));
        }
        let entries = fs::read_dir(&path).map_err(&failed)?.map(|entry| Ok(entry?.file_name()));
        let names = entries.collect::<io::Result<Vec<_>>>().map_err(&failed)?;
        let mut names = Vec::from_iter(names.iter().filter_map(|name| name.to_str()));
        names.sort_by_key(|name| !name.ends_with(MANIFEST));
        for name in names {
            let (file, (hash, extension)) = (path.join(name), name.split_once('.').unwrap_or((name, "")));
            let is_kept = match extension {
                _ if !is_hash(hash) => true,
                MANIFEST => CheckedManifest::parse(&fs::read(&file).map_err(io_error(&file))?)
                    .is_ok_and(|manifest| manifest.hash == hash && folder.insert(&manifest).is_ok()),
                "" => folder.piece(hash).inspect(|piece| piece.recall(State::Durable)).is_some(),
                UNSYNCED => folder.piece(hash).inspect(|piece| piece.recall(State::Doubtful)).is_some(),
                _ => false,
            };
            if !is_kept {
                fs::remove_file(file).ok();
            }
        }
        Ok((namespace, folder))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn hashes(&self) -> impl Iterator<Item = &String> {
        self.bundles.keys()
    }

    pub(super) fn bundle(&self, hash: &str) -> Option<&Arc<StoredBundle>> {
        self.bundles.get(hash)
    }

    pub(super) fn unheld(&self, hash: &str) -> Option<&Arc<StoredBundle>> {
        self.bundle(hash).filter(|bundle| Arc::strong_count(bundle) == 1)
    }

    pub(super) fn piece(&self, hash: &str) -> Option<&Arc<PieceFile>> {
        self.pieces.get(hash).map(|(file, _)| file)
    }

    pub(super) fn users_of(&self, hash: &str) -> usize {
        self.pieces.get(hash).map_or(0, |(_, users)| *users)
    }

    /// Adds a bundle to the index only.
    pub(super) fn insert(&mut self, new: &CheckedManifest) -> Result<Arc<StoredBundle>, CodeError> {
        if let Some(known) = self.bundle(&new.hash) {
            return Ok(known.clone());
        }
        let differs = |piece: &&Piece| self.piece(&piece.hash).is_some_and(|known| known.piece() != *piece);
        if let Some(Piece { hash, .. }) = new.manifest.pieces().find(differs) {
            return Err(CodeError::BadManifest(format!("an earlier one gives piece {hash} another size")));
        }
        let (mut seen, mut pieces) = (HashSet::new(), Vec::new());
        let mut file_of = |piece: &Piece| {
            let (file, users) = self.pieces.entry(piece.hash.clone()).or_insert_with(|| {
                self.bytes += piece.bytes;
                (Arc::new(PieceFile::new(piece.clone(), self.path.clone(), self.ledger.clone())), 0)
            });
            if seen.insert(Arc::as_ptr(file)) {
                *users += 1;
                pieces.push(file.clone());
            }
            file.clone()
        };
        let layers = new.manifest.layers.iter().map(|layer| layer.0.iter().map(&mut file_of).collect()).collect();
        let bundle =
            Arc::new(StoredBundle { path: self.path.join(&new.hash).with_extension(MANIFEST), layers, pieces });
        self.bundles.insert(new.hash.clone(), bundle.clone());
        Ok(bundle)
    }

    /// Takes a bundle from the index only.
    pub(super) fn take(&mut self, hash: &str) -> Option<Removal> {
        let (bundle, mut pieces) = (self.bundles.remove(hash)?, Vec::new());
        for Piece { hash, bytes } in bundle.pieces.iter().map(|file| file.piece()) {
            match self.pieces.get_mut(hash) {
                Some((_, users @ 2..)) => *users -= 1,
                _ => {
                    self.bytes -= bytes;
                    pieces.extend(self.pieces.remove(hash).map(|(file, _)| file));
                }
            }
        }
        Some(Removal { manifest: bundle.path.clone(), pieces, is_last: self.bundles.is_empty() })
    }
}

impl Removal {
    /// The next start of the node finds the files that stay.
    pub(super) fn carry_out(self) {
        fs::remove_file(&self.manifest).ok();
        self.pieces.iter().for_each(|piece| piece.remove());
        if let Some(folder) = self.manifest.parent().filter(|_| self.is_last)
            && fs::read_dir(folder).is_ok_and(|entries| entries.count() <= 1)
        {
            fs::remove_dir_all(folder).ok();
        }
    }
}

pub(super) fn write_manifest(path: &Path, namespace: &str, json: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), |folder| create_folder_durably(folder, 0o700))?;
    write_if_changed(&path.with_file_name(NAME), namespace.as_bytes())?;
    write_if_changed(path, json)
}
