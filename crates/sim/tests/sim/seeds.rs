//! Plays seeds of the simulator, each in a process of its own.

use std::path::PathBuf;
use std::time::Duration;

use embermesh_sim::simulator::{Campaign, Mode, Summary};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_embermesh-sim");

pub(crate) fn campaign(mode: Mode) -> Campaign {
    Campaign {
        program: PathBuf::from(PROGRAM),
        mode,
        nodes: None,
        length: Duration::from_secs(12),
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
        enough: 3,
        mutation: None,
    }
}

pub(crate) fn all_hold(mode: Mode, seeds: impl IntoIterator<Item = u64, IntoIter: Send>) -> Summary {
    let campaign = campaign(mode);
    let summary = campaign.run(seeds.into_iter(), None, |_, _, _| {}).unwrap();
    let failed = summary.failures.iter().map(|(seed, why)| format!("{why}\n{}\n", campaign.reproduction(*seed, None)));
    assert!(summary.failures.is_empty(), "{}", failed.collect::<String>());
    println!("{mode:?}: {} seeds, {:.0} times real time in one process", summary.seeds, summary.speed());
    summary
}
