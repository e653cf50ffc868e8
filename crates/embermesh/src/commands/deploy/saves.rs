//! Notices saved files by polling, which also works on network drives and with editors that replace their files.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::commands::{CommandError, folder};

const LEAST_PAUSE: Duration = Duration::from_millis(150);

pub(super) struct Saves {
    path: PathBuf,
    deployed: Option<u64>,
}

impl Saves {
    pub(super) fn of(path: &Path) -> Result<Self, CommandError> {
        path.metadata()
            .map_err(|error| CommandError::Input(format!("`{}` can't be watched: {error}", path.display())))?;
        Ok(Self { path: path.to_owned(), deployed: fingerprint(path) })
    }

    /// Waits until the files have changed, and then stayed the same for one pause.
    pub(super) async fn next(&mut self) {
        let mut last = self.deployed;
        loop {
            let began = Instant::now();
            let now = fingerprint(&self.path);
            if std::mem::replace(&mut last, now) == now && now != self.deployed {
                self.deployed = now;
                return;
            }
            // A large folder takes a tenth of a core.
            tokio::time::sleep(LEAST_PAUSE.max(9 * began.elapsed())).await;
        }
    }
}

/// `None` while the files can't be read.
fn fingerprint(path: &Path) -> Option<u64> {
    let files = match path.is_dir() {
        true => folder::files(path).ok()?.iter().map(|name| path.join(name)).collect(),
        false => vec![path.to_owned()],
    };
    let mut hasher = DefaultHasher::new();
    for file in files {
        let about = file.metadata().ok()?;
        (file, about.ino(), about.len(), about.ctime(), about.ctime_nsec()).hash(&mut hasher);
    }
    Some(hasher.finish())
}
