//! A single service's signs of life. Each of its processes keeps appending to one file of the report, whoever calls it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use embermesh_host::clock::wall_ms;
use serde::{Deserialize, Serialize};

use crate::evidence::Outcome;
use crate::scenario::Action;
use crate::stream::Ending;

pub const EVERY: Duration = Duration::from_millis(50);
/// A process that is silent for so long may have been frozen.
pub(crate) const SILENCE: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Beat {
    pub process: String,
    pub unix_ms: u64,
}

/// `None` for an action that does not beat.
pub fn file(report: &Path, action: &Action) -> Option<PathBuf> {
    (action.worker || action.is_own_single()).then(|| report.join(format!("{}.beats.jsonl", action.name)))
}

pub fn keep_beating(file: &Path, process: &str) -> io::Result<!> {
    let mut file = File::options().append(true).open(file)?;
    loop {
        let beat = serde_json::to_string(&Beat { process: process.to_owned(), unix_ms: wall_ms() })?;
        file.write_all((beat + "\n").as_bytes())?;
        thread::sleep(EVERY);
    }
}

pub fn is_recent(file: &Path) -> bool {
    let last = fs::metadata(file).ok().filter(|it| it.len() > 0).and_then(|it| it.modified().ok());
    last.is_some_and(|last| last.elapsed().unwrap_or_default() < SILENCE)
}

/// A worker takes no calls, so each of a scenario's only looks whether it runs.
pub fn ending(runs: bool) -> Ending {
    if runs { (Outcome::Answered, String::new()) } else { (Outcome::Refused, "no worker runs".to_owned()) }
}
