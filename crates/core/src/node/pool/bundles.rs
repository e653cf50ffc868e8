//! Starts that wait for large code, and how much of it this node lacks. The fetch is kept out of the action's price;
//! `views::hosts` estimates it for each node.

use crate::container::Lifecycle;
use crate::node::Node;
use crate::node::views::bundle_key;
use crate::output::{Output, TrialLapse};

/// Beyond so many bundles, this node guesses for itself as for a peer.
const MOST_MEASURED: usize = 4096;

impl Node {
    pub(in crate::node) fn handle_bundle_measured(&mut self, namespace: &str, hash: &str, missing_bytes: u64) {
        self.env.missing_bytes.insert(bundle_key(namespace, hash), missing_bytes);
        if self.env.missing_bytes.len() > MOST_MEASURED {
            self.env.missing_bytes.pop_first();
        }
    }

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

    /// The start begins anew, so that its price is that of later starts.
    pub(in crate::node) fn handle_code_arrived(&mut self, number: u64) {
        let Some(container) = self.pool.get_mut(number).filter(|c| c.state() == Lifecycle::Starting) else { return };
        container.start.awaits_code = false;
        container.since = self.now;
        container.start.began_at = self.now - container.start.head_start_us.0;
    }
}
