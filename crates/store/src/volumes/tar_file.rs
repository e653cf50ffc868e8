//! A volume as a tar. That of one folder has the folder's content at its top. That of several has each at its path in the image.

use std::cell::Cell;
use std::collections::btree_map;
use std::ffi::OsStr;
use std::io::{self, BufReader, Read};
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use embermesh_proto::v1::VolumeFile;
use nix::libc::{S_IFDIR, S_IFLNK, S_IFREG};
use tar::{Archive, Builder, EntryType, Header};

use super::StoredVolume;
use super::beneath::{named, split};
use super::listing::{Budget, HOLE, Kind, Listing, PieceAt, hard_link, hashes, pieces};
use super::scan::NS_PER_SECOND;
use super::spool::Spool;

const BLOCK_BYTES: u64 = 512;
const PART_BYTES: usize = 2 << 20;
/// The library reads long names and other extensions into memory.
const MAX_HEAD_BYTES: u64 = 1 << 20;

/// Makes the tar of a listing whose pieces are in a spool, part by part.
#[derive(Debug)]
pub struct TarWriter {
    volume: StoredVolume,
    files: btree_map::IntoValues<Bytes, VolumeFile>,
    spool: Spool,
    /// The file whose head is written, and its next piece.
    current: (VolumeFile, u32),
    has_ended: bool,
}

impl TarWriter {
    pub fn new(volume: StoredVolume, listing: Listing, spool: Spool) -> Self {
        Self { volume, files: listing.files.into_values(), spool, current: Default::default(), has_ended: false }
    }

    /// Empty after the end.
    pub fn next_part(&mut self) -> io::Result<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        while builder.get_ref().len() < PART_BYTES && !self.has_ended {
            let (file, number) = &mut self.current;
            let part = builder.get_mut();
            if let Some(hash) = hashes(file).get(*number as usize) {
                let end = part.len() + PieceAt::of(file, *number).bytes.next_multiple_of(BLOCK_BYTES as usize);
                if *hash != HOLE {
                    part.extend_from_slice(&self.spool.read(hash).map_err(named(&file.path))?);
                }
                part.resize(end, 0);
                *number += 1;
            } else if let Some(next) = self.files.next() {
                self.write_head(&mut builder, &next).map_err(named(&next.path))?;
                self.current = (next, 0);
            } else {
                builder.finish()?;
                self.has_ended = true;
            }
        }
        Ok(std::mem::take(builder.get_mut()))
    }

    fn write_head(&self, builder: &mut Builder<Vec<u8>>, file: &VolumeFile) -> io::Result<()> {
        let mut head = Header::new_gnu();
        head.set_mode(file.mode & 0o7777);
        head.set_uid(file.uid.into());
        head.set_gid(file.gid.into());
        head.set_mtime((file.mtime_ns / NS_PER_SECOND).try_into().unwrap_or(0));
        head.set_size(file.size);
        let (entry_type, target) = match Kind::of(file) {
            Some(Kind::Folder) => (EntryType::Directory, None),
            Some(Kind::SymbolicLink) => (EntryType::Symlink, Some(file.target.to_vec())),
            Some(Kind::HardLink) => (EntryType::Link, Some(self.volume.name_in_tar(&file.target))),
            Some(Kind::File) | None => (EntryType::Regular, None),
        };
        head.set_entry_type(entry_type);
        let name = self.volume.name_in_tar(&file.path);
        match target {
            Some(target) => builder.append_link(&mut head, OsStr::from_bytes(&name), OsStr::from_bytes(&target)),
            None => builder.append_data(&mut head, OsStr::from_bytes(&name), io::empty()),
        }
    }
}

impl StoredVolume {
    /// Reads the tar in `upload`, and changes no file of the volume.
    pub fn read_tar(&self, upload: &Spool, most_bytes: u64) -> io::Result<(Listing, Spool)> {
        let allowed = Cell::new(MAX_HEAD_BYTES);
        let mut archive = Archive::new(Rationed(BufReader::new(upload.file.reopen()?), &allowed));
        let mut spool = self.new_spool()?;
        let mut listing = Listing::default();
        let mut budget = Budget::default();
        let mut bytes = 0;
        for entry in archive.entries()? {
            let mut entry = entry.map_err(|_| no_tar())?;
            allowed.set(MAX_HEAD_BYTES);
            let Some(mut file) = self.file_of(&entry).map_err(named(&entry.path_bytes()))? else { continue };
            budget.take(&file)?;
            let mut all = Vec::new();
            for number in 0..pieces(&file) as u32 {
                allowed.set(MAX_HEAD_BYTES);
                let mut piece = vec![0; PieceAt::of(&file, number).bytes];
                entry.read_exact(&mut piece).map_err(|_| no_tar())?;
                let length = piece.len() as u64;
                all.extend(spool.add(&[piece.into()])?);
                bytes += if all.last() == Some(&HOLE) { 0 } else { length };
                if bytes > most_bytes {
                    return Err(io::Error::other(
                        "its files exceed the volume's size: deploy with a higher --volume-size",
                    ));
                }
            }
            file.hashes = all.into_flattened().into();
            listing.files.insert(file.path.clone(), file);
        }
        // The library also ends at a cut between two files, and at a head that was overwritten with zeros.
        let mut rest = archive.into_inner().0.bytes().peekable();
        if listing.files.is_empty() || rest.peek().is_none() || !rest.all(|byte| matches!(byte, Ok(0))) {
            return Err(no_tar());
        }
        self.add_folders(&mut listing, &mut budget)?;
        self.check_fits(&listing)?;
        Ok((listing, spool))
    }

