//! Keeps pieces by their hash, in files that never change. Snapshots and backups are lists of such hashes.
//!
//! A *pack* has a random name. It holds records, then a table with the hash and the length of each, then the table's length.
//! A record is one byte that says whether zstd was used, and the piece. With a cipher, each record and the table have a tag.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use embermesh_host::aead::{Aead, NONCE_BYTES};
use embermesh_host::data_dir::{create_folder_durably, is_full, write_durably};
use uuid::Uuid;

use super::listing::{HOLE, Hash, PIECE_BYTES, hash_of};
use super::spool::damaged;

/// A pack is made in memory, and freeing room rewrites whole packs.
const PACK_BYTES: usize = 8 << 20;
const ENTRY_BYTES: usize = size_of::<Hash>() + size_of::<u32>();
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;
const ZSTD_LEVEL: i32 = 1;
/// Even on a full disk, a pack is rewritten only if that frees a sixteenth of it.
const LEAST_GAIN_DIVISOR: u64 = 16;

/// Some pieces of one pack, in their order there.
type Pieces = Vec<(Place, Hash)>;

/// Only one process may add to a folder, or collect it. All calls block.
pub struct Packs {
    folder: PathBuf,
    cipher: Option<Aead>,
    /// The size of each pack whose table could be read.
    sizes: HashMap<Uuid, u64>,
    places: HashMap<Hash, Place>,
    next: Unwritten,
    written_bytes: u64,
    /// The packs whose table is damaged.
    unreadable: Vec<Uuid>,
    overflow: Option<Overflow>,
    last_read: Option<(Uuid, File)>,
    compressor: zstd::bulk::Compressor<'static>,
    decompressor: zstd::bulk::Decompressor<'static>,
}

#[derive(Clone, Copy)]
struct Place {
    pack: Uuid,
    offset: u32,
    bytes: u32,
}

struct Unwritten {
    pack: Uuid,
    records: Vec<u8>,
    table: Vec<u8>,
    hashes: HashSet<Hash>,
}

/// What a full disk has not taken.
#[derive(Default)]
struct Overflow {
    bytes: u64,
    hashes: HashSet<Hash>,
}

