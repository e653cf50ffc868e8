//! Finds a volume's files in a tar that has them in a folder, as those of `docker cp` and `tar -cf FILE /data` do.

use std::collections::BTreeMap;
use std::io;

use embermesh_proto::v1::VolumeFile;

use super::beneath::split;
use super::listing::{Kind, Listing};

/// The volume's own folder in a listing.
const ROOT: &[u8] = b"data";
const MOST_DEPTH: usize = 16;
/// `$EMBERMESH_VOLUME` ends with it.
const OF_COMMAND: &[u8] = b"/volume/data";
/// The folder of a named volume on a Docker host.
const OF_DOCKER: &[u8] = b"/_data";

/// For the tar of a single folder that has no entry `.`. The files that the volume has now show where they are in the tar,
/// and so does `path`, where an image has the volume.
pub(super) fn unwrapped(tar: Listing, present: &Listing, path: Option<&str>) -> io::Result<Listing> {
    let matches = matches(&tar, present);
    let count = |folder: &[u8]| matches.get(folder).copied().unwrap_or(0);
    let is_named = |folder: &[u8]| match path.map(str::as_bytes) {
        _ if folder.ends_with(OF_DOCKER) => true,
        Some(path) => folder.len() > ROOT.len() && path.ends_with(&folder[ROOT.len()..]),
        None => folder.ends_with(OF_COMMAND),
    };
    let wrappers = wrappers(&tar);
    let best = wrappers.iter().rev().copied().max_by_key(|folder| (count(folder), is_named(folder)));
    let top = match best {
        Some(best) if count(ROOT) == 0 && (count(best) > 0 || is_named(best)) => best,
        Some(best) if count(best) > count(ROOT) || (count(best) > 0 && is_named(best)) => return Err(unclear(best)),
        Some(best) if count(ROOT) == 0 && present.files.len() > 1 => return Err(unclear(best)),
        // That of a container's whole file system.
        _ => match matches.keys().filter(|_| count(ROOT) == 0).max_by_key(|it| (is_named(it), count(it))) {
            Some(likely) => return Err(unclear(likely)),
            None => ROOT,
        },
    };
    let moved = |path: &[u8]| Some([ROOT, below(path, top)?].concat().into());
    let files = tar.files.values().filter_map(|file| {
        let is_hard_link = Kind::of(file) == Some(Kind::HardLink);
        let target = moved(&file.target).filter(|_| is_hard_link).unwrap_or_else(|| file.target.clone());
        Some(VolumeFile { path: moved(&file.path)?, target, ..file.clone() })
    });
    Listing::of_files(files)
}

/// The rest of a path in that folder, with its slash.
pub(super) fn below<'p>(path: &'p [u8], folder: &[u8]) -> Option<&'p [u8]> {
    path.strip_prefix(folder).filter(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

/// For each folder of the tar, how many of its files the volume has now at the same place.
fn matches<'t>(tar: &'t Listing, present: &Listing) -> BTreeMap<&'t [u8], usize> {
    let is_folder = |file: &VolumeFile| Kind::of(file) == Some(Kind::Folder);
    let mut matches = BTreeMap::new();
    for file in tar.files.values() {
        let slashes = file.path.iter().enumerate().filter(|(_, byte)| **byte == b'/').take(MOST_DEPTH);
        for (folder, rest) in slashes.map(|(slash, _)| file.path.split_at(slash)) {
            if present.files.get(&[ROOT, rest].concat()[..]).is_some_and(|it| is_folder(it) == is_folder(file)) {
                *matches.entry(folder).or_default() += 1;
            }
        }
    }
    matches
}

/// The folders that hold everything else, the outermost first. macOS puts a file `._NAME` beside each.
fn wrappers(tar: &Listing) -> Vec<&[u8]> {
    let mut wrappers = Vec::new();
    while wrappers.len() < MOST_DEPTH {
        let parent = wrappers.last().copied().unwrap_or(ROOT);
        let mut children = tar.files.values().filter(|file| {
            let (folder, name) = split(&file.path);
            folder == parent && !name.starts_with(b"._")
        });
        match (children.next(), children.next()) {
            (Some(only), None) if Kind::of(only) == Some(Kind::Folder) => wrappers.push(&only.path[..]),
            _ => break,
        }
    }
    wrappers
}

fn unclear(folder: &[u8]) -> io::Error {
    let name = String::from_utf8_lossy(folder.get(ROOT.len() + 1..).unwrap_or_default()).escape_debug().to_string();
    io::Error::other(format!(
        "it is not clear whether the tar's folder `{name:.200}` is the volume, or lies in it: unpack the tar, and pack the folder \
         that is to be the volume with `tar -C FOLDER -cf FILE .`"
    ))
}
