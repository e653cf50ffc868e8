//! The files that come with a stack's revision. All calls block.
//!
//! What a member may write has a copy in the volume. A record beside that says what was shipped last, so a new revision changes
//! only the files that no member has changed.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use embermesh_host::data_dir::{create_folder_durably, sync_folder_of};
use embermesh_host::remove_tree::remove_tree;
use embermesh_types::stack::SecretFile;
use nix::unistd::syncfs;
use serde::{Deserialize, Serialize};
use tar::EntryType;

use super::mounts::{beneath, source_beneath};
use crate::bundle::{Bundle, Reader};
use crate::local_data::{begin_replacement, replacement_of};

/// In the volume. No member can mount it.
const RECORDS: &str = ".shipped";
const MAX_RECORD_BYTES: u64 = 64 << 20;
/// Otherwise a long name of any size would be read into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;
const MOST_NAMED: usize = 3;

/// By their paths below the top, which has the empty one.
type Record = BTreeMap<String, Mark>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    content: Content,
    mode: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Content {
    Folder,
    /// A file without bytes.
    Empty,
    /// Its hash.
    File(String),
    Link(PathBuf),
    /// A socket or a pipe that a member has made.
    Other,
}

/// Reads no more than is allowed just now.
struct Rationed<'a, R>(R, &'a Cell<u64>);

/// Of the entries that earlier revisions have unpacked.
pub(super) fn remove_unused(top: &Path, in_use: &BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(top).into_iter().flatten() {
        let entry = entry?;
        if !in_use.contains(&*entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path()).or_else(|_| remove_tree(&entry.path()))?;
        }
    }
    Ok(())
}

/// Leaves out the entries that are `in_use`.
pub(super) fn unpack(
    bundle: Arc<dyn Bundle>,
    secrets: &BTreeMap<String, SecretFile>,
    top: &Path,
    in_use: &BTreeSet<String>,
) -> io::Result<()> {
    fs::create_dir_all(top)?;
    let allowed = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Rationed(Reader::archive(bundle), &allowed));
    archive.set_preserve_ownerships(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        allowed.set(entry.size().saturating_add(MAX_HEADER_BYTES));
        let name = entry.path()?.to_string_lossy().into_owned();
        let path = beneath(top, &name)?;
        if in_use.iter().any(|entry| path.starts_with(top.join(entry))) {
            continue;
        }
        let is_plain =
            matches!(entry.header().entry_type(), EntryType::Regular | EntryType::Directory | EntryType::Symlink);
        if !is_plain || path.symlink_metadata().is_ok() {
            return Err(io::Error::other(format!("`{name:.80}` is shipped twice, or is no file, folder or link")));
        }
        entry.unpack(path)?;
        allowed.set(MAX_HEADER_BYTES);
    }
    for (name, SecretFile { content, is_hex }) in secrets {
        let bytes =
            if *is_hex { hex::decode(content.as_str()).map_err(io::Error::other)? } else { content.as_str().into() };
        fs::write(source_beneath(top, name)?, bytes)?;
    }
    Ok(())
}

/// Brings the copy of `source` at that place in the volume up to date. No member runs. Returns warnings.
pub(super) fn update_copy(source: &Path, top: &Path, place: &str) -> io::Result<Vec<String>> {
    let record_name = format!("{RECORDS}/{:.32}", blake3::hash(place.as_bytes()).to_hex());
    let copy = beneath(top, place)?;
    let last = copy.symlink_metadata().ok().and_then(|_| read_record(top, &record_name)).unwrap_or_default();
    let mut shipped = Record::new();
    for name in names_below(source) {
        let name = name?;
        shipped.extend(mark_of(&below(source, &name))?.map(|mark| (name, mark)));
    }
    if shipped == last {
        return Ok(Vec::new());
    }
    let scratch = begin_replacement(top)?.join("file");
    create_folder_durably(copy.parent().unwrap_or(top), 0o755)?;
    let in_copy = |name: &str| beneath(top, &format!("{place}/{name}"));
    let removed = Vec::from_iter(last.keys().filter(|name| !shipped.contains_key(*name)));
    let may_remove = !removed.is_empty() && is_only_shipped(&copy, &last, &shipped);
    for name in removed.iter().rev().filter(|_| may_remove) {
        // The record may have come with `volume fill`.
        in_copy(name).and_then(|path| fs::remove_file(&path).or_else(|_| fs::remove_dir(&path))).ok();
    }
    let mut record = shipped.clone();
    let mut changed = Vec::new();
    for (name, mark) in shipped.iter().filter(|(name, mark)| last.get(*name) != Some(mark)) {
        let is_done = match in_copy(name) {
            Ok(path) => update_one(&below(source, name), &path, mark, last.get(name), &scratch)?,
            Err(_) => false,
        };
        if !is_done {
            changed.push(name);
            record.remove(name);
            record.extend(last.get(name).map(|mark| (name.clone(), mark.clone())));
        }
    }
    fs::write(&scratch, serde_json::to_vec(&record)?)?;
    let record_file = beneath(top, &record_name)?;
    create_folder_durably(&top.join(RECORDS), 0o700)?;
    // The record must not say that a file was shipped which a power cut has lost.
    syncfs(File::open(top)?)?;
    fs::rename(&scratch, &record_file).and_then(|()| sync_folder_of(&record_file))?;
    remove_tree(&replacement_of(top))?;
    let mut warnings = Vec::new();
    if !changed.is_empty() {
        warnings.push(format!(
            "the stack has changed {} too, so that stays as it is. To get yours, empty it with `embermesh exec`, and restart the stack",
            shown(place, &changed)
        ));
    }
    let stays = |name: &&String| in_copy(name).is_ok_and(|path| path.symlink_metadata().is_ok_and(|it| !it.is_dir()));
    let left = Vec::from_iter(removed.into_iter().filter(stays));
    if !left.is_empty() {
        warnings.push(format!(
            "the stack keeps {}, which you have removed, since that folder may hold data",
            shown(place, &left)
        ));
    }
    Ok(warnings)
}

