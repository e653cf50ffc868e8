//! Chaos runs on real agents. The crate `embermesh-chaos` describes and judges them.
//!
//! `command`, `sweep` and `shrink` are the commands, and `plan` makes a scenario of their options. `run` executes it on
//! a `testbed`, such as a `running` mesh: `traffic` and `services` make the calls, and `nemesis` injects the faults,
//! with `containers`, `disk` and `hold`. `rest` waits for the work that outlasts the calls.

pub(crate) mod command;
mod containers;
mod disk;
mod hold;
mod leftovers;
mod nemesis;
mod plan;
mod progress;
mod rest;
mod run;
mod running;
pub(crate) mod services;
pub(crate) mod shrink;
mod simulator;
pub(crate) mod sweep;
mod testbed;
pub(crate) mod traffic;
mod trial;

pub use hold::Hold;
pub use run::run_scenario;
pub use testbed::{Effect, Testbed};
pub use traffic::TrafficHandle;

pub(crate) use hold::{HOLD, hold};
