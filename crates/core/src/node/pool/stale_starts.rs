//! A start that is out of date gives way at once.
//!
//! It may hang for the very reason that a new secret or revision mends, and it holds the service's volume and permit meanwhile.
//! A drain or a lost permit mends nothing, so it lets a start end, which may be setting its data up.

use crate::container::{Container, Lifecycle};
use crate::node::action::Actions;
use crate::node::deployments::trials::Trial;
use crate::output::EndCause;

/// Whether a container that is to retire is removed while it still loads. One that the engine creates is asked about afterwards.
pub(super) fn ends_while_loading(container: &Container, actions: &Actions) -> bool {
    if container.state() != Lifecycle::Initializing {
        return false;
    }
    let Some(action) = actions.get(&container.action) else { return false };
    let has_old_values = matches!(container.ending.cause.0, Some(EndCause::SecretChanged | EndCause::VariablesChanged));
    match action.trial {
        // A migration must not be cut off.
        Some(Trial::Releasing) => false,
        Some(Trial::Open | Trial::Passed) => has_old_values,
        None => {
            let switches = action.switch.is_some() && !actions.is_held(&container.action);
            has_old_values || switches || action.deleted || action.spec.revision != container.revision
        }
    }
}

impl Container {
    /// If so, the failure of its start says nothing about its code.
    pub(in crate::node) fn has_given_way(&self) -> bool {
        self.ending.is_revoked && self.state() == Lifecycle::Removing
    }
}
