//! OpenWhisk's contract beyond single-file actions, over HTTP as its clients speak it.
#![allow(clippy::unwrap_used)]

mod archives;
mod commands;
mod entities;
mod fixtures;
mod packages;
mod runtimes;
mod sequences;
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
#[path = "../support/mod.rs"]
mod support;
mod web;
mod web_client;
