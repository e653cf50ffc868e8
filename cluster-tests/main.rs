//! Tests of the whole program, in one binary: it is linked once, and its tests wait side by side.
#![allow(clippy::unwrap_used)]

mod bad_input;
mod chaos;
mod demo;
mod dependencies;
mod deploy;
mod docker;
mod docs;
mod events;
mod examples;
mod faults;
mod mesh;
mod observe;
mod openapi;
mod openwhisk;
mod secure;
mod services;
mod shipping;
#[allow(dead_code, unused_imports, reason = "the nemesis uses parts of it")]
mod support;
mod tenants;
