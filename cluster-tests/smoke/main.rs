//! Real agents at each main job, and the checks of the docs and the layout. `cargo test --workspace` runs them.
#![allow(clippy::unwrap_used)]

mod chaos;
mod dependencies;
mod docs;
mod forming;
mod intents;
mod services;
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
#[path = "../support/mod.rs"]
mod support;
#[allow(dead_code, reason = "each target uses its own part of it")]
#[path = "../chaos/tool.rs"]
mod tool;
