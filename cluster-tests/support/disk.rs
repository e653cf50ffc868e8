//! Small disks that fill up, can only be read, or stop taking writes.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{Place, until, within};

/// A file system inside a test's `Place`. Drop it first, because the place checks for leftover mounts.
pub(crate) struct Disk {
    at: PathBuf,
    /// The backing file, unless the disk is in memory.
    image: Option<PathBuf>,
}

impl Disk {
    pub(crate) fn in_memory(place: &Place, size: &str) -> Self {
        Self { at: place.file("disk"), image: None }.mounted(&["-t", "tmpfs", "-o", &format!("size={size}")])
    }

    pub(crate) fn in_a_file(place: &Place, bytes: u64) -> Self {
        let image = place.file("image");
        fs::File::create(&image).unwrap().set_len(bytes).unwrap();
        let made = Command::new("mkfs.ext4").arg("-q").arg(&image).status();
        assert!(made.is_ok_and(|status| status.success()), "mkfs.ext4 makes no file system");
        Self { at: place.file("disk"), image: Some(image) }.mounted(&["-o", "loop"])
    }

    fn mounted(self, options: &[&str]) -> Self {
        fs::create_dir(&self.at).unwrap();
        assert!(self.mount(options), "a small disk can't be mounted");
        self
    }

    fn mount(&self, options: &[&str]) -> bool {
        let what = self.image.as_deref().unwrap_or(Path::new("embermesh-test"));
        Command::new("mount").args(options).arg(what).arg(&self.at).status().is_ok_and(|status| status.success())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.at
    }

    pub(crate) fn fill(&self) {
        let block = vec![1_u8; 64 << 10];
        let mut ballast = fs::File::create(self.path().join("ballast")).unwrap();
        while ballast.write_all(&block).is_ok() {}
    }

    pub(crate) fn make_room(&self) {
        fs::remove_file(self.path().join("ballast")).unwrap();
    }

    /// Blocks all writes until the returned guard is dropped.
    pub(crate) fn freeze(&self) -> Frozen<'_> {
        let frozen = Command::new("fsfreeze").arg("--freeze").arg(&self.at).status().unwrap();
        assert!(frozen.success(), "it can't be frozen");
        Frozen(self)
    }

    pub(crate) fn remount(&self, how: &str) {
        // An exiting process may still have a file open.
        until("it is mounted otherwise", || {
            let remount = Command::new("mount").args(["-o", &format!("remount,{how}")]).arg(&self.at).output().unwrap();
            remount.status.success()
        });
    }

    /// Remounts until the disk is writable. Mount namespaces of other tests may keep its old state alive for a while.
    pub(crate) fn mount_again(&self) {
        let umount = || Command::new("umount").arg(&self.at).stderr(Stdio::null()).status().unwrap().success();
        within(Duration::from_secs(60), "it takes writes again", || {
            let mounted = umount() && self.mount(&["-o", "loop"]);
            (mounted && fs::write(self.at.join("probe"), "").is_ok()).then_some(())
        });
    }
}

pub(crate) struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.at).status().ok();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        Command::new("umount").arg("-l").arg(&self.at).status().ok();
    }
}
