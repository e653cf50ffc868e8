//! An `embermesh` with another policy for vetoes: a node defends only an action's last copy, and that for long.
//!
//! A chaos run starts its agents from its own program, so these commands try the policy against the default:
//!
//! ```console
//! $ embermesh chaos example vetoes vetoes.toml
//! $ embermesh chaos run --scenario vetoes.toml --report default
//! $ cargo run --example last_copy -- chaos run --scenario vetoes.toml --report last-copy
//! $ embermesh chaos compare default last-copy
//! ```

use std::process::ExitCode;
use std::sync::Arc;

use embermesh_core::policy::{Policies, Veto, VetoPolicy, VetoReason, VetoView};

#[derive(Debug)]
struct LastCopy;

impl VetoPolicy for LastCopy {
    fn judge(&self, view: &VetoView) -> Option<Veto> {
        (view.last_copy && view.gap.is_some()).then_some(Veto { hold_us: view.max_hold_us, reason: VetoReason::Policy })
    }
}

fn main() -> ExitCode {
    embermesh::main_with(Policies { veto: Arc::new(LastCopy), ..Policies::default() })
}
