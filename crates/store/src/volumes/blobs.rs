//! Keeps any bytes, and listings, as pieces in [`Packs`]. So what has not changed takes no further room.

use std::collections::HashSet;
use std::io;

use embermesh_proto::v1::{VolumeChanges, VolumeFile};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::listing::{HOLE, Hash, Listing, PIECE_BYTES, hashes};
use super::packs::Packs;
use super::spool::damaged;

/// A listing is cut after one file in so many, chosen by its path. So a new file changes one group, and shifts no other.
const FILES_PER_GROUP: u8 = 128;

/// Names some bytes in the packs.
#[derive(Clone, PartialEq, Eq, Hash, Message, Serialize, Deserialize)]
pub struct Blob {
    #[prost(uint64, tag = 1)]
    bytes: u64,
    /// Those of its pieces.
    #[prost(bytes = "vec", tag = 2)]
    #[serde(with = "hex")]
    hashes: Vec<u8>,
}

/// What the blob of a listing holds.
#[derive(Message)]
struct Groups {
    #[prost(message, repeated, tag = 1)]
    groups: Vec<Blob>,
}

/// The pieces that some blobs and listings need.
#[derive(Debug, Default)]
pub struct Live {
    pub hashes: HashSet<Hash>,
    groups: HashSet<Blob>,
}

impl Blob {
    pub fn hashes(&self) -> &[Hash] {
        self.hashes.as_chunks().0
    }
}

impl Live {
    pub fn add(&mut self, blob: &Blob) {
        self.hashes.extend(blob.hashes());
    }

    /// With the content of its files.
    pub fn add_listing(&mut self, packs: &mut Packs, listing: &Blob) -> io::Result<()> {
        self.add(listing);
        for group in packs.groups(listing)? {
            if !self.groups.contains(&group) {
                self.hashes.extend(packs.files(&group)?.iter().flat_map(hashes));
                self.add(&group);
                self.groups.insert(group);
            }
        }
        Ok(())
    }
}

impl Packs {
    pub fn put(&mut self, content: &[u8]) -> io::Result<Blob> {
        let hashes = content.chunks(PIECE_BYTES).map(|piece| self.add(piece)).collect::<io::Result<Vec<_>>>()?;
        Ok(Blob { bytes: content.len() as u64, hashes: hashes.into_flattened() })
    }

    pub fn get(&mut self, blob: &Blob) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        for hash in blob.hashes() {
            match *hash {
                HOLE => content.resize((content.len() + PIECE_BYTES).min(blob.bytes as usize), 0),
                _ => content.extend_from_slice(&self.read(hash)?),
            }
        }
        if content.len() as u64 == blob.bytes { Ok(content) } else { Err(damaged()) }
    }

    /// Fails unless the content of all its files is here.
    pub fn put_listing(&mut self, listing: &Listing) -> io::Result<Blob> {
        if !listing.hashes().all(|hash| self.has(hash)) {
            return Err(io::Error::other("its files have changed while they were read"));
        }
        let ends_group = |file: &&VolumeFile| blake3::hash(&file.path).as_bytes()[0].is_multiple_of(FILES_PER_GROUP);
        let mut groups = Vec::new();
        for group in Vec::from_iter(listing.files.values()).split_inclusive(ends_group) {
            let files = group.iter().copied().cloned().collect();
            groups.push(self.put(&VolumeChanges { files, removed: Vec::new() }.encode_to_vec())?);
        }
        self.put(&Groups { groups }.encode_to_vec())
    }

    pub fn get_listing(&mut self, blob: &Blob) -> io::Result<Listing> {
        let groups = self.groups(blob)?.into_iter().map(|group| self.files(&group));
        Listing::of_files(groups.collect::<io::Result<Vec<_>>>()?.into_iter().flatten())
    }

    fn groups(&mut self, listing: &Blob) -> io::Result<Vec<Blob>> {
        Ok(Groups::decode(&self.get(listing)?[..])?.groups)
    }

    fn files(&mut self, group: &Blob) -> io::Result<Vec<VolumeFile>> {
        Ok(VolumeChanges::decode(bytes::Bytes::from(self.get(group)?))?.files)
    }
}
