//! `leave` and `undrain`: a node's way out of the mesh, and back into service.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Operations, OperatorError};
use crate::context::Leaving;

const HAND_OVER_TRIES: u32 = 5;
/// Doubles after each try.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Departure(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    #[default]
    Staying,
    /// The node finishes what it owes and hands its data over. `undrain` cancels this.
    Preparing(CancellationToken),
    /// The hand-over failed for this reason, and the node serves again.
    Failed(String),
    Going {
        by_force: bool,
    },
}

impl Departure {
    pub(super) fn begin(&self, operations: &Arc<Operations>, force: bool) {
        let mut state = self.0.lock();
        operations.journal.promise_no_more();
        if force {
            *state = State::Going { by_force: true };
            operations.context.lifecycle().request_shutdown(Leaving::Asked);
        } else if matches!(*state, State::Staying | State::Failed(_)) {
            let (attempt, leaver) = (CancellationToken::new(), operations.clone());
            *state = State::Preparing(attempt.clone());
            operations.context.lifecycle().until_stopped(async move {
                if let Some(prepared) = attempt.run_until_cancelled(prepare(&leaver)).await {
                    leaver.departure.finish(&leaver, &attempt, prepared);
                }
            });
        }
    }

    fn finish(&self, operations: &Operations, attempt: &CancellationToken, prepared: Result<(), String>) {
        let mut state = self.0.lock();
        if attempt.is_cancelled() || matches!(*state, State::Going { .. }) {
            return;
        }
        match prepared {
            Ok(()) => {
                *state = State::Going { by_force: false };
                operations.context.lifecycle().request_shutdown(Leaving::Asked);
            }
            Err(reason) => {
                tracing::error!("{reason}");
                *state = State::Failed(reason);
                accept_again(operations);
            }
        }
    }

    /// Ends a drain, and a leave that is still being prepared.
    pub(super) fn cancel(&self, operations: &Operations) -> Result<(), OperatorError> {
        let mut state = self.0.lock();
        if matches!(*state, State::Going { .. }) || operations.context.lifecycle().is_stopping() {
            let id = operations.context.id();
            return Err(OperatorError::Conflict(format!(
                "node {id} is shutting down: start it again once it has ended"
            )));
        }
        if let State::Preparing(attempt) = std::mem::take(&mut *state) {
            attempt.cancel();
        }
        accept_again(operations);
        drop(state);
        operations.volumes.end_evacuation();
        operations.context.step(Input::UndrainRequested);
        operations.membership.publish_facts();
        Ok(())
    }

    pub(super) fn is_by_force(&self) -> bool {
        matches!(*self.0.lock(), State::Going { by_force: true })
    }

    /// Why the last leave was given up.
    pub(crate) fn failure(&self) -> Option<String> {
        match &*self.0.lock() {
            State::Failed(reason) => Some(reason.clone()),
            _ => None,
        }
    }
}

fn accept_again(operations: &Operations) {
    operations.journal.promise_again();
    // A signal may have begun the shutdown meanwhile.
    if operations.context.lifecycle().is_stopping() {
        operations.journal.promise_no_more();
    }
}

async fn prepare(operations: &Operations) -> Result<(), String> {
    let evacuation = operations.volumes.begin_evacuation();
    operations.move_volumes_for_leave(&evacuation).await?;
    retry("schedules", || operations.events.cursors.hand_over()).await?;
    operations.replication.leave_pairs(&operations.context.config().journal).await;
    operations.journal.emptied().await;
    let (code, records) = (operations.actions.code_files(), &operations.records);
    retry("code", || code.hand_over()).await?;
    retry("code", || operations.actions.bundles().hand_over()).await?;
    // By default one peer's copy is enough. That peer makes the second, if the mesh stays large enough.
    let copies = operations.context.config().journal.copies.unwrap_or(1);
    retry("activation records", || records.hand_records_over(copies)).await?;
    // One may have been on its way here.
    operations.move_volumes_for_leave(&evacuation).await?;
    operations.volumes.keep_evacuation(evacuation);
    Ok(())
}

async fn retry<F: Future<Output = Result<(), String>>>(what: &str, hand_over: impl Fn() -> F) -> Result<(), String> {
    for retry in 0..HAND_OVER_TRIES - 1 {
        let Err(reason) = hand_over().await else { return Ok(()) };
        tracing::warn!(reason, "this node can't leave before peers have its {what}; retrying");
        tokio::time::sleep(FIRST_PAUSE * (1 << retry)).await;
    }
    hand_over().await.map_err(|reason| {
        format!(
            "`leave` failed and this node stays: no peer took its {what} in {HAND_OVER_TRIES} tries ({reason}). Run \
             `embermesh doctor` on the peers and repeat `leave`, or skip the hand-over with `leave --force`"
        )
    })
}