/// With the owner and the mode of another.
pub(super) fn make_folder_like(path: &Path, other: &Metadata) -> io::Result<()> {
    fs::create_dir(path)?;
    lchown(path, Some(other.uid()), Some(other.gid()))?;
    fs::set_permissions(path, Permissions::from_mode(other.mode()))
}

/// Returns false, and does nothing, if a member has changed what is there.
fn update_one(source: &Path, path: &Path, wanted: &Mark, last: Option<&Mark>, scratch: &Path) -> io::Result<bool> {
    let about = source.symlink_metadata()?;
    let present = mark_of(path)?.map(|mark| mark.content);
    match (&present, &wanted.content) {
        (Some(Content::Folder), Content::Folder) => return Ok(true),
        // A mount whose source was missing has left an empty folder.
        (Some(Content::Folder), _) if fs::remove_dir(path).is_ok() => {}
        (None | Some(Content::Empty), _) => {}
        // It stands for a database, which `volume fill` has brought.
        (Some(_), Content::Empty) if last.is_none() => return Ok(true),
        (Some(present), wanted) if present == wanted => {}
        (Some(present), _) if *present != Content::Folder && last.is_some_and(|last| last.content == *present) => {}
        _ => return Ok(false),
    }
    // An entry point may have given the file to the program's user.
    let owner = path.symlink_metadata().unwrap_or_else(|_| about.clone());
    match &wanted.content {
        Content::Folder => {
            fs::remove_file(path).ok();
            return make_folder_like(path, &about).map(|()| true);
        }
        Content::Link(target) => symlink(target, scratch)?,
        _ => fs::copy(source, scratch).map(drop)?,
    }
    lchown(scratch, Some(owner.uid()), Some(owner.gid()))?;
    fs::rename(scratch, path).map(|()| true)
}

/// Whether files that are no longer shipped were removed on purpose. A folder that a member has written to may hold data, and
/// so may one of which nothing is shipped any more, as from a fresh clone.
fn is_only_shipped(copy: &Path, last: &Record, shipped: &Record) -> bool {
    let is_in_both =
        |(name, mark): (&String, &Mark)| matches!(mark.content, Content::File(_)) && last.contains_key(name);
    let is_as_shipped = |name: String| {
        let Some(mark) = last.get(&name) else { return false };
        mark_of(&below(copy, &name)).is_ok_and(|present| present.is_some_and(|it| it.content == mark.content))
    };
    shipped.iter().any(is_in_both) && names_below(copy).all(|name| name.is_ok_and(is_as_shipped))
}

fn read_record(top: &Path, name: &str) -> Option<Record> {
    let file = File::open(source_beneath(top, name).ok()?).ok()?;
    serde_json::from_reader(BufReader::new(file.take(MAX_RECORD_BYTES))).ok()
}

/// The top, and all below it. It follows no link.
fn names_below(top: &Path) -> impl Iterator<Item = io::Result<String>> {
    let mut open = vec![String::new()];
    std::iter::from_fn(move || {
        let name = open.pop()?;
        let mut list = || {
            let path = below(top, &name);
            if path.symlink_metadata()?.is_dir() {
                for entry in fs::read_dir(path)? {
                    open.push(Path::new(&name).join(entry?.file_name()).to_string_lossy().into_owned());
                }
            }
            Ok(())
        };
        Some(list().map(|()| name))
    })
}

/// `join` would end the top's own path with a slash, which follows a link.
fn below(top: &Path, name: &str) -> PathBuf {
    top.iter().chain(Path::new(name)).collect()
}

/// `None` if there is no such file.
fn mark_of(path: &Path) -> io::Result<Option<Mark>> {
    let about = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        about => about?,
    };
    let content = match about.file_type() {
        kind if kind.is_dir() => Content::Folder,
        kind if kind.is_symlink() => Content::Link(path.read_link()?),
        kind if !kind.is_file() => Content::Other,
        _ if about.len() == 0 => Content::Empty,
        _ => Content::File(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize().to_string()),
    };
    Ok(Some(Mark { content, mode: about.mode() & 0o777 }))
}

fn shown(place: &str, names: &[&String]) -> String {
    let place = place.split_once('/').map_or(place, |(_, own)| own);
    let first = names.iter().take(MOST_NAMED).map(|name| format!("`{}`", below(place.as_ref(), name).display()));
    Vec::from_iter(first).join(", ") + if names.len() > MOST_NAMED { " and more" } else { "" }
}

impl<R: Read> Read for Rationed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.0.read(buffer)?;
        let left =
            self.1.get().checked_sub(bytes as u64).ok_or_else(|| io::Error::other("a file's name is too long"))?;
        self.1.set(left);
        Ok(bytes)
    }
}
