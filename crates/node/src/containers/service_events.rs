//! Repeats a service's readiness check, and writes into its log what the node finds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::input::Readiness;
use embermesh_core::output::Event;
use embermesh_engine::{Engine, EngineError};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::LocalContainer;
use super::table::ContainerTable;
use crate::context::Context;

const CHECK_PATIENCE: Duration = Duration::from_secs(10);
/// How long an engine may take to report a death.
const NEWS_OF_DEATH: Duration = Duration::from_secs(2);
/// A container that has waited for so many pages during a check is slow for its host.
const PAGING_FAULTS: u64 = 32;
/// Paging excuses so many checks in a row. A server that hangs may still have timers that touch its memory.
const MOST_EXCUSED: u32 = 12;

/// What the readiness checks of one container have found.
#[derive(Debug, Default)]
pub(super) struct CheckState {
    /// Why it failed its last check.
    obstacle: Mutex<Option<String>>,
    /// The checks that it has left unanswered for paging, since it was last ready.
    excused: AtomicU32,
}

impl LocalContainer {
    pub(crate) fn note_refusal(&self) {
        self.has_refused.store(true, Ordering::Relaxed);
    }

    /// A request may find a program gone before its engine does, and an engine reports no death after a removal has begun.
    pub(super) async fn await_cause_of_end(&self) {
        if self.has_refused.load(Ordering::Relaxed) && timeout(NEWS_OF_DEATH, self.end.wait()).await.is_err() {
            self.end.set("it took no more connections".to_owned()).ok();
        }
    }
}

/// Checks the containers of services when the core asks for that.
pub(crate) struct ReadinessChecks {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) table: Arc<ContainerTable>,
    pub(super) context: Arc<Context>,
}

impl ReadinessChecks {
    pub(super) async fn check_readiness(&self, container: u64) {
        let Some((local, engine)) = self.table.get(container).zip(self.engine.services()) else { return };
        if local.is_one_off.load(Ordering::Relaxed) {
            return self.context.step(Input::ReadinessChecked { container, outcome: Readiness::Ready });
        }
        let began = Instant::now();
        let was_frozen = || local.lease.as_ref().is_some_and(|lease| !lease.is_valid_since(began));
        let stalled_before = local.memory_use.stalled();
        let faults_before = local.memory_use.faults();
        let waited_for_pages = || {
            let node_pages = || self.context.driver().look(|core| core.hosts().is_paging(self.context.id()));
            local.memory_use.faults() >= faults_before + PAGING_FAULTS
                || (local.memory_use.swap_mb() > 0 && node_pages())
        };
        let waited_for_memory = || {
            local.memory_use.stalled() > stalled_before
                || (waited_for_pages() && local.checks.excused.fetch_add(1, Ordering::Relaxed) < MOST_EXCUSED)
        };
        let (outcome, obstacle) = match timeout(CHECK_PATIENCE, engine.check_ready(&local.id)).await {
            Ok(Ok(())) => (Readiness::Ready, None),
            _ if was_frozen() => (Readiness::Unknown, None),
            Ok(Err(EngineError::Refused(why))) => (Readiness::Refused, Some(why)),
            Ok(Err(_)) => (Readiness::Unknown, None),
            Err(_) if waited_for_memory() => (Readiness::Unknown, None),
            Err(_) => (Readiness::Silent, Some(format!("it got no answer within {CHECK_PATIENCE:?}"))),
        };
        if outcome == Readiness::Ready {
            local.checks.excused.store(0, Ordering::Relaxed);
        }
        *local.checks.obstacle.lock() = obstacle;
        self.context.step(Input::ReadinessChecked { container, outcome });
    }

    pub(crate) fn follow_event(&self, event: &Event) {
        let obstacle = |local: &LocalContainer| local.checks.obstacle.lock().clone().unwrap_or_default();
        match event {
            Event::ContainerUnready { container, .. } => {
                if let Some(local) = self.table.get(*container) {
                    self.table
                        .log_line(&local, &format!("the container fails its readiness check: {}", obstacle(&local)));
                }
            }
            Event::ProgramOverruled { container, reason, .. } => {
                if let Some(local) = self.table.get(*container) {
                    self.table.log_line(
                        &local,
                        &format!("the container is paused or ended although it is {}", reason.name()),
                    );
                }
            }
            Event::ContainerReplaced { container, action } => {
                let why = self.table.get(*container).map(|local| obstacle(&local)).unwrap_or_default();
                tracing::warn!(container, %action, %why, "retiring a service's container that is no longer ready");
                self.table.note_end(*container, format!("it kept failing its readiness check: {why}"));
            }
            _ => {}
        }
    }
}
