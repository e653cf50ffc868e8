//! What a volume holds, with a hash for each piece, and how two such listings differ.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;

use bytes::Bytes;
use embermesh_proto::v1::{VolumeChanges, VolumeFile};
use nix::libc::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use prost::Message as _;

use super::beneath::{named, split};

/// The smallest size at which BLAKE3 has its full speed. A database changes pages all over its file.
pub const PIECE_BYTES: usize = 16 << 10;
/// So many are read, and sent, together.
pub const PIECES_PER_BATCH: usize = 64;
/// Enough for 190 GiB, or half a million files.
pub const MAX_LISTING_BYTES: usize = 240 << 20;
/// In memory, beside its path and hashes.
const BYTES_PER_FILE: usize = 350;
/// Its hash and its number.
const BYTES_PER_PIECE: usize = 20;
/// That of ext4.
const MOST_LINKS: u32 = 65_000;
const MAX_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4095;
/// The hash of a piece of zeros, which is neither sent nor stored.
pub(super) const HOLE: Hash = [0; 16];

pub type Hash = [u8; 16];

/// By path, so a folder comes before its files. Unlike in changes, each file has all its hashes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Listing {
    pub(super) files: BTreeMap<Bytes, VolumeFile>,
}

/// Where a piece is in a volume.
#[derive(Debug, Clone)]
pub struct PieceAt {
    pub(super) path: Bytes,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Folder,
    File,
    HardLink,
    SymbolicLink,
}

/// Counts the files of a listing against its bounds, before their hashes take memory.
#[derive(Default)]
pub(super) struct Budget(u64);

pub fn hash_of(piece: &[u8]) -> Hash {
    static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];
    if ZEROS.starts_with(piece) { HOLE } else { blake3::hash(piece).as_bytes().as_chunks().0[0] }
}

impl Listing {
    /// Each file has all its hashes.
    pub(super) fn of_files(all: impl IntoIterator<Item = VolumeFile>) -> io::Result<Self> {
        let mut budget = Budget::default();
        let mut files = BTreeMap::new();
        for file in all {
            budget.take(&file)?;
            let has_all =
                file.hashes.len() as u64 == pieces(&file) * size_of::<Hash>() as u64 && file.changed.is_empty();
            if !has_all || (file.size > 0 && Kind::of(&file) != Some(Kind::File)) {
                return Err(named(&file.path)(io::ErrorKind::InvalidData.into()));
            }
            files.insert(file.path.clone(), file);
        }
        Ok(Self { files })
    }

    pub(super) fn decode(encoded: Vec<u8>) -> io::Result<Self> {
        Self::of_files(VolumeChanges::decode(Bytes::from(encoded))?.files)
    }

    pub(super) fn encode(&self) -> Bytes {
        VolumeChanges { files: self.files.values().cloned().collect(), removed: Vec::new() }.encode_to_vec().into()
    }

    /// The number of files, folders and links.
    pub fn count(&self) -> usize {
        self.files.len()
    }

    /// Whether it has more than the volume's own folders.
    pub fn has_content(&self) -> bool {
        self.files.keys().any(|path| path.contains(&b'/'))
    }

    /// Those of all pieces but holes. One may come several times.
    pub fn hashes(&self) -> impl Iterator<Item = &Hash> {
        self.files.values().flat_map(hashes).filter(|hash| **hash != HOLE)
    }

    /// Of the files, without holes.
    pub fn bytes(&self) -> u64 {
        let of_file = |file| changed_pieces(file, None).map(move |(number, _)| PieceAt::of(file, number).bytes as u64);
        self.files.values().flat_map(of_file).sum()
    }

    pub fn digest(&self) -> Vec<u8> {
        let mut hasher = blake3::Hasher::new();
        self.files.values().for_each(|file| _ = hasher.update(&file.encode_length_delimited_to_vec()));
        hasher.finalize().as_bytes().to_vec()
    }

    /// The pieces that `base` lacks at their place, and that are not known otherwise.
    pub fn missing(&self, base: &Self, is_known: impl Fn(&Hash) -> bool) -> Vec<PieceAt> {
        let mut seen = HashSet::from([HOLE]);
        let mut missing = Vec::new();
        for file in self.files.values() {
            let new =
                changed_pieces(file, base.files.get(&file.path)).filter(|(_, it)| !is_known(it) && seen.insert(*it));
            missing.extend(new.map(|(number, _)| PieceAt::of(file, number)));
        }
        missing
    }

    pub fn changes_since(&self, base: &Self) -> VolumeChanges {
        let stays = |old: &VolumeFile| self.files.get(&old.path).is_some_and(|new| Kind::of(new) == Kind::of(old));
        let removed = Vec::from_iter(base.files.values().filter(|old| !stays(old)).map(|old| old.path.clone()));
        let changed = self.files.values().filter(|new| base.files.get(&new.path) != Some(new)).map(|new| &new.path);
        // A change needs its parent writable, and moves its time.
        let paths = BTreeSet::from_iter(changed.chain(&removed).flat_map(|path| [path, split(path).0]));
        let files = paths.into_iter().filter_map(|path| self.files.get(path)).map(|file| {
            let (changed, hashes): (_, Vec<_>) = changed_pieces(file, base.files.get(&file.path)).unzip();
            VolumeFile { changed, hashes: hashes.into_flattened().into(), ..file.clone() }
        });
        VolumeChanges { files: files.collect(), removed }
    }