    /// `None` for what a volume does not keep.
    fn file_of(&self, entry: &tar::Entry<'_, impl Read>) -> io::Result<Option<VolumeFile>> {
        let head = entry.header();
        let outside = || io::Error::other(format!("it lies outside of the volume's paths {:?}", self.marker.paths));
        let target = entry.link_name_bytes().unwrap_or_default();
        let path = self.path_in_volume(&entry.path_bytes());
        let (kind, size, target) = match head.entry_type() {
            EntryType::Directory if path.is_some() => (S_IFDIR, 0, Bytes::new()),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => (S_IFREG, entry.size(), Bytes::new()),
            EntryType::Symlink => (S_IFLNK, 0, target.into_owned().into()),
            EntryType::Link => {
                let (path, first) = path.zip(self.path_in_volume(&target)).ok_or_else(outside)?;
                // A file that was named twice links to itself.
                return Ok((path != first).then(|| hard_link(path, first)));
            }
            _ => return Ok(None),
        };
        let path = path.ok_or_else(outside)?;
        if split(split(&path).0).1.starts_with(b"GNUSparseFile.") {
            return Err(io::Error::other("it is a sparse file in the pax format: pack it with `tar --format=gnu`"));
        }
        let (uid, gid) = if self.keeps_owners() { (head.uid()? as u32, head.gid()? as u32) } else { (0, 0) };
        let mtime_ns = (head.mtime()? as i64).saturating_mul(NS_PER_SECOND);
        Ok(Some(VolumeFile {
            path,
            mode: kind | head.mode()? & 0o7777,
            uid,
            gid,
            mtime_ns,
            size,
            target,
            ..Default::default()
        }))
    }

    /// A tar may leave folders out. The volume's own then stay as they are, and others get the owner of a file in them.
    fn add_folders(&self, listing: &mut Listing, budget: &mut Budget) -> io::Result<()> {
        for (name, folder) in self.folder_names().zip(self.folders()) {
            let present = self.describe(name.into(), &folder.symlink_metadata()?, &folder)?;
            listing.files.entry(present.path.clone()).or_insert(present);
        }
        for VolumeFile { mut path, uid, gid, mtime_ns, .. } in Vec::from_iter(listing.files.values().cloned()) {
            path.truncate(split(&path).0.len());
            while !path.is_empty() && !listing.files.contains_key(&path) {
                let folder =
                    VolumeFile { path: path.clone(), mode: S_IFDIR | 0o755, uid, gid, mtime_ns, ..Default::default() };
                budget.take(&folder)?;
                listing.files.insert(path.clone(), folder);
                path.truncate(split(&path).0.len());
            }
        }
        Ok(())
    }

    /// Each folder's name here, and its path in a tar.
    fn tops(&self) -> impl Iterator<Item = (String, &str)> {
        let paths = self.marker.paths.iter().filter(|_| self.marker.paths.len() > 1);
        self.folder_names().zip(paths.map(String::as_str).chain([""]))
    }

    fn name_in_tar(&self, path: &[u8]) -> Vec<u8> {
        let mut names =
            self.tops().filter_map(|(folder, top)| Some([b".", top.as_bytes(), below(path, &folder)?].concat()));
        names.next().unwrap_or_default()
    }

    fn path_in_volume(&self, name: &[u8]) -> Option<Bytes> {
        let parts = name.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
        let name = Vec::from_iter(parts.flat_map(|part| [b"/", part])).concat();
        let fitting = self.tops().filter_map(|(folder, top)| Some((folder, below(&name, top)?)));
        let (folder, rest) = fitting.min_by_key(|(_, rest)| rest.len())?;
        Some([folder.as_bytes(), rest].concat().into())
    }
}

/// Ends when it has read as many bytes as the cell allows.
struct Rationed<'c, R>(R, &'c Cell<u64>);

impl<R: Read> Read for Rationed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.by_ref().take(self.1.get()).read(buffer)?;
        self.1.set(self.1.get() - read as u64);
        Ok(read)
    }
}

/// The rest of a path in that folder, with its slash.
fn below<'p>(path: &'p [u8], folder: &str) -> Option<&'p [u8]> {
    path.strip_prefix(folder.as_bytes()).filter(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

fn no_tar() -> io::Error {
    io::Error::other("the file is no tar, is empty, or is cut off: check it with `tar -tf`")
}
