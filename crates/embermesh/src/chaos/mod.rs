//! Chaos runs: a temporary mesh of real agents under traffic and faults, and the checks of the result.
//! `embermesh chaos run` (`command`) and the `nemesis` cluster test both use this module, each with its own `testbed`.
//!
//! A `scenario` describes a run. `generate` derives one from a seed, and `validate` rejects an impossible one. `run`
//! executes it: `traffic` makes the calls and `nemesis` injects the faults, with `containers`, `disk` and `hold`. The
//! observations go into a `report` folder as `evidence`. `checks` judges that folder and `timeline` draws it.

mod checks;
mod command;
mod containers;
mod disk;
mod evidence;
mod fault;
pub mod generate;
mod hold;
mod leftovers;
mod nemesis;
mod progress;
mod report;
mod run;
pub mod scenario;
mod testbed;
mod timeline;
mod traffic;
mod validate;

pub use checks::{Check, Verdict};
pub use hold::Hold;
pub use report::Report;
pub use run::run_scenario;
pub use testbed::{Effect, Testbed};
pub use traffic::TrafficHandle;

pub(crate) use checks::of_histories;
pub(crate) use command::{check, print_verdicts, run};
pub(crate) use hold::{HOLD, hold};
