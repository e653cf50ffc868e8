//! Notices that a program has written to a volume, without a scan.
//!
//! The kernel tells of the first change in each watched folder, and then forgets the watch. So a busy program costs one event for
//! each copy. It does not tell of writes to mapped pages.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};

use super::beneath::{Handle, if_present};
use super::listing::Kind;
use super::{Scan, StoredVolume};

/// All users' programs share the kernel's `fs.inotify.max_user_watches`.
const MOST_FOLDERS: usize = 4_096;
const BUFFER_BYTES: usize = 4_096;

#[derive(Debug)]
pub struct Watcher {
    inotify: OwnedFd,
    /// The id of each watch's volume.
    volumes: Mutex<HashMap<i32, String>>,
}

impl Watcher {
    pub fn new() -> io::Result<Self> {
        Ok(Self { inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?, volumes: Mutex::default() })
    }

    /// Watches the folders that the scan has found, those that changed last first. Blocks.
    pub fn watch(&self, volume: &StoredVolume, scan: &Scan) -> io::Result<()> {
        let changes =
            WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let mut folders = Vec::from_iter(scan.listing.files.values().filter(|it| Kind::of(it) == Some(Kind::Folder)));
        folders.sort_by_key(|folder| std::cmp::Reverse(folder.mtime_ns));
        for folder in folders.into_iter().take(MOST_FOLDERS) {
            let Some(open) = if_present(Handle::folder(&volume.path, &folder.path))? else { continue };
            // Under the lock, no event is read before its volume is known.
            let mut volumes = self.volumes.lock();
            volumes.insert(
                inotify::add_watch(&self.inotify, open.path(), changes | WatchFlags::ONESHOT)?,
                volume.id.clone(),
            );
        }
        Ok(())
    }

    /// The ids of the volumes that have changed since the last call. Never waits for the disk.
    pub fn take_changed(&self) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        let mut volumes = self.volumes.lock();
        let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
        let mut events = Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                changed.extend(volumes.drain().map(|(_, id)| id));
            }
            changed.extend(volumes.remove(&event.wd()));
        }
        changed
    }
}
