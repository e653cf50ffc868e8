//! OpenWhisk's contract beyond single-file actions, over HTTP as its clients speak it.

pub(crate) mod archives;
mod commands;
mod entities;
mod fixtures;
mod http;
mod packages;
mod payloads;
mod runtimes;
mod sequences;
mod web;
mod web_client;