impl Packs {
    /// A pack with a damaged table counts as missing.
    pub fn open(folder: &Path, cipher: Option<Aead>) -> io::Result<Self> {
        let mut packs = Self {
            folder: folder.to_owned(),
            cipher,
            sizes: HashMap::new(),
            places: HashMap::new(),
            next: Unwritten::new(),
            written_bytes: 0,
            unreadable: Vec::new(),
            overflow: None,
            last_read: None,
            compressor: zstd::bulk::Compressor::new(ZSTD_LEVEL)?,
            decompressor: zstd::bulk::Decompressor::new()?,
        };
        for pack in names_in(folder)?.iter().filter_map(|name| Uuid::try_parse(name).ok()) {
            match packs.read_table(pack) {
                Ok((size, table)) => packs.enter(pack, size, &table),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => packs.unreadable.push(pack),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(packs)
    }

    pub fn has(&self, hash: &Hash) -> bool {
        let has_overflowed = self.overflow.as_ref().is_some_and(|overflow| overflow.hashes.contains(hash));
        *hash == HOLE || self.places.contains_key(hash) || self.next.hashes.contains(hash) || has_overflowed
    }

    pub fn hashes(&self) -> HashSet<Hash> {
        self.places.keys().chain(&self.next.hashes).copied().collect()
    }

    /// The room that all packs take.
    pub fn bytes(&self) -> u64 {
        self.sizes.values().sum::<u64>() + self.next.records.len() as u64
    }

    /// The room that these pieces take.
    pub fn bytes_of<'h>(&self, hashes: impl Iterator<Item = &'h Hash>) -> u64 {
        let places = HashSet::<_>::from_iter(hashes).into_iter().filter_map(|hash| self.places.get(hash));
        places.map(|place| u64::from(place.bytes)).sum()
    }

    /// Since it was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// From now on a full disk fails no write: further pieces are only measured. So the caller learns how much room it lacks,
    /// and must ask [`Self::overflow_bytes`] before it relies on any piece.
    pub fn measure_overflow(&mut self) {
        self.overflow.get_or_insert_default();
    }

    pub fn overflow_bytes(&self) -> u64 {
        self.overflow.as_ref().map_or(0, |overflow| overflow.bytes)
    }

    /// The piece is on the disk, and can be read, after the next [`Self::flush`].
    pub fn add(&mut self, piece: &[u8]) -> io::Result<Hash> {
        if piece.len() > PIECE_BYTES {
            return Err(damaged());
        }
        let hash = hash_of(piece);
        if !self.has(&hash) {
            self.append(hash, piece)?;
        }
        Ok(hash)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        let Unwritten { pack, mut records, table, hashes } = std::mem::replace(&mut self.next, Unwritten::new());
        if table.is_empty() {
            return Ok(());
        }
        let sealed = self.seal(pack, records.len(), table.clone());
        records.extend_from_slice(&sealed);
        records.extend_from_slice(&(sealed.len() as u32).to_le_bytes());
        let written = match self.overflow_bytes() {
            0 => create_folder_durably(&self.folder, 0o700).and_then(|()| write_durably(&self.path_of(pack), &records)),
            _ => Err(io::ErrorKind::StorageFull.into()),
        };
        if let Some(overflow) = self.overflow.as_mut().filter(|_| written.as_ref().is_err_and(is_full)) {
            overflow.bytes += records.len() as u64;
            overflow.hashes.extend(hashes);
            return Ok(());
        }
        written?;
        self.written_bytes += records.len() as u64;
        self.enter(pack, records.len() as u64, &table);
        Ok(())
    }

    /// Checks the piece against its hash. An error of the kind `InvalidData` says that it is damaged or missing.
    pub fn read(&mut self, hash: &Hash) -> io::Result<Bytes> {
        let missing = || invalid(format!("a file of {} is missing, or cut off", self.folder.display()));
        let Place { pack, offset, bytes } = *self.places.get(hash).ok_or_else(missing)?;
        let file = match self.last_read.take() {
            Some((last, file)) if last == pack => file,
            _ => File::open(self.path_of(pack))?,
        };
        let mut record = vec![0; bytes as usize];
        file.read_exact_at(&mut record, offset.into())?;
        self.last_read = Some((pack, file));
        let piece = self.unseal(pack, offset as usize, record).and_then(|record| match record.split_first()? {
            (&COMPRESSED, rest) => self.decompressor.decompress(rest, PIECE_BYTES).ok(),
            (_, rest) => Some(rest.to_vec()),
        });
        let piece = piece.filter(|piece| hash_of(piece) == *hash).map(Bytes::from);
        piece.ok_or_else(|| invalid(format!("{} is damaged", self.path_of(pack).display())))
    }

    /// Reads all these pieces, in their order on the disk.
    pub fn check(&mut self, hashes: &HashSet<Hash>) -> io::Result<()> {
        let mut hashes = Vec::from_iter(hashes.iter().filter(|hash| **hash != HOLE));
        hashes.sort_by_cached_key(|hash| self.places.get(*hash).map(|place| (place.pack, place.offset)));
        hashes.into_iter().try_for_each(|hash| self.read(hash).map(drop))
    }

    /// Reads all pieces. Replaces each damaged pack with one of its sound pieces, so the others count as missing from now on.
    /// Returns the files that were damaged.
    pub fn scrub(&mut self) -> io::Result<Vec<PathBuf>> {
        let mut damaged = std::mem::take(&mut self.unreadable);
        self.remove(damaged.clone())?;
        for (pack, mut pieces) in self.by_pack(|_| true) {
            let count = pieces.len();
            for (place, hash) in std::mem::take(&mut pieces) {
                match self.read(&hash) {
                    Ok(_) => pieces.push((place, hash)),
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => drop(self.places.remove(&hash)),
                    Err(error) => {
                        let why = format!("{} can't be read ({error}): check its disk", self.path_of(pack).display());
                        return Err(io::Error::new(error.kind(), why));
                    }
                }
            }
            if pieces.len() < count {
                self.append_again(&pieces)?;
                self.remove_after_flush(vec![pack])?;
                damaged.push(pack);
            }
        }
        Ok(damaged.into_iter().map(|pack| self.path_of(pack)).collect())
    }

    /// Frees the room of all other pieces. A pack that is less than half live is rewritten, if it can be.
    pub fn collect(&mut self, live: &HashSet<Hash>) -> io::Result<()> {
        let mut rewritten = Vec::new();
        for (pack, pieces) in self.remove_dead(live)? {
            if 2 * room_of(&pieces) < self.sizes[&pack] && self.append_if_sound(&pieces)? {
                rewritten.push(pack);
            }
        }
        self.remove_after_flush(rewritten)
    }

    /// The same for a full disk: it also rewrites packs that are mostly live, and needs room for only one at a time.
    pub fn compact(&mut self, live: &HashSet<Hash>) -> io::Result<()> {
        let mut packs = Vec::from_iter(self.remove_dead(live)?);
        packs.sort_by_cached_key(|(_, pieces)| room_of(pieces));
        for (pack, pieces) in packs {
            let size = self.sizes[&pack];
            if room_of(&pieces) < size - size / LEAST_GAIN_DIVISOR && self.append_if_sound(&pieces)? {
                self.remove_after_flush(vec![pack])?;
            }
        }
        Ok(())
    }

    /// Needs no room, and makes some. Returns the live pieces.
    fn remove_dead(&mut self, live: &HashSet<Hash>) -> io::Result<HashMap<Uuid, Pieces>> {
        for name in names_in(&self.folder)?.iter().filter(|name| name.ends_with(".tmp")) {
            fs::remove_file(self.folder.join(name))?;
        }
        let kept = self.by_pack(|hash| live.contains(hash));
        self.remove(Vec::from_iter(self.sizes.keys().copied().filter(|pack| !kept.contains_key(pack))))?;
        Ok(kept)
    }

    fn by_pack(&self, is_wanted: impl Fn(&Hash) -> bool) -> HashMap<Uuid, Pieces> {
        let mut packs: HashMap<Uuid, Pieces> = HashMap::new();
        for (hash, place) in self.places.iter().filter(|(hash, _)| is_wanted(hash)) {
            packs.entry(place.pack).or_default().push((*place, *hash));
        }
        for pieces in packs.values_mut() {
            pieces.sort_by_key(|(place, _)| place.offset);
        }
        packs
    }

    /// Returns false if one of them is damaged.
    fn append_if_sound(&mut self, pieces: &[(Place, Hash)]) -> io::Result<bool> {
        match self.append_again(pieces) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(false),
            appended => appended.map(|()| true),
        }
    }

