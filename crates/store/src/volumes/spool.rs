//! A temporary file beside a volume, with pieces that are found by their hash. It leaves the store's reserve on the disk free.

use std::collections::HashMap;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use tempfile::NamedTempFile;

use super::StoredVolume;
use super::listing::{HOLE, Hash, hash_of};
use crate::bundles::room::Disk;

const PREFIX: &str = "spool-";

#[derive(Debug)]
pub struct Spool {
    pub(super) file: NamedTempFile,
    bytes: u64,
    /// The offset and the length of each piece.
    pub(super) places: HashMap<Hash, (u64, usize)>,
}

impl StoredVolume {
    pub fn new_spool(&self) -> io::Result<Spool> {
        Ok(Spool { file: NamedTempFile::with_prefix_in(PREFIX, &self.path)?, bytes: 0, places: HashMap::new() })
    }

    /// Fails unless the disk could take a spool of that size.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        check_room(&self.path, bytes)
    }

    /// Removes those that a crash has left.
    pub fn remove_spools(&self) -> io::Result<()> {
        let entries = fs::read_dir(&self.path)?.map_while(Result::ok);
        entries
            .filter(|it| it.file_name().to_string_lossy().starts_with(PREFIX))
            .try_for_each(|it| fs::remove_file(it.path()))
    }
}

impl Spool {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn hashes(&self) -> impl Iterator<Item = &Hash> {
        self.places.keys()
    }

    /// Returns their hashes.
    pub fn add(&mut self, pieces: &[Bytes]) -> io::Result<Vec<Hash>> {
        check_room(self.file.path(), pieces.iter().map(|piece| piece.len() as u64).sum())?;
        let hashes = Vec::from_iter(pieces.iter().map(|piece| hash_of(piece)));
        for (hash, piece) in hashes.iter().zip(pieces) {
            if *hash != HOLE && !self.places.contains_key(hash) {
                let offset = self.write(piece)?;
                self.places.insert(*hash, (offset, piece.len()));
            }
        }
        Ok(hashes)
    }

    /// Adds bytes that are no piece.
    pub fn append(&mut self, content: &[u8]) -> io::Result<()> {
        check_room(self.file.path(), content.len() as u64)?;
        self.write(content).map(drop)
    }

    pub fn read(&self, hash: &Hash) -> io::Result<Bytes> {
        let (offset, bytes) = *self.places.get(hash).ok_or_else(damaged)?;
        let mut content = vec![0; bytes];
        self.file.as_file().read_exact_at(&mut content, offset)?;
        Ok(content.into())
    }

    fn write(&mut self, content: &[u8]) -> io::Result<u64> {
        let offset = self.bytes;
        self.file.as_file().write_all_at(content, offset)?;
        self.bytes += content.len() as u64;
        Ok(offset)
    }
}

pub(super) fn check_room(path: &Path, bytes: u64) -> io::Result<()> {
    if bytes <= Disk::at(path).map_err(io::Error::other)?.usable_bytes {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::StorageFull, "the disk of the data folder is too full: free some space there"))
}

pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a piece is damaged, since it does not match its hash")
}
