//! A start whose container would retire as soon as it is ready gives way at once.
//!
//! It may hang for the very reason that a new secret or revision mends, and it holds the service's volume and permit meanwhile.

use crate::container::{Container, Lifecycle};
use crate::node::action::Actions;
use crate::node::deployments::trials::Trial;
use crate::node::membership::drain::Drain;
use crate::output::EndCause;

/// Whether a container that is to retire is removed while it still loads. One that the engine creates is asked about afterwards.
pub(super) fn ends_while_loading(container: &Container, actions: &Actions, drain: &Drain) -> bool {
    if container.state() != Lifecycle::Initializing {
        return false;
    }
    match actions.get(&container.action).and_then(|action| action.trial) {
        // A migration must not be cut off.
        Some(Trial::Releasing) => false,
        // Somebody waits for the verdict, which holds wherever the revision runs later.
        Some(Trial::Open | Trial::Passed) => container.ending.cause.0 == Some(EndCause::SecretChanged),
        None => actions.is_outdated(container) || (container.is_service() && !drain.is_adoptable(container)),
    }
}

impl Container {
    /// If so, the failure of its start says nothing about its code.
    pub(in crate::node) fn has_given_way(&self) -> bool {
        self.ending.is_revoked && self.state() == Lifecycle::Removing
    }
}
