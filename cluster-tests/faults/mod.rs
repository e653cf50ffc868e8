//! Meshes of real agents under injected faults and constant traffic. The evidence comes from the actions: which
//! activations ran where, and how many at once.

mod clocks;
mod conflicts;
mod damage;
mod downloads;
mod engines;
mod files;
mod namespaces;
mod partitions;
mod power_cuts;
mod refusals;
mod sickness;
mod traffic;

use crate::support::faults::{cut, faults, heal};
use crate::support::{Mesh, Plan};

/// A mesh with fault injection. `EMBERMESH_FAULT_SEED` decides which datagrams are lost.
fn breakable(count: usize) -> Mesh {
    let seed = std::env::var("EMBERMESH_FAULT_SEED").unwrap_or_else(|_| "1".to_owned());
    Plan::nodes(count).arg("--enable-fault-injection").arg("--fault-seed").arg(&seed).start()
}
