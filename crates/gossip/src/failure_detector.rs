//! Decides when a peer is down: chitchat's phi accrual detector suspects it, and its heartbeat has stood still for a while.

use std::time::Duration;

use chitchat::FailureDetectorConfig;
use tokio::time::Instant;

use crate::GossipConfig;

const PHI: f64 = 16.0;
const WINDOW: usize = 100;
/// chitchat does not sample heartbeat gaps longer than this many intervals.
const MAX_PAUSE_INTERVALS: u32 = 40;
/// A suspected peer is down when its heartbeat has not risen for this many intervals. The time until chitchat suspects
/// it varies with traffic (measured: 2.4 s in a mesh of three at 250 ms). This minimum guarantees that a two-second
/// stall never marks a node down.
const DOWN_AFTER_INTERVALS: u32 = 10;
/// After this process stalled or chitchat was down, no peer is reported down for this many intervals.
const HOLD_INTERVALS: u32 = 16;
/// A gap of this many intervals between two polls counts as such a pause. After a quicker restart, chitchat hears from
/// all peers again within `DOWN_AFTER_INTERVALS`.
const STALL_INTERVALS: u32 = 4;

pub(super) struct FailureDetector {
    interval: Duration,
    hold_until: Option<Instant>,
    last_look: Option<Instant>,
}

impl FailureDetector {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, hold_until: None, last_look: None }
    }

    /// Notes a poll of chitchat's state.
    pub(super) fn look(&mut self, now: Instant) {
        let last_look = self.last_look.replace(now).unwrap_or(now);
        if now.saturating_duration_since(last_look) > STALL_INTERVALS * self.interval {
            self.hold(now);
        }
    }

    /// Starts a grace period in which no peer is down.
    pub(super) fn hold(&mut self, now: Instant) {
        self.hold_until = Some(now + HOLD_INTERVALS * self.interval);
    }

    /// Judges a peer that chitchat suspects, and whose heartbeat last rose at `risen_at`.
    pub(super) fn is_down(&self, now: Instant, risen_at: Instant) -> bool {
        self.hold_until.is_none_or(|until| now >= until)
            && now.saturating_duration_since(risen_at) >= DOWN_AFTER_INTERVALS * self.interval
    }
}

/// When chitchat suspects a peer.
pub(super) fn suspicion(config: &GossipConfig) -> FailureDetectorConfig {
    let max_pause = MAX_PAUSE_INTERVALS * config.interval;
    FailureDetectorConfig::new(PHI, WINDOW, max_pause, config.interval, config.dead_node_grace)
}
