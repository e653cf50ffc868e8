//! Meshes of real agents under injected faults and constant traffic. The evidence comes from the actions: which
//! activations ran where, and how many at once.
#![allow(clippy::unwrap_used)]

mod clocks;
mod engines;
mod files;
mod namespaces;
mod partitions;
mod refusals;
#[allow(dead_code, unused_imports, reason = "each target uses its own part of it")]
#[path = "../support/mod.rs"]
mod support;
mod traffic;

use embermesh::chaos::random_seed;

use support::faults::{cut, faults, heal};
use support::{Mesh, Plan};

/// A mesh with fault injection. `EMBERMESH_FAULT_SEED` repeats the random loss of datagrams.
fn breakable(count: usize) -> Mesh {
    let given = std::env::var("EMBERMESH_FAULT_SEED").ok();
    let seed = given.unwrap_or_else(|| random_seed().to_string());
    eprintln!("EMBERMESH_FAULT_SEED={seed}");
    Plan::nodes(count).arg("--enable-fault-injection").arg("--fault-seed").arg(&seed).start()
}
