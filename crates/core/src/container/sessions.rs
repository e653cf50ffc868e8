//! Whether clients have sessions in a service's container, as far as their cookies show.

use crate::container::Container;
use crate::time::{Micros, SECOND, Time};

/// A container is taken to have sessions for so long after its last visitor. That is Tomcat's default, and more than PHP's.
pub(crate) const SESSION_US: Micros = 1_800 * SECOND;

#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    /// When the container last began a session, or had a visitor.
    pub(crate) visited_at: Option<Time>,
    /// When a client last came back with its session.
    revisited_at: Option<Time>,
}

impl Container {
    pub(crate) fn has_sessions(&self, now: Time) -> bool {
        self.sessions.0.visited_at.is_some_and(|at| now.since(at) < SESSION_US)
    }

    pub(crate) fn has_used_sessions(&self, now: Time) -> bool {
        self.sessions.0.revisited_at.is_some_and(|at| now.since(at) < SESSION_US)
    }

    pub(crate) fn begin_session(&mut self, now: Time) {
        self.sessions.0.visited_at = Some(now);
        // A peer sends the client's next requests on the lease that it has, where they look like any others.
        if !self.leases().is_empty() {
            self.note_visit(now);
        }
    }

    pub(crate) fn note_visit(&mut self, now: Time) {
        self.sessions.0 = Sessions { visited_at: Some(now), revisited_at: Some(now) };
    }
}
