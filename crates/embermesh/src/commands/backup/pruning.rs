//! Removes backups from a folder: the expired ones after each backup, and more if the disk can't take the next.

use std::io;

use nix::sys::statvfs::statvfs;

use super::folder::Folder;
use super::retention::{self, Listed, Owner};
use crate::commands::output::human_bytes;

/// For the file that names a backup, and the blocks that files leave half empty.
const MARGIN_BYTES: u64 = 64 << 10;

pub(super) fn prune(folder: &mut Folder, all: &[Listed]) -> io::Result<()> {
    retention::expired(all).into_iter().try_for_each(|backup| folder.remove(&backup.name))?;
    folder.collect()
}

/// Frees the room for a backup that has filled the disk, and removes as few of `all` as it can. Returns their names.
/// If the backup would still not fit, it removes none, and fails.
pub(super) fn make_room(folder: &mut Folder, all: &[Listed]) -> io::Result<Vec<String>> {
    let needed_bytes = folder.packs.written_bytes() + folder.packs.overflow_bytes() + MARGIN_BYTES;
    let unwritten_bytes = folder.packs.overflow_bytes() + MARGIN_BYTES;
    let disk = statvfs(folder.path())?;
    // A quota is not in the disk's figures.
    let free_bytes = Some(disk.blocks_available() * disk.fragment_size()).filter(|free| *free < unwritten_bytes);
    folder.reopen()?;
    let capacity_bytes = folder.packs.bytes() + free_bytes.unwrap_or(0);
    let mut kept = Vec::from_iter(all.iter().map(|backup| backup.name.clone()));
    let mut expendable = retention::expendable(all).into_iter();
    let mut removed = Vec::new();
    loop {
        let live = folder.needs_of(&kept)?;
        let lacking_bytes = (folder.packs.bytes_of(live.iter()) + needed_bytes).saturating_sub(capacity_bytes);
        if lacking_bytes == 0 {
            removed.iter().try_for_each(|name: &String| folder.remove(name))?;
            // What it has freed until the disk was full again may do.
            folder.packs.compact(&live).ok();
            return Ok(removed);
        }
        let Some(Listed { name, .. }) = expendable.next() else {
            let has_others = all.iter().any(|backup| backup.owner != Owner::Own);
            let or_delete = if has_others { ", delete an earlier mesh's files in its `backups`" } else { "" };
            let why = format!(
                "its disk is full, and would lack {} even without this mesh's older backups, so they stay. Free that \
                 room{or_delete}, or name a folder on a larger disk",
                human_bytes(lacking_bytes)
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        };
        kept.retain(|other| other != name);
        removed.push(name.clone());
    }
}
