//! The protocol's numbers. The defaults are the agent's, except for what describes its host; tests shrink them.

use std::collections::BTreeSet;

use crate::mutations::{Mutation, on};
use crate::placement::Dedication;
use crate::time::{MS, Micros, SECOND};

/// The window of an urgent pause is `urgent_window` divided by this.
const SHORT_WINDOW_DIVISOR: u64 = 10;
/// After an [`Input::Streamed`](crate::Input::Streamed), the driver may leave out further ones for so long.
pub const STREAM_REPORTS_US: Micros = SECOND;

/// Peers remembered, dead ones included.
pub const MOST_PEERS: usize = 2048;

/// What idleness does to the last container of a service. Each variant includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IdleServices {
    Run,
    Pause,
    Remove,
}

/// All durations are in microseconds.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Config {
    /// How long a lease lasts after its grant or its last renewal, as the holder counts it.
    pub ttl_us: Micros,
    /// How much earlier than the ttl the holder stops using a lease.
    pub margin_us: Micros,
    /// How much longer than the ttl the owner accepts runs on it.
    pub grace_us: Micros,
    /// The bound promised on how much clock rates differ, in parts per million.
    pub clock_rate_ppm: u64,
    /// A lease older than this is not renewed.
    pub max_lease_age_us: Micros,
    /// How long peers may veto.
    pub window_us: Micros,
    /// The same for a removal that makes room. A pause that makes room has a tenth of it.
    pub urgent_window_us: Micros,
    /// The longest that one veto holds.
    pub max_hold_us: Micros,
    pub idle_services: IdleServices,
    /// Idle this long, a container is to be paused.
    pub pause_grace_us: Micros,
    /// The same for containers with more than one slot.
    pub concurrent_grace_us: Micros,
    /// Paused this long, a container is to be removed.
    pub idle_timeout_us: Micros,
    /// A last copy that is slow to start stays longer, up to this.
    pub longest_idle_us: Micros,
    /// A start of this length is slow: it is planned with the peers.
    pub slow_start_us: Micros,
    /// A window noticed later than this after its end is opened anew.
    pub gossip_interval_us: Micros,
    /// Most own activations that wait for one action.
    pub queue_per_action: usize,
    /// Most bytes of parameters that wait on this node.
    pub queue_bytes: u64,
    /// The longest an owner holds a Reserve.
    pub max_wait_us: Micros,
    /// The longest a start or resume waits for memory.
    pub max_memory_wait_us: Micros,
    /// The least time that a container serves its backlog before it makes way for an action that has none.
    pub turn_us: Micros,
    /// A stream is cut after so long without a byte.
    pub stream_idle_us: Micros,
    pub stream_max_age_us: Micros,
    /// How long after its last request a service's own work keeps its container.
    pub max_work_us: Micros,
    /// The longest that a stream holds up an update, a drain or another's turn.
    pub stream_grace_us: Micros,
    /// The longest an activation waits before it is refused: longer than a caller waits for a 202.
    /// `max_promise_wait_us` is the limit for a journaled activation.
    pub max_queue_wait_us: Micros,
    pub max_promise_wait_us: Micros,
    /// Memory for containers on this node.
    pub memory_mb: u64,
    /// The engine can stall a container at its allowance, so a running container is charged that and not its limit.
    pub charges_use: bool,
    /// What containers may have in swap, and how much may be written there in a day. 0 means no swap.
    pub swap_mb: u64,
    pub swap_writes_mb: u64,
    /// How much of the memory stem cells may hold while it is free, and the labels of the runtimes that have any.
    pub cells_mb: u64,
    pub cell_runtimes: Vec<&'static str>,
    /// The node has no configured or previously known peer. Until one joins, work that this node can't run has nowhere
    /// to go.
    pub alone: bool,
    /// Engine calls of one sort at a time.
    pub parallel_starts: usize,
    /// Bodies up to this size travel with a reservation.
    pub small_body_bytes: u64,
    /// Answers that an owner keeps for one holder.
    pub answers_per_holder: usize,
    /// Holders whose answers an owner keeps; more than peers that may be live.
    pub holders: usize,
    /// Reserves of peers that wait for one action.
    pub waiting_per_action: usize,
    /// Actions whose adverts one peer may have here, and this node gossips. Further ones are only listed.
    pub adverts_per_peer: usize,
    /// Minimum time between two adverts of one action. An advert of the first free slots is exempt.
    pub advert_interval_us: Micros,
    /// How often a backlog is looked at again.
    pub decide_interval_us: Micros,
    /// How long a node's permits last after the report that renewed them.
    pub permit_ttl_us: Micros,
    pub labels: BTreeSet<String>,
    pub dedication: Option<Dedication>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ttl_us: 5 * SECOND,
            margin_us: 100 * MS,
            grace_us: 200 * MS,
            clock_rate_ppm: 10_000,
            max_lease_age_us: 30 * SECOND,
            window_us: SECOND,
            urgent_window_us: 100 * MS,
            max_hold_us: 30 * SECOND,
            idle_services: IdleServices::Run,
            pause_grace_us: 10 * SECOND,
            concurrent_grace_us: 60 * SECOND,
            idle_timeout_us: 600 * SECOND,
            longest_idle_us: 8 * 3_600 * SECOND,
            slow_start_us: SECOND,
            gossip_interval_us: 250 * MS,
            queue_per_action: 1_000,
            queue_bytes: 256 << 20,
            max_wait_us: SECOND,
            max_memory_wait_us: 10 * SECOND,
            turn_us: 100 * MS,
            stream_idle_us: 300 * SECOND,
            stream_max_age_us: 3_600 * SECOND,
            max_work_us: 3_600 * SECOND,
            stream_grace_us: 20 * SECOND,
            max_queue_wait_us: 65 * SECOND,
            max_promise_wait_us: 2 * 3_600 * SECOND,
            memory_mb: 4096,
            charges_use: false,
            swap_mb: 0,
            swap_writes_mb: 0,
            cells_mb: 0,
            cell_runtimes: Vec::new(),
            alone: false,
            parallel_starts: 4,
            small_body_bytes: 64 << 10,
            answers_per_holder: 4096,
            holders: 4096,
            waiting_per_action: 256,
            adverts_per_peer: 32,
            advert_interval_us: 500 * MS,
            decide_interval_us: 100 * MS,
            permit_ttl_us: 10 * SECOND,
            labels: BTreeSet::new(),
            dedication: None,
        }
    }
}

