//! Makes the tar of a listing, part by part. A file with holes becomes a sparse file of GNU's format.

use std::collections::btree_map;
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use embermesh_proto::v1::VolumeFile;
use tar::{Builder, EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::beneath::named;
use super::listing::{HOLE, Hash, Kind, Listing, PIECE_BYTES, PieceAt, hashes};
use super::scan::NS_PER_SECOND;
use super::tar_file::tops;
use super::tar_top::below;

const BLOCK_BYTES: usize = 512;
const PART_BYTES: usize = 2 << 20;
/// A shorter hole is written as zeros, since some programs can't read sparse files.
const LEAST_HOLE_PIECES: usize = 64;
/// Keeps the head of a file within what a fill reads.
const MOST_HOLES: usize = 20_000;

#[derive(Debug)]
pub struct TarWriter {
    /// Where an image has the volume's folders.
    paths: Vec<String>,
    files: btree_map::IntoValues<Bytes, VolumeFile>,
    /// The file whose head is written, and the numbers of the pieces that are to follow.
    current: (VolumeFile, std::iter::Flatten<std::vec::IntoIter<Range<u32>>>),
    has_ended: bool,
}

impl TarWriter {
    pub fn new(paths: Vec<String>, listing: Listing) -> Self {
        let current = (VolumeFile::default(), Vec::new().into_iter().flatten());
        Self { paths, files: listing.files.into_values(), current, has_ended: false }
    }

    /// Empty after the end.
    pub fn next_part(&mut self, mut read: impl FnMut(&Hash) -> io::Result<Bytes>) -> io::Result<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        while builder.get_ref().len() < PART_BYTES && !self.has_ended {
            let (file, numbers) = &mut self.current;
            let part = builder.get_mut();
            if let Some(number) = numbers.next() {
                let end = part.len() + PieceAt::of(file, number).bytes.next_multiple_of(BLOCK_BYTES);
                let hash = &hashes(file)[number as usize];
                if *hash != HOLE {
                    part.extend_from_slice(&read(hash).map_err(named(&file.path))?);
                }
                part.resize(end, 0);
            } else if let Some(next) = self.files.next() {
                let written = written_pieces(&next);
                self.write_head(&mut builder, &next, &written).map_err(named(&next.path))?;
                self.current = (next, written.into_iter().flatten());
            } else {
                builder.finish()?;
                self.has_ended = true;
            }
        }
        Ok(std::mem::take(builder.get_mut()))
    }

    fn write_head(&self, builder: &mut Builder<Vec<u8>>, file: &VolumeFile, written: &[Range<u32>]) -> io::Result<()> {
        let mut head = Header::new_gnu();
        head.set_mode(file.mode & 0o7777);
        head.set_uid(file.uid.into());
        head.set_gid(file.gid.into());
        head.set_mtime((file.mtime_ns / NS_PER_SECOND).try_into().unwrap_or(0));
        head.set_size(file.size);
        let mut extension = Vec::new();
        match Kind::of(file) {
            Some(Kind::Folder) => head.set_entry_type(EntryType::Directory),
            Some(Kind::SymbolicLink) => set_link(builder, &mut head, EntryType::Symlink, &file.target)?,
            Some(Kind::HardLink) => set_link(builder, &mut head, EntryType::Link, &self.name_of(&file.target))?,
            _ if written.len() > 1 => extension = set_sparse(&mut head, file.size, written)?,
            _ => head.set_entry_type(EntryType::Regular),
        }
        builder.append_data(&mut head, OsStr::from_bytes(&self.name_of(&file.path)), &extension[..])
    }

    fn name_of(&self, path: &[u8]) -> Vec<u8> {
        let name =
            |(folder, top): (String, &str)| Some([b".", top.as_bytes(), below(path, folder.as_bytes())?].concat());
        tops(&self.paths).find_map(name).unwrap_or_default()
    }
}

/// The pieces before, between and after the long holes. The first and the last range may be empty.
fn written_pieces(file: &VolumeFile) -> Vec<Range<u32>> {
    let least = LEAST_HOLE_PIECES.max(hashes(file).len() / MOST_HOLES);
    let mut written = Vec::new();
    let (mut start, mut end) = (0, 0);
    for run in hashes(file).chunk_by(|a, b| (*a == HOLE) == (*b == HOLE)) {
        let after = end + run.len() as u32;
        if run[0] == HOLE && run.len() >= least {
            written.push(start..end);
            start = after;
        }
        end = after;
    }
    written.push(start..end);
    written
}

/// Returns the blocks that follow the head.
fn set_sparse(head: &mut Header, size: u64, written: &[Range<u32>]) -> io::Result<Vec<u8>> {
    let offset = |number: u32| (u64::from(number) * PIECE_BYTES as u64).min(size);
    // An empty range at the end gives the file its length.
    let ranges = written.iter().filter(|range| range.end > 0).map(|range| offset(range.start)..offset(range.end));
    head.set_entry_type(EntryType::GNUSparse);
    head.set_size(ranges.clone().map(|range| range.end - range.start).sum());
    let mut ranges = ranges.peekable();
    // Returns whether ranges are left.
    let mut fill = |entries: &mut [GnuSparseHeader]| {
        for (entry, range) in entries.iter_mut().zip(ranges.by_ref()) {
            entry.set_offset(range.start);
            entry.set_length(range.end - range.start);
        }
        ranges.peek().is_some()
    };
    let gnu = head.as_gnu_mut().ok_or(io::ErrorKind::InvalidInput)?;
    gnu.set_real_size(size);
    let mut is_extended = fill(&mut gnu.sparse);
    gnu.set_is_extended(is_extended);
    let mut blocks = Vec::new();
    while is_extended {
        let mut block = GnuExtSparseHeader::new();
        is_extended = fill(block.sparse_mut());
        block.set_is_extended(is_extended);
        blocks.extend_from_slice(block.as_bytes());
    }
    Ok(blocks)
}

/// The library's own way would rewrite a target such as `a//b`.
fn set_link(builder: &mut Builder<Vec<u8>>, head: &mut Header, kind: EntryType, target: &[u8]) -> io::Result<()> {
    head.set_entry_type(kind);
    if head.set_link_name_literal(target).is_ok() {
        return Ok(());
    }
    let mut long = Header::new_gnu();
    long.set_entry_type(EntryType::GNULongLink);
    long.set_mode(0o644);
    long.set_uid(0);
    long.set_gid(0);
    long.set_size(target.len() as u64 + 1);
    builder.append_data(&mut long, "@LongLink", &[target, b"\0"].concat()[..])
}
