//! How the engine's calls are delayed, refused, or left without a known outcome.

use std::time::Duration;

use embermesh_engine::EngineError;
use tokio::time::sleep;

use super::{POLL_EVERY, SimulatedEngine};

/// The slowdown factor of a slow engine.
const SLOW: u64 = 8;

/// The engine's fault mode. It applies to calls that start, initialise, pause, resume or remove, but not to runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EngineMode {
    #[default]
    Healthy,
    /// No call makes progress.
    Stalled,
    /// All calls take longer.
    Slow,
    /// Half of the calls are refused.
    Failing,
    /// Half of the calls end with an unknown outcome.
    Indeterminate,
    /// Like `Slow`, and the host has 2 % of a processor.
    Starved,
}

/// The outcome of a call that the engine has accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Taken {
    pub(super) done: bool,
    /// The caller learns the outcome.
    told: bool,
}

impl Taken {
    pub(super) fn told(self) -> Result<(), EngineError> {
        if self.told { Ok(()) } else { Err(EngineError::Indeterminate("the engine did not say".to_owned())) }
    }
}

impl SimulatedEngine {
    /// Waits while the engine is stalled, then for the call's latency.
    pub(super) async fn take_call(&self, least_ms: u64, most_ms: u64) -> Result<Taken, EngineError> {
        while self.table().mode == EngineMode::Stalled {
            sleep(POLL_EVERY).await;
        }
        let (wait, mode, odd, skips) = {
            let mut table = self.table();
            (table.random.within(least_ms, most_ms), table.mode, table.random.chance(50), table.random.chance(50))
        };
        sleep(Duration::from_millis(if matches!(mode, EngineMode::Slow | EngineMode::Starved) {
            wait * SLOW
        } else {
            wait
        }))
        .await;
        match mode {
            EngineMode::Failing if odd => {
                self.observer.note("engine call refused");
                Err(EngineError::Refused("the engine has no more of it".to_owned()))
            }
            EngineMode::Indeterminate if odd => {
                let what = if skips { "not done" } else { "done" };
                self.observer.note(&format!("engine call indeterminate, {what}"));
                Ok(Taken { done: !skips, told: false })
            }
            _ => Ok(Taken { done: true, told: true }),
        }
    }
}
