//! Makes unpacked code durable, and bounds it. A start that uses a part keeps it, whatever its size. All calls block.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::sys::statvfs::statvfs;

use super::part::{Key, Part};
use super::{ArchiveError, Archives, tree};

/// All parts together take at most one in so many bytes of their disk.
const DISK_SHARE: u64 = 4;
/// Left to the node's records and journal.
const LEAST_FREE_BYTES: u64 = 256 << 20;
/// For more entries, one flush of the whole disk is cheaper than one for each.
const MOST_FLUSHED_SINGLY: u64 = 500;

impl Archives {
    /// Whether a start has ended since the last [`Self::tidy`].
    pub fn is_untidy(&self) -> bool {
        self.is_untidy.load(Ordering::Acquire)
    }

    /// Removes the code whose hash is not in use, and then what was used longest ago while there is too much. Saves the rest.
    pub fn tidy(&self, in_use: &HashSet<String>) -> io::Result<()> {
        self.is_untidy.store(false, Ordering::Release);
        let (idle, mut needed) = (self.idle(), HashSet::new());
        for part in self.parts.lock().values() {
            match part.peek(|note| note.head.clone()).flatten() {
                Some(head) if in_use.contains(&head.hash) => needed.extend(head.layers.into_iter().chain([part.key])),
                _ => {}
            }
        }
        let (kept, unneeded): (Vec<_>, Vec<_>) = idle.into_iter().partition(|(key, _)| needed.contains(key));
        unneeded.into_iter().for_each(|(key, _)| self.remove(key));
        let disk = statvfs(self.disk())?;
        let mut bytes: u64 = kept.iter().map(|(_, bytes)| bytes).sum();
        for (key, freed) in kept {
            if bytes <= disk.blocks() * disk.fragment_size() / DISK_SHARE && self.lacking_bytes(0)? == 0 {
                break;
            }
            self.evict(key);
            bytes -= freed;
        }
        self.save()
    }

    /// No start waits for this.
    pub fn save(&self) -> io::Result<()> {
        let unsaved =
            |part: &Arc<Part>| part.unsaved().filter(|_| !part.is_in_use()).map(|unsaved| (unsaved, part.clone()));
        let unsaved = Vec::from_iter(self.parts.lock().values().filter_map(unsaved));
        let entries: u64 = unsaved.iter().filter_map(|(_, part)| part.peek(|note| note.size.entries)).sum();
        if entries > MOST_FLUSHED_SINGLY || unsaved.iter().any(|(_, part)| tree::flush(&part.folder).is_err()) {
            rustix::fs::syncfs(File::open(&self.root)?)?;
        }
        unsaved.into_iter().try_for_each(|(changes, part)| part.save(changes))
    }

    /// Removes other code until so many bytes fit, unless that can't be enough.
    pub(super) fn make_room(&self, bytes: u64) -> Result<(), ArchiveError> {
        let mut lacking = self.lacking_bytes(bytes)?;
        if lacking == 0 || bytes == 0 {
            return Ok(());
        }
        let idle = self.idle();
        if idle.iter().map(|(_, bytes)| bytes).sum::<u64>() >= lacking {
            for (key, _) in idle {
                self.evict(key);
                lacking = self.lacking_bytes(bytes)?;
                if lacking == 0 {
                    return Ok(());
                }
            }
        }
        Err(ArchiveError::NoRoom { bytes: lacking, folder: self.disk().to_owned() })
    }

    fn lacking_bytes(&self, wanted: u64) -> io::Result<u64> {
        let disk = statvfs(self.disk())?;
        Ok(wanted.saturating_add(LEAST_FREE_BYTES).saturating_sub(disk.blocks_available() * disk.fragment_size()))
    }

    /// The parts that no start uses, with their sizes, in the order in which they go.
    fn idle(&self) -> Vec<(Key, u64)> {
        let parts = self.parts.lock();
        let mut idle = Vec::from_iter(parts.values().filter(|part| Arc::strong_count(part) == 1));
        idle.sort_by_cached_key(|part| part.used_ms());
        idle.into_iter().map(|part| (part.key, part.peek(|note| note.size.bytes).unwrap_or(0))).collect()
    }

    /// Spares what containers use, of which the next start would make a second copy. The small head of a bundle stays too,
    /// since all its layers would go with it.
    fn evict(&self, key: Key) {
        let has_layers = |part: &Part| part.peek(|note| note.head.as_ref().is_some_and(|head| !head.layers.is_empty()));
        let folder =
            self.parts.lock().get(&key).filter(|part| has_layers(part) != Some(true)).map(|part| part.folder.clone());
        if folder.is_some_and(|folder| !tree::is_linked(&folder)) {
            self.remove(key);
        }
    }

    fn remove(&self, key: Key) {
        let Some(part) = self.parts.lock().get(&key).cloned() else { return };
        let removed = part.remove();
        self.step();
        let mut parts = self.parts.lock();
        match removed {
            Ok(true) if !part.is_in_use() && part.is_absent() => drop(parts.remove(&key)),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, folder = %part.folder.display(), "could not remove unpacked code"),
        }
    }
}
