//! An `embermesh` whose core panics in the middle of a step, when a peer's intent reaches its policy for vetoes.

use std::process::ExitCode;
use std::sync::Arc;

use embermesh_core::policy::{Policies, Veto, VetoPolicy, VetoView};

#[derive(Debug)]
struct Panicking;

impl VetoPolicy for Panicking {
    fn judge(&self, _: &VetoView) -> Option<Veto> {
        panic!("a bug in the policy")
    }
}

fn main() -> ExitCode {
    embermesh::main_with(Policies { veto: Arc::new(Panicking), ..Policies::default() })
}