    fn append_again(&mut self, pieces: &[(Place, Hash)]) -> io::Result<()> {
        pieces.iter().try_for_each(|(_, hash)| self.read(hash).and_then(|piece| self.append(*hash, &piece)))
    }

    /// The packs stay if the disk has not taken their successors.
    fn remove_after_flush(&mut self, packs: Vec<Uuid>) -> io::Result<()> {
        self.flush()?;
        if self.overflow_bytes() == 0 { self.remove(packs) } else { Ok(()) }
    }

    fn append(&mut self, hash: Hash, piece: &[u8]) -> io::Result<()> {
        let compressed = self.compressor.compress(piece)?;
        let record = match compressed.len() < piece.len() {
            true => [&[COMPRESSED], &compressed[..]].concat(),
            false => [&[PLAIN], piece].concat(),
        };
        let record = self.seal(self.next.pack, self.next.records.len(), record);
        self.next.records.extend_from_slice(&record);
        self.next.table.extend(hash.into_iter().chain((record.len() as u32).to_le_bytes()));
        self.next.hashes.insert(hash);
        if self.next.records.len() >= PACK_BYTES { self.flush() } else { Ok(()) }
    }

    fn remove(&mut self, packs: Vec<Uuid>) -> io::Result<()> {
        self.last_read = None;
        let removed = packs.into_iter().try_for_each(|pack| {
            self.sizes.remove(&pack);
            fs::remove_file(self.path_of(pack))
        });
        self.places.retain(|_, place| self.sizes.contains_key(&place.pack));
        removed
    }