    pub fn with(&self, changes: &VolumeChanges) -> io::Result<Self> {
        let mut files = self.files.clone();
        let mut budget = Budget::default();
        changes.removed.iter().for_each(|path| _ = files.remove(path));
        for file in &changes.files {
            budget.take(file)?;
            let mut all = files.get(&file.path).map_or(Vec::new(), |old| hashes(old).to_vec());
            all.resize(pieces(file) as usize, HOLE);
            for (number, hash) in file.changed.iter().zip(hashes(file)) {
                *all.get_mut(*number as usize).ok_or(io::ErrorKind::InvalidData)? = *hash;
            }
            let hashes = all.into_flattened().into();
            files.insert(file.path.clone(), VolumeFile { changed: Vec::new(), hashes, ..file.clone() });
        }
        Ok(Self { files })
    }

    /// Fails unless the files can be made, all of them within these folders.
    pub(super) fn check(&self, folders: &[String]) -> io::Result<()> {
        let kind_at = |path: &[u8]| self.files.get(path).and_then(Kind::of);
        if let Some(lacking) = folders.iter().find(|name| kind_at(name.as_bytes()) != Some(Kind::Folder)) {
            return Err(named(lacking.as_bytes())(io::ErrorKind::NotADirectory.into()));
        }
        let mut links = BTreeMap::new();
        for file in self.files.values().filter(|file| folders.iter().all(|name| file.path != name.as_bytes())) {
            let (parent, name) = split(&file.path);
            let is_name = !matches!(name, b"" | b"." | b"..") && name.len() <= MAX_NAME_BYTES && !name.contains(&0);
            let is_target = (1..=MAX_PATH_BYTES).contains(&file.target.len()) && !file.target.contains(&0);
            let flaw = match Kind::of(file) {
                _ if !is_name => "its name is too long, or leads out of the volume",
                _ if kind_at(parent) != Some(Kind::Folder) => {
                    "it lies behind a link or a file, and so not in the volume"
                }
                Some(Kind::HardLink) if kind_at(&file.target) != Some(Kind::File) => {
                    "it is a hard link to no file of the volume"
                }
                Some(Kind::HardLink)
                    if *links.entry(&file.target).and_modify(|n| *n += 1).or_insert(1) >= MOST_LINKS =>
                {
                    "its file has too many hard links"
                }
                Some(Kind::SymbolicLink) if !is_target => "it is a link without a valid target",
                None => "it is no file, folder or link",
                Some(_) => continue,
            };
            return Err(named(&file.path)(io::Error::other(flaw)));
        }
        Ok(())
    }
}

impl PieceAt {
    pub(super) fn of(file: &VolumeFile, number: u32) -> Self {
        let offset = u64::from(number) * PIECE_BYTES as u64;
        Self { path: file.path.clone(), offset, bytes: (file.size - offset).min(PIECE_BYTES as u64) as usize }
    }
}

impl Kind {
    /// `None` for a socket, a pipe or a device, which have no content to keep.
    pub(super) fn of(file: &VolumeFile) -> Option<Self> {
        match file.mode & S_IFMT {
            S_IFDIR => Some(Self::Folder),
            S_IFREG if file.target.is_empty() => Some(Self::File),
            S_IFREG => Some(Self::HardLink),
            S_IFLNK => Some(Self::SymbolicLink),
            _ => None,
        }
    }
}

impl Budget {
    pub(super) fn take(&mut self, file: &VolumeFile) -> io::Result<()> {
        self.0 += (BYTES_PER_FILE + file.path.len() + file.target.len()) as u64 + pieces(file) * BYTES_PER_PIECE as u64;
        self.0 += file.attributes.iter().map(|it| it.encoded_len() as u64).sum::<u64>();
        if file.path.len() > MAX_PATH_BYTES {
            return Err(named(&file.path)(io::Error::other(format!("its path has more than {MAX_PATH_BYTES} bytes"))));
        }
        if self.0 > MAX_LISTING_BYTES as u64 {
            return Err(io::Error::other("a copy or a tar takes at most about 190 GiB, or half a million files"));
        }
        Ok(())
    }
}

pub(super) fn hard_link(path: Bytes, target: Bytes) -> VolumeFile {
    VolumeFile { path, target, mode: S_IFREG, ..VolumeFile::default() }
}

pub(super) fn hashes(file: &VolumeFile) -> &[Hash] {
    file.hashes.as_chunks().0
}

pub(super) fn pieces(file: &VolumeFile) -> u64 {
    file.size.div_ceil(PIECE_BYTES as u64)
}

fn changed_pieces<'f>(new: &'f VolumeFile, old: Option<&'f VolumeFile>) -> impl Iterator<Item = (u32, Hash)> + 'f {
    let old = old.map_or(&[][..], hashes);
    (0..).zip(hashes(new).iter().copied()).filter(|(number, hash)| old.get(*number as usize).unwrap_or(&HOLE) != hash)
}
