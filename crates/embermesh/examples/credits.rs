//! An `embermesh` with another policy for limits: a namespace pays for its calls by memory and time.
//!
//! ```console
//! $ cargo run --example credits -- agent
//! $ embermesh limits set shop --custom credits=600
//! ```
//!
//! `shop` may then use 600 MB·s a minute. Its other limits hold as they are set.

use std::process::ExitCode;
use std::sync::Arc;

use embermesh_core::policy::{Configured, Entitled, Entitlement, Policies, TenantView};
use embermesh_core::quota::Resource;

#[derive(Debug)]
struct Credits;

impl Entitlement for Credits {
    fn limit(&self, resource: &Resource, view: &TenantView<'_>) -> Option<Entitled> {
        let (configured, spent) = (Configured.limit(resource, view), view.mb_ms_last_minute / 1000);
        match view.limits.numbers.get("x_credits").filter(|_| *resource == Resource::Rate) {
            Some(credits) if spent >= *credits => {
                let reason = format!("it has spent {spent} of its {credits} MB·s in the last minute");
                Some(Entitled { most: 0, reason: Some(reason.into()) })
            }
            // Calls need permits even now, or the home could not stop them later.
            Some(_) => configured.or(Some(Entitled { most: u64::MAX, reason: None })),
            None => configured,
        }
    }
}

fn main() -> ExitCode {
    embermesh::main_with(Policies { entitlement: Arc::new(Credits), ..Policies::default() })
}
