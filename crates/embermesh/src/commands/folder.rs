//! Packs a folder as a zip archive if that fits the limits of all versions, and else as a bundle. Both are reproducible,
//! so nodes do not fetch again what they have.

mod entry;
mod git;
mod ignores;
mod layers;
mod listing;
mod needs;
mod patterns;
mod private;
mod remarks;
mod secrets;
#[cfg(test)]
mod tests;

use std::io::{self, Cursor};
use std::path::Path;
use std::thread;

use embermesh_action::contract::{MAX_ARCHIVE_ENTRIES, MAX_UNPACKED_BYTES};
use embermesh_types::bundle::END_OF_ARCHIVE;
use tokio::sync::oneshot;
use zip::ZipWriter;

pub(super) use self::entry::{Entry, Form};
pub(super) use self::git::Repository;
use self::layers::Layers;
pub(super) use self::listing::Listing;
use self::listing::Root;
pub(super) use self::needs::{ENTRY_FILES, used_environments};
pub(super) use self::patterns::Patterns;
use self::private::is_environment;
pub(super) use self::private::{has_mesh_keys, holds_home};
pub(super) use self::secrets::{holds_secret, is_login};
use super::CommandError;
use super::bundle::Bundle;
use super::cache::Slot;
use super::code::MAX_CODE_BYTES;

pub(super) const NODE_MODULES: &str = "node_modules";
const OUTLINE_ENTRIES: usize = 1000;
/// More than zip's headers and deflate's blocks add to an entry, besides its name and a hundredth of its bytes.
const ZIP_ENTRY_BYTES: u64 = 256;

/// Returns a zip; or a bundle, with its [outline].
pub(super) fn pack(listing: Listing) -> io::Result<(Vec<u8>, Option<Bundle>)> {
    let (bytes, Listing { root, entries, .. }) = (listing.bytes(), listing);
    let may_fit = bytes <= MAX_UNPACKED_BYTES && entries.len() <= MAX_ARCHIVE_ENTRIES;
    let headers: u64 = entries.iter().map(|entry| ZIP_ENTRY_BYTES + 2 * entry.name.len() as u64).sum();
    if may_fit && bytes + bytes / 100 + headers <= MAX_CODE_BYTES {
        return Ok((zip(&entries)?, None));
    }
    let slot = Slot::take(&format!("layers of {}", root.path.display()))?;
    let mut layers = Layers::new(entries, slot.record().unwrap_or_default());
    let zip = if may_fit && !layers.zip_exceeds(MAX_CODE_BYTES)? { Some(zip(layers.entries())?) } else { None };
    let packed = match zip.filter(|zip| zip.len() as u64 <= MAX_CODE_BYTES) {
        Some(zip) => (zip, None),
        None => {
            let (manifest, pieces) = layers.hash()?;
            (outline(layers.entries())?, Some(Bundle::new(manifest, move |piece| pieces.read(piece))))
        }
    };
    slot.keep(&layers.memo());
    Ok(packed)
}

/// Does long work on files in a thread that neither Ctrl-C nor the end of the command waits for.
pub(super) async fn apart<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(done.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// For the errors of this module, which name their files.
pub(super) fn unusable(error: io::Error) -> CommandError {
    CommandError::Input(error.to_string())
}

pub(super) fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("`{}` can't be read: {error}", path.display()))
}

fn zip(entries: &[Entry]) -> io::Result<Vec<u8>> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for entry in entries {
        entry.write_zip(&mut zip).map_err(unreadable(&entry.path()))?;
    }
    Ok(zip.finish()?.into_inner())
}

/// An archive of the uppermost entries without their contents, which tells the kind as the whole would.
fn outline(entries: &[Entry]) -> io::Result<Vec<u8>> {
    let may_start = |entry: &Entry| ["main", "index", "package"].iter().any(|word| entry.file_name().contains(word));
    let mut entries = Vec::from_iter(entries);
    entries.sort_by_cached_key(|entry| (entry.depth(), !may_start(entry)));
    let mut tar = Vec::new();
    for entry in entries.into_iter().take(OUTLINE_ENTRIES) {
        tar.extend(Entry { bytes: 0, ..entry.clone() }.tar_header()?);
    }
    tar.extend(END_OF_ARCHIVE);
    Ok(tar)
}
