//! Tests of the whole program, in one binary: it is linked once, and its tests wait side by side. `.ci/run` runs them.
#![allow(clippy::unwrap_used)]

mod bad_input;
mod chaos;
mod demo;
mod deploy;
mod docker;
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
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
mod support;
mod tenants;
