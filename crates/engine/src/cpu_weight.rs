//! A container's share of a busy processor. It follows its memory limit. Services that are starting compete as one, so that
//! a wave of starts leaves the warm containers their time.

use std::path::PathBuf;

use parking_lot::Mutex;

use crate::cgroup::{Version, write};

/// The highest `cpu.weight`. An ordinary process has 100.
pub(crate) const MOST_WEIGHT: u64 = 10_000;

/// In v1's unit. OpenWhisk's default memory gets that of one ordinary process.
pub(crate) fn cpu_shares(memory_mb: u64) -> u64 {
    memory_mb.saturating_mul(1024 / 256).clamp(2, 262_144)
}

/// The processor's controller of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CpuWeight {
    pub(crate) folder: PathBuf,
    pub(crate) version: Version,
    pub(crate) memory_mb: u64,
}

/// The services of an engine that are starting.
#[derive(Debug, Default)]
pub(crate) struct Starts(Mutex<Vec<CpuWeight>>);

/// A service counts as starting while this lives.
pub(crate) struct Start<'s> {
    starts: &'s Starts,
    own: CpuWeight,
}

impl CpuWeight {
    /// A v2 cgroup lacks the file where the controller is not delegated.
    pub(crate) fn set(&self, divisor: usize) {
        let shares = cpu_shares(self.memory_mb / divisor as u64);
        match self.version {
            Version::V1 => write(&self.folder.join("cpu.shares"), shares).ok(),
            Version::V2 => write(&self.folder.join("cpu.weight"), (shares * 100 / 1024).clamp(1, MOST_WEIGHT)).ok(),
        };
    }
}

impl Starts {
    pub(crate) fn begin(&self, own: CpuWeight) -> Start<'_> {
        let mut all = self.0.lock();
        all.push(own.clone());
        all.iter().for_each(|weight| weight.set(all.len()));
        Start { starts: self, own }
    }
}

impl Drop for Start<'_> {
    fn drop(&mut self) {
        let mut all = self.starts.0.lock();
        all.retain(|weight| *weight != self.own);
        all.iter().for_each(|weight| weight.set(all.len()));
        self.own.set(1);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn services_share_one_weight_while_they_start_and_have_their_own_afterwards() {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let files = folders.each_ref().map(|folder| folder.path().join("cpu.weight"));
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        let weights = || files.each_ref().map(|file| fs::read_to_string(file).unwrap());
        let starts = Starts::default();
        let [first, _second] = folders.each_ref().map(|folder| {
            starts.begin(CpuWeight { folder: folder.path().to_owned(), version: Version::V2, memory_mb: 256 })
        });
        assert_eq!(weights(), ["50", "50"]);
        drop(first);
        assert_eq!(weights(), ["100", "100"]);
    }
}
