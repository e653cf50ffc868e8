//! A service has timers, so one that has lost its last container is *revived*: it starts again without a request, as after a reboot,
//! a crash, a drain or a change of its settings. Such a start takes only free room, and waits while requests do.

use std::cmp::Reverse;

use crate::config::IdleServices;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, NodeId};
use crate::node::membership::drain::Drain;
use crate::node::membership::offers::Offers;
use crate::node::pool::engine::end_cause;
use crate::node::views::{Memory, Starts};
use crate::node::{Action, Node};
use crate::output::EndCause;
use crate::placement::WorkloadKind;
use crate::time::{Micros, SECOND, Time};

/// A container that crashes sooner is left to the next request, which bounds the rate of revivals.
const LEAST_LIFE_US: Micros = 60 * SECOND;
/// The time after a try doubles from this.
const FIRST_RETRY_US: Micros = 5 * SECOND;
const MOST_TRIES: u32 = 8;
/// An evicted service returns once the node's memory divided by this would stay free, or the next visitor would evict it again.
const SPARE_DIVISOR: u64 = 4;

/// The services that wait for their revival, each at most once.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Revivals(Vec<Revival>);

#[derive(Debug, Clone)]
pub(in crate::node) struct Revival {
    action: ActionId,
    used_at: Time,
    due_at: Time,
    tries: u32,
    /// What has to stay free beside it.
    spare_mb: u64,
}

enum Step {
    Forget,
    Wait,
    Start,
    StartAt(NodeId),
}

impl Revivals {
    /// A start that has failed leaves the count of tries as it is.
    pub(in crate::node) fn add(&mut self, revival: Revival) {
        if !self.has(&revival.action) {
            self.0.push(revival);
        }
    }

    /// What made its starts fail may have been mended.
    pub(in crate::node) fn forget_tries(&mut self, action: &ActionId, now: Time) {
        if let Some(revival) = self.0.iter_mut().find(|it| it.action == *action && it.tries > 0) {
            (revival.tries, revival.due_at) = (0, now);
        }
    }

    pub(in crate::node) fn has(&self, action: &ActionId) -> bool {
        self.0.iter().any(|revival| revival.action == *action)
    }

    /// The services that the node's next life should start, the most recently used first.
    pub(in crate::node) fn to_recall(&self, memory: Memory<'_>) -> Vec<ActionId> {
        let is_kept = |(number, container): &(u64, &Container)| {
            let is_halted = container.state() == Lifecycle::Paused && container.work.0.is_halted();
            is_revived(container, memory) && !is_halted && memory.is_last_copy(*number)
        };
        let running = memory.pool.iter().filter(is_kept).map(|(_, it)| (it.idle_since, &it.action));
        let mut all = Vec::from_iter(running.chain(self.0.iter().map(|it| (it.used_at, &it.action))));
        all.sort_by_key(|(used_at, _)| Reverse(*used_at));
        all.into_iter().map(|(_, action)| action.clone()).collect()
    }
}

impl Revival {
    /// It is due when gossip would have shown a container at a peer.
    pub(in crate::node) fn recalled(action: &ActionId, memory: Memory<'_>) -> Self {
        let due_at = memory.now + memory.cfg.news_within_us();
        Self { action: action.clone(), used_at: Time::default(), due_at, tries: 0, spare_mb: 0 }
    }

    /// `None` if the service of a container that has just gone needs no other.
    pub(in crate::node) fn after(container: &Container, drain: &Drain, memory: Memory<'_>) -> Option<Self> {
        use EndCause::*;
        let usual = || Self { used_at: container.idle_since, ..Self::recalled(&container.action, memory) };
        let has_lived = container.start.is_inherited || memory.now.since(container.start.began_at) >= LEAST_LIFE_US;
        match is_revived(container, memory).then(|| end_cause(container, memory.actions, drain))? {
            Drained => Some(Self { due_at: memory.now, ..usual() }),
            Outdated | VolumeNeeded | SecretChanged | VariablesChanged => Some(usual()),
            Evicted => Some(Self { spare_mb: memory.cfg.memory_mb / SPARE_DIVISOR, ..usual() }),
            Broken | Revoked => has_lived.then(usual),
            Idle | Limit | Spread | Operator | Deleted | Duplicate | Released => None,
        }
    }

    fn note_try(&mut self, now: Time) {
        self.due_at = now + (FIRST_RETRY_US << self.tries);
        self.tries += 1;
    }

    fn next_step(&self, action: &Action, is_calm: bool, offers: &Offers, starts: Starts<'_>) -> Step {
        let Starts { now, pool, memory, hosts, copies, .. } = starts;
        let runs_here = action.staying(pool).any(|(_, container)| container.state().is_copy());
        let at_peers = || copies.owners(action).filter(|(peer, _)| hosts.peers.is_serving(peer)).map(|(_, it)| it);
        if action.deleted || runs_here {
            Step::Forget
        } else if now < self.due_at || !action.containers.is_empty() || action.switch.is_some() {
            Step::Wait
        } else if at_peers().any(|advert| advert.has_copy()) || self.tries >= MOST_TRIES {
            Step::Forget
        } else if at_peers().any(|advert| advert.starting > 0) || copies.awaits_container(action) {
            Step::Wait
        } else if starts.drain.is_active() || !hosts.fits(&action.spec) {
            offers.choose_heir(action, |_| true, memory, hosts).map_or(Step::Wait, Step::StartAt)
        } else if is_calm
            && memory.first_allowance_mb(action) + self.spare_mb <= memory.free_mb()
            && starts.may_start(&self.action)
            && action.warmth.declines_until.is_none_or(|until| until <= now)
        {
            Step::Start
        } else {
            Step::Wait
        }
    }
}

impl Node {
    /// Called in each probe period.
    pub(in crate::node) fn review_revivals(&mut self) {
        let mut may_start = !self.env.revivals.0.is_empty() && is_calm(self.memory());
        for mut revival in std::mem::take(&mut self.env.revivals.0) {
            let name = revival.action.clone();
            let step = self.actions.get(&name).map(|it| revival.next_step(it, may_start, &self.offers, self.starts()));
            match step.unwrap_or(Step::Forget) {
                Step::Forget => {
                    self.touch(&name);
                    continue;
                }
                Step::Wait => {}
                Step::Start => {
                    revival.note_try(self.now);
                    self.want_containers(&name, 1);
                    may_start = is_calm(self.memory());
                }
                Step::StartAt(heir) => {
                    revival.note_try(self.now);
                    let allowance_mb = self.memory().first_allowance_mb(&self.actions[&name]);
                    self.offers.note_made(&heir, allowance_mb, self.now, &self.env.cfg);
                    self.send_start_ahead(heir, &name, 1, None);
                }
            }
            self.env.revivals.0.push(revival);
        }
    }
}

/// Workers have their own rule.
fn is_revived(container: &Container, memory: Memory<'_>) -> bool {
    container.workload == WorkloadKind::OnDemand
        && memory.cfg.idle_services < IdleServices::Remove
        && memory.actions.get(&container.action).is_some_and(|action| action.trial.is_none() && !action.deleted)
}

/// Revivals leave half of the parallel starts to visitors. On a node that pages they go one by one.
fn is_calm(memory: Memory<'_>) -> bool {
    let most = if memory.is_overfilled() { 1 } else { memory.cfg.parallel_starts.div_ceil(2) };
    !memory.has_waiting_request() && memory.pool.active().filter(|(_, it)| it.is_starting()).take(most).count() < most
}
