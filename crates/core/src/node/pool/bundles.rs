//! Starts that wait for large code. The fetch is kept out of the action's price; `views::hosts` estimates it for each node.

use crate::container::{Container, Lifecycle};
use crate::node::Node;
use crate::output::{Output, TrialLapse};
use crate::time::Time;

impl Node {
    pub(in crate::node) fn handle_code_awaited(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number).filter(|c| c.state() == Lifecycle::Starting) else {
            return self.emit(Output::AbandonStart { container: number });
        };
        // The next claim may start in its place.
        self.env.memory_moved |= !std::mem::replace(&mut container.start.awaits_code, true);
        let name = container.action.clone();
        self.trials.renew(&name, self.now);
        if self.is_outdated(number) || self.drains(&name) {
            self.fail_container(number);
            self.emit(Output::AbandonStart { container: number });
        }
        if self.drains(&name) {
            self.lapse_trial(&name, TrialLapse::NodeGoes);
        }
    }
}

impl Container {
    /// The code has arrived. The start begins anew, so that its price is that of later starts.
    pub(in crate::node) fn note_code(&mut self, now: Time) {
        if self.state() == Lifecycle::Starting {
            self.start.awaits_code = false;
            self.since = now;
            self.start.began_at = now - self.start.head_start_us.0;
        }
    }
}
