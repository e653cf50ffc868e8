//! The folder of a run's report: created before the run, judged after it, then kept or removed.

use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::checks::{self, Check};
use super::{evidence, timeline};

#[derive(Debug)]
pub struct Report {
    folder: PathBuf,
    /// Set when the user named no folder.
    temporary: Option<TempDir>,
}

impl Report {
    /// Creates the named folder, or a temporary one. An existing folder is an error and stays untouched.
    pub fn create(folder: Option<&Path>) -> io::Result<Self> {
        let Some(folder) = folder else {
            let temporary = tempfile::Builder::new().prefix("embermesh-chaos-report-").tempdir()?;
            return Ok(Self { folder: temporary.path().to_owned(), temporary: Some(temporary) });
        };
        std::fs::create_dir(folder)?;
        Ok(Self { folder: folder.canonicalize()?, temporary: None })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Judges the finished run, and adds the verdicts and the time line to the folder.
    pub fn judge(&self) -> anyhow::Result<Vec<Check>> {
        let (evidence, checks) = checks::judge(&self.folder)?;
        evidence::write_judgement(&self.folder, &checks, &timeline::draw(&evidence, &checks))?;
        Ok(checks)
    }

    /// Whether any agent was started.
    pub(super) fn has_logs(&self) -> bool {
        self.folder.join(evidence::LOGS).read_dir().is_ok_and(|mut logs| logs.next().is_some())
    }

    /// Removes the folder of a run that did not finish.
    pub(super) fn discard(self) {
        std::fs::remove_dir_all(&self.folder).ok();
    }

    /// Returns the folder if it stays. A named folder always stays, a temporary one only if the run `failed`.
    pub fn keep_if(self, failed: bool) -> Option<PathBuf> {
        match self.temporary {
            None => Some(self.folder),
            Some(temporary) => failed.then(|| temporary.keep()),
        }
    }
}
