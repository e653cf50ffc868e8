//! One simulated container: what it holds, and what it observes of the runs that come.

use std::time::Duration;

use embermesh_engine::service::VolumeSpec;
use embermesh_engine::{EngineEvent, Runtime};
use tokio::sync::{mpsc, watch};

use super::EVENT_BACKLOG;
use super::run::Run;
use crate::simulator::paging::Pages;

const REPORT_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Container {
    pub(super) namespace: String,
    /// Empty for a stem cell.
    pub(super) action: String,
    pub(super) revision: String,
    /// Its runtime and memory size.
    pub(super) kind: (Runtime, u64),
    pub(super) slots: u32,
    /// What it holds when it is paused.
    pub(super) paused_mb: u64,
    pub(super) pages: Pages,
    pub(super) allowance_mb: Option<u64>,
    /// What it was last reported to hold, and when.
    pub(super) reported: (u64, Duration),
    pub(super) ready: bool,
    pub(super) paused: bool,
    pub(super) runs: Vec<Run>,
    /// Each open request to a service has a receiver, by which it sees the container end.
    pub(super) requests: watch::Sender<()>,
    pub(super) volume: Option<VolumeSpec>,
    /// A service gets its variables at its creation, and a function with its code.
    pub(super) is_broken: bool,
    pub(super) has_outlived_agent: bool,
    /// Set for a service from the end of an agent until its next resume. Says whether it was running.
    pub(super) paused_by_absence: Option<bool>,
    /// When its agent first asked for its removal.
    pub(super) doomed_at: Option<Duration>,
    /// Only for a single service.
    pub(super) leased_until: Option<Duration>,
}

impl Container {
    pub(super) fn is_frozen(&self, now: Duration) -> bool {
        self.leased_until.is_some_and(|until| until <= now)
    }

    pub(super) fn is_running(&self, now: Duration) -> bool {
        self.ready && !self.paused && !self.is_frozen(now)
    }

    pub(super) fn held_mb(&self) -> u64 {
        let grows = self.runs.iter().any(|run| run.body.value.grows);
        let wanted_mb = self.paused_mb + if grows { self.kind.1 / 2 } else { 0 };
        wanted_mb.min(self.allowance_mb.unwrap_or(u64::MAX))
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.allowance_mb.is_some_and(|mb| mb < self.kind.1 && self.held_mb() >= mb)
    }

    pub(super) fn report(&mut self, id: &str, now: Duration, events: &mpsc::Sender<EngineEvent>) {
        let held_mb = self.held_mb();
        let (reported_mb, at) = self.reported;
        let is_due = held_mb != reported_mb || (self.is_stalled() && now >= at + REPORT_EVERY);
        // The other half of the channel is kept for deaths.
        if self.allowance_mb.is_some() && is_due && events.capacity() > EVENT_BACKLOG / 2 {
            events.try_send(EngineEvent::Held { id: id.into(), held_mb }).ok();
            self.reported = (held_mb, now);
        }
    }

    /// What is wrong with the run that has just come. `action` is the one that it is meant for, or empty.
    pub(super) fn judge_arrival(&self, id: &str, activation: &str, action: &str) -> Option<String> {
        let running = self.runs.len() + self.requests.receiver_count();
        match self {
            c if running > c.slots as usize => {
                Some(format!("L0_runs_within_slots: {running} runs in {} slots of {id}", c.slots))
            }
            c if c.paused || !c.ready => Some(format!(
                "R1_nothing_begins_on_a_used_container: {activation} came while {id} was paused or not ready"
            )),
            c if !action.is_empty() && action != c.action => {
                Some(format!("S1_container_never_rebound: {id} serves {} and got a call of {}", c.action, action))
            }
            _ => None,
        }
    }
}