/// The numbers contradict one another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error(
        "margin + grace is {have_us} µs, but a ttl of {ttl_us} µs with clock rates that differ by up to {ppm} ppm needs at least {need_us} µs: raise the grace or shorten the ttl"
    )]
    LeaseMargins { have_us: Micros, need_us: Micros, ttl_us: Micros, ppm: u64 },
    #[error("the margin ({margin_us} µs) must be shorter than the ttl ({ttl_us} µs)")]
    MarginOverTtl { margin_us: Micros, ttl_us: Micros },
    #[error(
        "the window ({window_us} µs) must be at least three gossip intervals ({need_us} µs), or peers hear of intents too late to veto"
    )]
    ShortWindow { window_us: Micros, need_us: Micros },
    #[error("{0} must be at least 1")]
    Zero(&'static str),
}

impl Config {
    /// margin + grace ≥ 2.1·ρ·ttl, and what else must hold between the numbers.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let need_us = 21 * self.clock_rate_ppm * self.ttl_us / 10_000_000;
        let have_us = self.margin_us + self.grace_us;
        if have_us < need_us {
            return Err(ConfigError::LeaseMargins { have_us, need_us, ttl_us: self.ttl_us, ppm: self.clock_rate_ppm });
        }
        if self.margin_us >= self.ttl_us {
            return Err(ConfigError::MarginOverTtl { margin_us: self.margin_us, ttl_us: self.ttl_us });
        }
        if self.window_us < 3 * self.gossip_interval_us {
            return Err(ConfigError::ShortWindow { window_us: self.window_us, need_us: 3 * self.gossip_interval_us });
        }
        for (value, name) in [
            (self.queue_per_action, "queue_per_action"),
            (self.parallel_starts, "parallel_starts"),
            (self.answers_per_holder, "answers_per_holder"),
            (self.holders, "holders"),
            (self.adverts_per_peer, "adverts_per_peer"),
        ] {
            if value == 0 {
                return Err(ConfigError::Zero(name));
            }
        }
        Ok(())
    }

    /// How long a peer may hold a Reserve. The lease counts from the request, so the wait must leave some of the ttl.
    pub fn longest_wait_us(&self) -> Micros {
        self.max_wait_us.min(self.ttl_us / 2)
    }

    /// The time within which gossip should deliver a change at a peer.
    pub fn news_within_us(&self) -> Micros {
        self.advert_interval_us + 4 * self.gossip_interval_us
    }

    /// The time between two rounds of probes. The driver reports each as [`Input::PeriodBegan`](crate::Input::PeriodBegan).
    pub fn probe_period_us(&self) -> Micros {
        (4 * self.gossip_interval_us).max(400 * MS)
    }

    /// From the first round on an unused container to the last that can follow it: three that are cancelled, each by a
    /// veto or by a lease that nobody uses, and the one with the last word. A spare copy may have become the last one
    /// meanwhile, which is kept paused for longer.
    pub fn rounds_within_us(&self) -> Micros {
        let grace_us = self.pause_grace_us.max(self.concurrent_grace_us);
        4 * self.window_us
            + 3 * (self.max_hold_us + self.ttl_us + self.grace_us + grace_us)
            + self.longest_idle_us.max(self.idle_timeout_us)
            - self.idle_timeout_us / 2
    }

    /// How long a home counts permits after their report: until they have lapsed by the slowest clock.
    pub fn permit_kept_us(&self) -> Micros {
        self.permit_ttl_us + self.permit_ttl_us.saturating_mul(3 * self.clock_rate_ppm) / 1_000_000
    }

    /// The time that keepers get to freeze the containers of single services.
    pub fn freeze_within_us(&self) -> Micros {
        self.permit_ttl_us / 8
    }

    /// How long a new home waits for a member, which may have renewed its permits before it heard of that home.
    pub fn wait_out_us(&self) -> Micros {
        self.permit_kept_us() + self.news_within_us()
    }

    /// How long an action at a limit waits before a busy container gives way to it, and a home for an answer.
    pub fn quota_turn_us(&self) -> Micros {
        10 * self.decide_interval_us
    }

    /// How long an idle container stays unpaused.
    pub fn pause_after_us(&self, slots: u32) -> Micros {
        if slots > 1 { self.concurrent_grace_us } else { self.pause_grace_us }
    }

    /// The window of a pause that makes room. A veto that misses it costs only a resume.
    pub(crate) fn short_window_us(&self) -> Micros {
        self.urgent_window_us.div_ceil(SHORT_WINDOW_DIVISOR)
    }

    /// How long an owner accepts runs after a grant or a renewing run.
    pub(crate) fn accepts_us(&self) -> Micros {
        self.ttl_us + if on(Mutation::NoGrace) { 0 } else { self.grace_us }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn margins_too_small_for_the_promised_clock_rate_are_refused() {
        let config = Config { grace_us: 0, margin_us: 50 * MS, ..Config::default() };
        assert_matches!(config.validate(), Err(ConfigError::LeaseMargins { .. }));
    }

    #[test]
    fn a_window_shorter_than_three_gossip_intervals_is_refused() {
        let config = Config { window_us: 500 * MS, ..Config::default() };
        assert_matches!(config.validate(), Err(ConfigError::ShortWindow { .. }));
    }
}
