//! Notices saved work by polling, which also works on network drives and with editors that replace their files.

use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::commands::CommandError;
use crate::commands::cli::app_file::APP_FILE;
use crate::commands::cli::deploy::PackArgs;
use crate::commands::folder::{Entry, Form, Listing, Patterns};

const LEAST_PAUSE: Duration = Duration::from_millis(150);
/// What programs write while they run. It is packed with the next save, but is none itself.
const BY_PRODUCTS: &str = "*.log *.log.[0-9]* nohup.out *.pid *.tmp *.bak *.orig *.pyc *.tsbuildinfo .eslintcache \
    *.db *.sqlite *.sqlite3 *.*-journal *.*-wal *.*-shm .coverage /coverage/ htmlcov/ .nyc_output/ .hypothesis/ \
    .idea/ .vscode/ .history/ .ipynb_checkpoints/ *.egg-info/ 4913";

pub(super) struct Saves<'a> {
    path: &'a Path,
    args: PackArgs,
    /// The files into which this command prints.
    own_output: HashSet<PathBuf>,
    deployed: Option<u64>,
}

impl<'a> Saves<'a> {
    pub(super) fn of(path: &'a Path, args: &PackArgs) -> Result<Self, CommandError> {
        path.metadata()
            .map_err(|error| CommandError::Input(format!("`{}` can't be watched: {error}", path.display())))?;
        let own_output = ["/dev/stdout", "/dev/stderr"].iter().flat_map(fs::canonicalize).collect();
        let saves = Self { path, args: args.clone(), own_output, deployed: None };
        Ok(Self { deployed: saves.fingerprint(), ..saves })
    }

    /// Watches what the last deployment has packed. A save since it began is not forgotten.
    pub(super) fn follow(&mut self, args: &PackArgs) {
        if *args != self.args {
            let is_deployed = self.fingerprint() == self.deployed;
            self.args.clone_from(args);
            self.deployed = self.fingerprint().filter(|_| is_deployed);
        }
    }

    /// Waits until the files have changed, and then stayed the same for one pause.
    pub(super) async fn next(&mut self) {
        let mut last = self.deployed;
        loop {
            let began = Instant::now();
            let now = self.fingerprint();
            if std::mem::replace(&mut last, now) == now && now != self.deployed {
                self.deployed = now;
                return;
            }
            // A large folder takes a tenth of a core.
            tokio::time::sleep(LEAST_PAUSE.max(9 * began.elapsed())).await;
        }
    }

    /// `None` while the files can't be read.
    fn fingerprint(&self) -> Option<u64> {
        if !self.path.is_dir() {
            return Some(
                BuildHasherDefault::<DefaultHasher>::new().hash_one(Form::of_file(&self.path.metadata().ok()?)),
            );
        }
        let listing = Listing::with_secrets(self.path, &self.args).ok()?;
        let by_products = Patterns::default().and(BY_PRODUCTS.split(' '));
        let work = listing.entries.iter().filter(|entry| match entry.form {
            Form::Folder => false,
            _ if entry.is_module() => true,
            _ if self.own_output.contains(&entry.path()) => false,
            _ => listing.excluded.ask_for(&entry.name) || !by_products.cover(&entry.name, false),
        });
        let packed = Entry::fingerprint(work);
        Some(BuildHasherDefault::<DefaultHasher>::new().hash_one((packed, fs::read(self.path.join(APP_FILE)).ok())))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_saved_work_and_what_is_built_from_it_is_a_save() {
        let (folder, args) = (tempfile::tempdir().unwrap(), PackArgs::default());
        fs::write(folder.path().join(".gitignore"), "dist\nuploads\nmodel").unwrap();
        fs::write(folder.path().join(".embermeshignore"), "notes\n!model").unwrap();
        let saves = Saves::of(folder.path(), &args).unwrap();
        for (names, is_save) in [
            ("main.py lib/data.json dist/app.json model/weights embermesh-app.toml", true),
            ("main.py~ .main.py.swo .#main.py .idea/workspace.xml app.log db.sqlite3-wal uploads/a notes", false),
        ] {
            for file in names.split(' ').map(|name| folder.path().join(name)) {
                let before = saves.fingerprint();
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(&file, "").unwrap();
                assert_eq!(saves.fingerprint() != before, is_save, "{file:?}");
            }
        }
    }
}
