//! How long a start, a resume, a wake or a run takes.

use crate::config::Config;
use crate::container::{Container, Lifecycle, STUCK_CALL_US};
use crate::estimates::Estimates;
use crate::node::action::{Action, Actions};
use crate::parts::pool::ContainerPool;
use crate::policy::holding_pays;
use crate::price::{FIRST_START_US, MOST_START_US, Prices};
use crate::time::{Micros, SECOND, Time};

/// A start, pause or resume is overdue after this many times the action's start time.
const OVERDUE_STARTS: u64 = 4;
/// No start is overdue sooner than this.
const LEAST_OVERDUE_US: Micros = 2 * SECOND;

#[derive(Clone, Copy)]
pub(in crate::node) struct Costs<'n> {
    pub(in crate::node) now: Time,
    pub(in crate::node) cfg: &'n Config,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) prices: &'n Prices,
    pub(in crate::node) estimates: &'n Estimates,
}

impl Costs<'_> {
    /// Until its first start has ended, a revision costs what the last one did, or what that start has taken so far.
    pub(in crate::node) fn start_us(&self, action: &Action) -> Micros {
        let start_us = self.prices.get(action.price_key).map_or(FIRST_START_US, |price| price.start_us);
        if self.is_priced(action) {
            return start_us;
        }
        let loading = action.current(self.pool).find(|(_, container)| container.state() == Lifecycle::Initializing);
        let so_far_us = loading.map_or(0, |(_, container)| self.now.since(container.since));
        start_us.max(so_far_us).max(action.loaded_at_peer_us.0).min(MOST_START_US)
    }

    pub(in crate::node) fn is_priced(&self, action: &Action) -> bool {
        self.prices.is_measured(action.price_key, action.priced_revision())
    }

    /// Whether a start outlasts gossip and a round of vetoes, so that planning it with the peers pays.
    pub(in crate::node) fn is_slow(&self, action: &Action) -> bool {
        self.start_us(action) >= self.cfg.slow_start_us
    }

    pub(in crate::node) fn resume_us(&self, action: &Action) -> Micros {
        self.prices.get(action.price_key).unwrap_or_default().resume_within(self.start_us(action))
    }

    /// How many runs the revision's containers have shown to work on at once, if that is fewer than their slots.
    pub(in crate::node) fn capacity(&self, action: &Action) -> Option<u32> {
        if action.spec.concurrency == 1 {
            return None;
        }
        let capacity = self.prices.get(action.price_key)?.capacity;
        ((1..action.spec.concurrency).contains(&capacity) && self.is_priced(action)).then_some(capacity)
    }

    /// The open slots that one more container would add.
    pub(in crate::node) fn slots(&self, action: &Action) -> u32 {
        self.capacity(action).unwrap_or(action.spec.concurrency)
    }

    /// The mean run time as seen here, or else by the mesh; 0 before the first run.
    pub(in crate::node) fn run_us(&self, action: &Action) -> Micros {
        // Only an owner can tell a run's work from its wait inside the container.
        if self.capacity(action).is_some() {
            return self.prices.get(action.price_key).map_or(0, |price| price.run_us);
        }
        let quoted = || {
            let price = self.prices.get(action.price_key)?;
            self.is_slow(action).then_some(price.run_us)
        };
        self.estimates.service(&action.spec.action).or_else(quoted).unwrap_or(0)
    }

    /// What a call is assumed to pay for a sleeper of that size: a tenth of a slow start, and another for each 200 MB.
    pub(in crate::node) fn wake_us(&self, mb: u64) -> Micros {
        self.cfg.slow_start_us * (200 + mb) / 2_000
    }

    /// Whether a container will have slots soon. An engine that hangs in a pause or a resume is not waited for.
    pub(in crate::node) fn is_under_way(&self, container: &Container) -> bool {
        match container.state() {
            Lifecycle::Starting | Lifecycle::Initializing => true,
            Lifecycle::Adopting => container.is_adopted_soon(),
            Lifecycle::Pausing | Lifecycle::Resuming => {
                let start_us = self.actions.get(&container.action).map_or(0, |action| self.start_us(action));
                self.now.since(container.since) < overdue_after(start_us).min(STUCK_CALL_US)
            }
            _ => false,
        }
    }

    pub(in crate::node) fn loads_in_time(&self, container: &Container) -> bool {
        let start_us = self.actions.get(&container.action).map_or(0, |action| self.start_us(action));
        self.now.since(container.since) < overdue_after(start_us)
    }

    /// When the next own container will be ready. One that is late may need a quarter of its start more.
    pub(in crate::node) fn ready_in_us(&self, action: &Action) -> Micros {
        let start_us = self.start_us(action);
        let left_us = |c: &Container| start_us.checked_sub(self.now.since(c.start.began_at)).unwrap_or(start_us / 4);
        let coming = action.current(self.pool).filter(|(_, c)| self.is_under_way(c) || c.state() == Lifecycle::Paused);
        coming.map(|(_, c)| if c.is_starting() { left_us(c) } else { 0 }).min().unwrap_or(start_us)
    }

    /// An estimate of the rest of a container's start and runs. What has overrun is expected to take as long again.
    pub(in crate::node) fn busy_for_us(&self, container: &Container) -> Micros {
        if container.streams() > 0 {
            return self.cfg.stream_grace_us;
        }
        let run_us = self.estimates.service(&container.action).unwrap_or(0);
        let (since, takes_us) = match container.state() {
            Lifecycle::Starting | Lifecycle::Initializing => {
                let start_us = self.actions.get(&container.action).map_or(0, |action| self.start_us(action));
                (container.start.began_at, start_us + run_us)
            }
            _ => (container.busy_since().unwrap_or(self.now), run_us),
        };
        let age_us = self.now.since(since);
        takes_us.checked_sub(age_us).unwrap_or(age_us)
    }

    /// Whether one of the action's own containers should stay for an expected call.
    pub(in crate::node) fn holds_for_forecast(&self, action: &Action) -> bool {
        action
            .forecast
            .next()
            .is_some_and(|(at, _)| action.forecast.keeps_one || holding_pays(at.since(self.now), self.start_us(action)))
    }

    /// Whether the action's containers get successors at a drain or a deployment.
    pub(in crate::node) fn gets_successors(&self, action: &Action) -> bool {
        self.is_slow(action) || action.spec.constraints.min_warm > 0
    }
}

/// When to stop counting on a start, pause or resume. On a busy machine each may take several times its estimate.
pub(in crate::node) fn overdue_after(start_us: Micros) -> Micros {
    start_us.saturating_mul(OVERDUE_STARTS).max(LEAST_OVERDUE_US)
}
