//! What chaos runs on real agents and in the simulator share: one description before a run, and one report after it.
//!
//! | module | job |
//! | --- | --- |
//! | [`scenario`], [`fault`] | the description of a run |
//! | [`validate`], [`generate`], [`examples`] | its problems; one from a seed; those that ship |
//! | [`load`] | its calls, drawn or from a trace |
//! | [`stream`], [`counter`] | both ends of a call that is a stream, or a write |
//! | [`beats`] | the signs of life of a worker or another single service |
//! | [`table`] | the part of its faults that a node applies itself |
//! | [`timetable`], [`rest`] | when its faults begin and end; how long it waits for work that outlasts the calls |
//! | [`evidence`] | what a run leaves in its folder |
//! | [`checks`], [`counterexample`] | the verdicts, and the events behind a violation |
//! | [`caveats`], [`host`] | where a run left the protocol's assumptions; whether its host kept up |
//! | [`figures`], `lanes` | what the run measured, and each container's life |
//! | [`report`], `timeline`, `page` | all of that as files and as a page |
//! | [`experiment`], [`shrink`] | many runs side by side; the faults that a failure needs |

pub mod beats;
pub mod caveats;
pub mod checks;
pub mod counter;
pub mod counterexample;
pub mod evidence;
pub mod examples;
pub mod experiment;
pub mod fault;
pub mod figures;
pub mod generate;
pub mod host;
mod lanes;
pub mod load;
mod page;
pub mod report;
pub mod rest;
pub mod scenario;
pub mod schedule;
pub mod shrink;
pub mod stream;
pub mod table;
mod timeline;
pub mod timetable;
pub mod validate;
