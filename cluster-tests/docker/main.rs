//! Real agents on a real Docker engine. The evidence comes from the actions' responses and from Docker.
//!
//! Without an engine each test says SKIPPED, unless EMBERMESH_REQUIRE_DOCKER is 1.
#![allow(clippy::unwrap_used)]

mod adoption;
mod agents;
mod disks;
mod engine;
mod failures;
mod images;
mod interference;
mod notes;
mod partitions;
mod promises;
mod restarts;
mod reuse;
mod settling;
mod skipping;
mod stock;
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
#[path = "../support/mod.rs"]
mod support;
mod unprivileged;
