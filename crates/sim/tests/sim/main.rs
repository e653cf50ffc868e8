//! The property test, the model and the simulations, in one binary.
#![allow(clippy::unwrap_used)]

mod chaos;
mod examples;
mod mesh;
mod model;
mod quota;
mod scale;
mod scenarios;
mod schedule;
mod seeds;
mod simulation;
mod volume;