    /// Also returns the pack's size.
    fn read_table(&self, pack: Uuid) -> io::Result<(u64, Vec<u8>)> {
        let file = File::open(self.path_of(pack))?;
        let size = file.metadata()?.len();
        let mut length = [0; size_of::<u32>()];
        let end = size.checked_sub(length.len() as u64).ok_or_else(damaged)?;
        file.read_exact_at(&mut length, end)?;
        let start = end.checked_sub(u32::from_le_bytes(length).into()).ok_or_else(damaged)?;
        let mut table = vec![0; (end - start) as usize];
        file.read_exact_at(&mut table, start)?;
        let table = self.unseal(pack, start as usize, table).ok_or_else(damaged)?;
        if entries(&table).map(|(_, bytes)| u64::from(bytes)).sum::<u64>() != start {
            return Err(damaged());
        }
        Ok((size, table))
    }

    fn enter(&mut self, pack: Uuid, size: u64, table: &[u8]) {
        self.sizes.insert(pack, size);
        let mut offset = 0;
        for (hash, bytes) in entries(table) {
            self.places.insert(hash, Place { pack, offset, bytes });
            offset += bytes;
        }
    }

    fn seal(&self, pack: Uuid, offset: usize, mut text: Vec<u8>) -> Vec<u8> {
        if let Some(cipher) = &self.cipher {
            let tag = cipher.seal(&nonce(pack, offset), &[], &mut text);
            text.extend_from_slice(&tag);
        }
        text
    }

    fn unseal(&self, pack: Uuid, offset: usize, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        if let Some(cipher) = &self.cipher {
            let (text, tag) = sealed.split_last_chunk_mut()?;
            let length = cipher.open(&nonce(pack, offset), &[], text, tag)?.len();
            sealed.truncate(length);
        }
        Some(sealed)
    }

    fn path_of(&self, pack: Uuid) -> PathBuf {
        self.folder.join(pack.simple().to_string())
    }
}

impl std::fmt::Debug for Packs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packs").field("folder", &self.folder).finish_non_exhaustive()
    }
}

impl Unwritten {
    fn new() -> Self {
        Self { pack: Uuid::new_v4(), records: Vec::new(), table: Vec::new(), hashes: HashSet::new() }
    }
}

/// None if the folder is missing.
pub fn names_in(folder: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

fn room_of(pieces: &[(Place, Hash)]) -> u64 {
    pieces.iter().map(|(place, _)| u64::from(place.bytes) + ENTRY_BYTES as u64).sum()
}

fn entries(table: &[u8]) -> impl Iterator<Item = (Hash, u32)> {
    table.as_chunks::<ENTRY_BYTES>().0.iter().map(|entry| {
        let [hash @ .., a, b, c, d] = *entry;
        (hash, u32::from_le_bytes([a, b, c, d]))
    })
}

/// No two records share one, since a pack's name is random.
fn nonce(pack: Uuid, offset: usize) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    let (of_pack, of_offset) = nonce.split_at_mut(size_of::<Uuid>());
    of_pack.copy_from_slice(pack.as_bytes());
    of_offset.copy_from_slice(&(offset as u64).to_le_bytes());
    nonce
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
