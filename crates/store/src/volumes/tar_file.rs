//! Reads a volume from a tar. That of one folder has the folder's content at its top. That of several has each at its path in the image.

use std::cell::Cell;
use std::io::{self, BufReader, Read};

use bytes::Bytes;
use embermesh_proto::v1::VolumeFile;
use nix::libc::{S_IFDIR, S_IFLNK, S_IFREG};
use tar::{Archive, EntryType};

use super::beneath::{named, split};
use super::listing::{Budget, HOLE, Listing, PieceAt, hard_link, pieces};
use super::scan::{NS_PER_SECOND, Scan};
use super::spool::Spool;
use super::tar_top::{below, unwrapped};
use super::{StoredVolume, folder_names};

/// The library reads long names and other extensions into memory.
const MAX_HEAD_BYTES: u64 = 1 << 20;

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
                        "its files exceed the volume's size: raise that with `embermesh volume resize`",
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
        Ok((self.completed(listing, &mut budget)?, spool))
    }

    fn completed(&self, mut listing: Listing, budget: &mut Budget) -> io::Result<Listing> {
        let present = self.walk(&Scan::default())?.listing;
        let has_top = listing.files.contains_key(&b"data"[..]);
        for (folder, top) in tops(&self.marker.paths) {
            let within =
                |listing: &Listing| listing.files.keys().filter(|it| below(it, folder.as_bytes()).is_some()).count();
            if within(&listing) == 0 && within(&present) > 1 {
                return Err(io::Error::other(format!("it lacks {top}, whose files would be deleted: add that folder")));
            }
        }
        self.add_folders(&mut listing, &present, budget)?;
        self.check_fits(&listing)?;
        if !has_top && self.marker.paths.len() <= 1 {
            listing = unwrapped(listing, &present, self.marker.paths.first().map(String::as_str))?;
            self.check_fits(&listing)?;
        }
        Ok(listing)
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
    fn add_folders(&self, listing: &mut Listing, present: &Listing, budget: &mut Budget) -> io::Result<()> {
        for path in self.folder_names().map(Bytes::from) {
            let lost = VolumeFile { path: path.clone(), mode: S_IFDIR | 0o755, ..Default::default() };
            let own = present.files.get(&path).cloned().unwrap_or(lost);
            listing.files.entry(path).or_insert(own);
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

    fn path_in_volume(&self, name: &[u8]) -> Option<Bytes> {
        let parts = name.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
        let name = Vec::from_iter(parts.flat_map(|part| [b"/", part])).concat();
        let fitting =
            tops(&self.marker.paths).filter_map(|(folder, top)| Some((folder, below(&name, top.as_bytes())?)));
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

/// Each folder's name in a listing, and its path in a tar.
pub(super) fn tops(paths: &[String]) -> impl Iterator<Item = (String, &str)> {
    folder_names(paths.len()).zip(paths.iter().filter(|_| paths.len() > 1).map(String::as_str).chain([""]))
}

fn no_tar() -> io::Error {
    io::Error::other("the file is no tar, is empty, or is cut off: check it with `tar -tf`")
}
