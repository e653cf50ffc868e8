//! State-space reductions that lose no behaviour. `Setting::unreduced` turns them off. A test checks that the small
//! configurations then reach the same goals and satisfy the same invariants.
//!
//! - **Finished requests are forgotten.** A host *asks no more* once it has no activation left to accept, none pending,
//!   and no request in flight. No request from it, or duplicate of one, will arrive again. So owners forget their
//!   responses to it, its runs and the time of its last request. The judge forgets its activations, which have all
//!   ended. Leases, fences, containers and rounds stay.
//! - **Intents are not sent to hosts that can't veto.** A host that asks no more and holds no lease never vetoes,
//!   unless its policy vetoes everything. An intent would change only its list of intents, which no other node sees.
//! - **Symmetric paths are skipped.** Identical peers differ only in name, so each path has a mirror image. Names
//!   decide only an action's home, which matters for starting containers, and no peer has room for one. So only the
//!   path on which the first peer accepts an activation first is explored.

use embermesh_core::Input;

use super::network::{Envelope, Message};
use super::setting::Setting;
use super::state::State;

/// Whether a host may still send requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Requesting,
    Finished,
    /// The host sends no more requests and no vetoes.
    Silent,
}

/// Which reductions are enabled.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reductions {
    forgets: bool,
    /// The two peers differ only in their names.
    symmetric: bool,
}

impl Reductions {
    pub(super) fn of(setting: &Setting) -> Self {
        let symmetric = setting.nodes == 3
            && setting.invokes[0] == 0
            && setting.invokes[1] == setting.invokes[2]
            && setting.rates[1] == setting.rates[2];
        // An heir has a copy of its own, for which it may veto without any request.
        Self { forgets: !setting.unreduced && !setting.offers, symmetric: symmetric && !setting.unreduced }
    }
}

impl State {
    /// Whether accepting an activation at `host` now is symmetric to accepting it at the other peer.
    pub(super) fn is_mirrored(&self, host: usize) -> bool {
        self.reductions.symmetric && host == 2 && self.invoked[1] == 0
    }

    /// Drops state that will never be read again. Called after each move.
    pub(super) fn prune(&mut self) {
        if !self.reductions.forgets {
            return;
        }
        for host in 0..self.hosts.len() {
            if self.activity[host] == Activity::Requesting && self.asks_no_more(host) {
                self.activity[host] = Activity::Finished;
                self.forget_asker(host);
            }
            if self.activity[host] == Activity::Finished && self.is_silent(host) {
                self.activity[host] = Activity::Silent;
                if let Some(node) = &mut self.hosts[host].node {
                    node.forget_heard();
                }
            }
        }
        if self.activity.contains(&Activity::Silent) {
            let activity = self.activity;
            let intent =
                |envelope: &Envelope| matches!(*envelope.message, Message::OneWay(Input::IntentReceived { .. }));
            self.in_flight.retain(|envelope| activity[envelope.to] != Activity::Silent || !intent(envelope));
        }
    }

    fn asks_no_more(&self, host: usize) -> bool {
        let here = &self.hosts[host];
        let calls = |envelope: &Envelope| match &*envelope.message {
            Message::Call { request, .. } | Message::Reply { request, .. } => request.holder == here.id,
            Message::OneWay(_) => false,
        };
        self.invokes[host] == 0
            && here.node.as_ref().is_some_and(|node| !node.activations().has_own_requests())
            && !self.in_flight.iter().any(calls)
            && self.hosts.iter().all(|owner| {
                owner.driver.parked.iter().all(|request| request.holder != here.id)
                    && owner.driver.runs.values().all(|run| run.request.holder != here.id || run.ended.is_some())
                    && owner.node.as_ref().is_none_or(|node| !node.activations().keeps_waiting(&here.id))
            })
    }

    fn is_silent(&self, host: usize) -> bool {
        let here = &self.hosts[host];
        !here.always_vetoes && here.node.as_ref().is_some_and(|node| node.inventory().held_leases().next().is_none())
    }

    fn forget_asker(&mut self, host: usize) {
        let id = self.hosts[host].id.clone();
        for owner in &mut self.hosts {
            owner.driver.runs.retain(|_, run| run.request.holder != id);
            if let Some(node) = &mut owner.node {
                node.forget_asker(&id);
            }
        }
        self.judge.forget_asker(&id);
    }
}
