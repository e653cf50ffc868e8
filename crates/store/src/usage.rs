//! Keeps who used what at this node: a JSON file for each minute, hour and day in which anything was used.
//!
//! All three series get every figure, and a question reads the finest that reaches back far enough. So nothing is ever moved
//! between files, and a crash counts nothing twice.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use embermesh_host::data_dir::{sync_folder_of, write_durably};
use embermesh_types::tenant_api::Usage;

pub const MINUTE_MS: u64 = 60_000;
/// The name of a series, the length of its periods, and how many of them are kept.
const SERIES: [(&str, u64, u64); 3] =
    [("minute", MINUTE_MS, 65), ("hour", 60 * MINUTE_MS, 50), ("day", 1440 * MINUTE_MS, 100)];

/// All calls block.
#[derive(Debug)]
pub struct UsageFiles {
    folder: PathBuf,
    /// By series: what could not be written yet.
    unwritten: [Usage; 3],
}

impl UsageFiles {
    pub fn new(folder: PathBuf) -> Self {
        Self { folder, unwritten: Default::default() }
    }

    /// Adds to the periods of that Unix time. After an error, the next call adds what is missing to its own.
    pub fn add(&mut self, at_ms: u64, usage: &Usage) -> io::Result<()> {
        self.unwritten.iter_mut().for_each(|unwritten| unwritten.add(usage));
        for ((series, length_ms, kept), unwritten) in SERIES.into_iter().zip(&mut self.unwritten) {
            if *unwritten == Usage::default() {
                continue;
            }
            if !self.folder.is_dir() {
                DirBuilder::new().mode(0o700).create(&self.folder).and_then(|()| sync_folder_of(&self.folder))?;
            }
            let file = self.folder.join(format!("{series}-{}.json", at_ms / length_ms));
            let mut sum = read(&file)?;
            sum.add(unwritten);
            write_durably(&file, &serde_json::to_vec(&sum)?)?;
            *unwritten = Usage::default();
            // By their number, so that a clock that jumps ahead removes nothing.
            periods(&self.folder, series)?
                .iter()
                .rev()
                .skip(kept as usize)
                .try_for_each(|(_, old)| fs::remove_file(old))?;
        }
        Ok(())
    }

    /// The sum from the beginning of the period that has `since_ms`.
    pub fn since(&self, since_ms: u64, now_ms: u64) -> io::Result<Usage> {
        let oldest = |(_, length_ms, kept): (&str, u64, u64)| (now_ms / length_ms).saturating_sub(kept - 1) * length_ms;
        let finest = SERIES.into_iter().position(|series| oldest(series) <= since_ms).unwrap_or(SERIES.len() - 1);
        let (series, length_ms, _) = SERIES[finest];
        let first = since_ms.max(oldest(SERIES[finest])) / length_ms;
        let mut sum = Usage { since_ms: first * length_ms, ..self.unwritten[finest].clone() };
        for (_, file) in periods(&self.folder, series)?.iter().filter(|(period, _)| *period >= first) {
            sum.add(&read(file)?);
        }
        Ok(sum)
    }
}

/// The files of a series with the numbers of their periods, oldest first.
fn periods(folder: &Path, series: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.flatten(),
    };
    let number = |name: &str| name.strip_prefix(series)?.strip_circumfix('-', ".json")?.parse().ok();
    let mut found: Vec<_> =
        entries.filter_map(|entry| Some((number(entry.file_name().to_str()?)?, entry.path()))).collect();
    found.sort_unstable();
    Ok(found)
}

fn read(file: &Path) -> io::Result<Usage> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Usage::default()),
        json => serde_json::from_slice(&json?)
            .map_err(|error| io::Error::other(format!("{} is damaged ({error}): remove it", file.display()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_types::tenant_api::Used;

    use super::*;

    const HOUR_MS: u64 = 60 * MINUTE_MS;

    fn one_call() -> Usage {
        Usage { namespaces: [("shop".to_owned(), Used { calls: 1, ..Used::default() })].into(), ..Usage::default() }
    }

    #[test]
    fn a_question_gets_the_finest_periods_that_reach_back_to_it() {
        let folder = tempfile::tempdir().unwrap();
        let mut files = UsageFiles::new(folder.path().join("usage"));
        (1..=72).for_each(|hour| files.add(hour * HOUR_MS, &one_call()).unwrap());
        let (files, now_ms) = (UsageFiles::new(files.folder), 72 * HOUR_MS + 5);
        let calls =
            |since_ms| files.since(since_ms, now_ms).map(|sum| (sum.since_ms, sum.namespaces["shop"].calls)).unwrap();
        assert_eq!(calls(now_ms - 30 * MINUTE_MS), (72 * HOUR_MS - 30 * MINUTE_MS, 1));
        assert_eq!(calls(now_ms - 150 * MINUTE_MS), (69 * HOUR_MS, 4));
        assert_eq!(calls(3 * HOUR_MS), (0, 72));
        assert_eq!(fs::read_dir(&files.folder).unwrap().count(), 65 + 50 + 4);
    }

    #[test]
    fn what_could_not_be_written_is_counted_once_and_written_later() {
        let folder = tempfile::tempdir().unwrap();
        let (mut files, obstacle) = (UsageFiles::new(folder.path().to_owned()), folder.path().join("hour-0.json"));
        fs::write(&obstacle, "rubbish").unwrap();
        assert!(files.add(0, &one_call()).unwrap_err().to_string().contains("hour-0.json is damaged"));
        fs::remove_file(obstacle).unwrap();
        files.add(0, &one_call()).unwrap();
        for now_ms in [0, 5 * HOUR_MS, 500 * HOUR_MS] {
            assert_eq!(files.since(0, now_ms).unwrap().namespaces["shop"].calls, 2);
        }
    }
}
