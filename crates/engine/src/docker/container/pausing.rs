//! Pauses and resumes containers, and reverts external pauses and resumes.
//!
//! The `pausing` lock is held during each engine call, so a change in progress is not mistaken for an external one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::models::ContainerState;
use futures::future::OptionFuture;
use tokio::time::{Instant, sleep};

use super::{Container, failed};
use crate::EngineError;
use crate::docker::api::{Api, Failure};
use crate::docker::engine::Shared;
use crate::docker::freezer::Freezer;
use crate::memory::Held;
use crate::service::Work;
use crate::service::timeouts;
use crate::waking::let_catch_up;

/// Maximum number of external pauses or resumes reverted within a minute. One more ends the container.
const MOST_CORRECTIONS: usize = 5;
const MINUTE: Duration = Duration::from_secs(60);
/// Maximum attempts to resume. The delay between them is long enough to detect an engine outage, which uses up no
/// further attempts.
const RESUME_ATTEMPTS: u32 = 5;
const RESUME_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The time that a thawed container gets to catch up if the agent can't see its threads.
const HEAD_START: Duration = Duration::from_millis(20);
/// The kernel charges a cgroup 256 KB ahead on each processor where it runs. That is no growth.
const CHARGED_AHEAD_BYTES: u64 = 1 << 20;

/// The desired and the known pause state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pausing {
    /// The state that the core requested.
    wanted: bool,
    /// The state that the engine last reported. `None` after a call with an unknown outcome.
    known: Option<bool>,
}

impl Pausing {
    pub(super) fn new(paused: bool) -> Self {
        Self { wanted: paused, known: Some(paused) }
    }
}

impl Container {
    /// While the engine is unavailable, the pause is deferred. The core treats the container as paused and sends it
    /// nothing, and the monitor applies the pause once the engine responds. An outage therefore costs no warm
    /// container. Only a confirmed pause is charged less than the allowance.
    pub(in super::super) async fn pause(self: &Arc<Self>, engine: &Shared) -> Result<u64, EngineError> {
        let mut pausing = self.pausing.lock().await;
        let id = self.ready_id()?;
        self.server.iter().for_each(|server| server.close_idle());
        self.want(&mut pausing, true);
        let running_mb = self.allowance.mb().unwrap_or(self.account.limit_mb);
        if engine.is_unavailable() {
            return Ok(running_mb);
        }
        match self.change(&engine.api, id, true).await {
            Ok(()) => {
                pausing.known = Some(true);
                self.server.iter().for_each(|server| server.note_freeze());
                if self.freezer.get().is_none() {
                    tokio::spawn(self.clone().find_freezer(engine.api.clone(), id.to_owned()));
                }
                if let Some(held) = self.held() {
                    return Ok(self.account.charge(held).mb);
                }
            }
            Err(Failure::Unreachable(_)) => {}
            Err(Failure::Unknown(_)) => pausing.known = None,
            Err(failure) => return Err(failed(failure)),
        }
        Ok(running_mb)
    }

    pub(in super::super) async fn while_frozen(
        self: Arc<Self>,
        engine: Arc<Shared>,
        work: Work,
    ) -> Result<(), EngineError> {
        // The container is thawed even if the caller goes away.
        let done = tokio::spawn(async move {
            let mut pausing = self.pausing.lock().await;
            let id = self.ready_id()?;
            pausing.known = None;
            let mut outcome = self.change(&engine.api, id, true).await.map_err(failed);
            if outcome.is_ok() {
                pausing.known = Some(true);
                outcome =
                    tokio::task::spawn_blocking(work).await.map_err(|error| EngineError::Refused(error.to_string()));
            }
            if !pausing.wanted && !self.lacks_lease() {
                pausing.known = self.unpause(&engine, id).await.ok().map(|()| false);
            }
            outcome
        });
        done.await.unwrap_or_else(|error| Err(EngineError::Indeterminate(error.to_string())))
    }

    /// Returns when the container runs again. The cgroup shows this some milliseconds before the engine responds. The
    /// cgroup is trusted only after a confirmed pause, when no freeze can be in progress. The next change still waits
    /// for the engine's response.
    pub(in super::super) async fn resume(self: &Arc<Self>, engine: &Arc<Shared>) -> Result<(), EngineError> {
        let mut pausing = self.pausing.clone().lock_owned().await;
        let id = self.ready_id()?.to_owned();
        // The next call's timeout follows from what is in the swap, which may have grown since the last sample.
        if self.meter.get().is_some_and(|meter| meter.parent.is_some()) {
            self.sample_memory();
        }
        self.account.release();
        self.want(&mut pausing, false);
        let pause = self.server.as_ref().and_then(|server| server.take_pause());
        // The pause was deferred and never applied.
        if pausing.known == Some(false) {
            return Ok(());
        }
        let is_paused = pausing.known == Some(true);
        let freezer = self.freezer.get().filter(|freezer| is_paused && freezer.is_frozen());
        if let Some((pause, meter)) = pause.zip(self.meter.get().cloned()).filter(|_| freezer.is_some()) {
            tokio::task::spawn_blocking(move || timeouts::shorten(&meter.processes(), pause)).await.ok();
        }
        pausing.known = None;
        let (container, engine) = (self.clone(), engine.clone());
        let mut changed = tokio::spawn(async move {
            let outcome = container.unpause(&engine, &id).await;
            if outcome.is_ok() {
                pausing.known = Some(false);
            } else {
                // Return the error to the caller, if it still waits. Reconcile the state in the background.
                drop(pausing);
                tokio::spawn(async move { reconcile_pause(&engine, &container).await });
            }
            outcome
        });
        tokio::select! {
            biased;
            outcome = &mut changed => outcome.map_err(|e| EngineError::Indeterminate(e.to_string()))?.map_err(failed),
            Some(()) = OptionFuture::from(freezer.map(Freezer::thawed)) => Ok(()),
        }?;
        match self.meter.get().cloned() {
            Some(meter) => drop(tokio::task::spawn_blocking(move || let_catch_up(&meter.processes())).await),
            None => sleep(HEAD_START).await,
        }
        Ok(())
    }

    /// Retries after an engine outage, so that the container is not lost. Activations that wait for the container may
    /// find a slot elsewhere meanwhile.
    async fn unpause(&self, engine: &Shared, id: &str) -> Result<(), Failure> {
        for _ in 1..RESUME_ATTEMPTS {
            match self.change(&engine.api, id, false).await {
                // A retry is safe even if the call took effect.
                Err(Failure::Unreachable(_) | Failure::Unknown(_)) => sleep(RESUME_RETRY_DELAY).await,
                outcome => return outcome,
            }
            tokio::select! {
                () = engine.until_available() => {}
                () = self.removal.cancelled() => return Err(Failure::Refused("the container is being removed".to_owned())),
            }
        }
        self.change(&engine.api, id, false).await
    }

    /// Looks up the container's freezer. Accepts it only if it shows the pause that has just completed.
    async fn find_freezer(self: Arc<Self>, api: Api, id: String) {
        if let Some(freezer) = Freezer::of(&api, &id).await.filter(Freezer::is_frozen) {
            let _ = self.freezer.set(freezer);
        }
    }

    /// Ends a paused container that has grown beyond its charge while somebody else had resumed it.
    fn check_charge(self: &Arc<Self>, engine: &Arc<Shared>) {
        let held = || self.held().map(|held| Held { inside: held.inside.saturating_sub(CHARGED_AHEAD_BYTES), ..held });
        if let Err(reason) = self.account.sample(held) {
            self.died(engine, &reason);
        }
    }

    /// Gives the keeper the container's lease, and from now on keeps the container paused while that is over.
    pub(super) fn follow_lease(self: &Arc<Self>, engine: &Arc<Shared>, id: &str) -> Result<(), EngineError> {
        let Some(lease) = self.lease.clone() else { return Ok(()) };
        let holder = engine.holder.get().cloned().unwrap_or_default();
        let refused = |error| EngineError::Refused(format!("its keeper gets no lease: {error}"));
        let names = self.stack.as_ref().map_or_else(|| id.to_owned(), |stack| format!("{id} {}", stack.cgroup.0));
        holder.share_lease(&names, Some(&lease)).map_err(refused)?;
        let (container, engine) = (self.clone(), engine.clone());
        tokio::spawn(async move {
            container.gone.run_until_cancelled(lease.on_each_turn(|| reconcile_pause(&engine, &container))).await;
            // One that is left to the next agent keeps its lease. So does a stack, whose members run until its removal.
            if container.stack.is_none() && (container.removal.is_cancelled() || container.has_ended()) {
                holder.share_lease(&names, None).ok();
            }
        });
        Ok(())
    }

    pub(super) fn lacks_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| !lease.is_valid())
    }

    pub(in super::super) fn wants_pause(&self) -> bool {
        self.wants_pause.load(Ordering::Acquire)
    }

    fn want(&self, pausing: &mut Pausing, pause: bool) {
        pausing.wanted = pause;
        self.wants_pause.store(pause, Ordering::Release);
    }

    async fn change(&self, api: &Api, id: &str, pause: bool) -> Result<(), Failure> {
        self.beside_stalls(pause, Box::pin(self.ask_engine(api, id, pause))).await
    }

    async fn ask_engine(&self, api: &Api, id: &str, pause: bool) -> Result<(), Failure> {
        if let Some(freezer) = self.freezer_of_stack() {
            return freezer.set(pause).await;
        }
        match if pause { api.pause(id).await } else { api.unpause(id).await } {
            // Usually the container is already in the requested state.
            Err(Failure::Conflict(text)) | Err(Failure::Refused(text)) => {
                let state = api.inspect(id).await?.state.unwrap_or_default();
                let frozen = !pause && Freezer::of_state(&state, id).is_some_and(|freezer| freezer.is_frozen());
                if is_in_state(&state, pause, frozen) { Ok(()) } else { Err(Failure::Conflict(text)) }
            }
            outcome => outcome,
        }
    }

    pub(super) fn freezer_of_stack(&self) -> Option<&Freezer> {
        self.stack.as_ref().and(self.freezer.get())
    }

    /// Docker does not know of a stack's pause.
    pub(in super::super) fn is_paused(&self, by_docker: bool) -> bool {
        self.freezer_of_stack().map_or(by_docker, |freezer| freezer.is_frozen() && !self.account.used.is_stalled())
    }

    /// Whether the state that the engine reported is the requested one, as it usually is. Inspecting the container
    /// would then only delay the call that waits for the change.
    pub(in super::super) fn is_as_wanted(&self, paused: bool) -> bool {
        match self.pausing.try_lock() {
            Ok(pausing) => pausing.wanted == paused && pausing.known == Some(paused),
            // A change is in progress.
            Err(_) => self.wants_pause() == paused,
        }
    }

    /// Counts an external change. Returns whether it may still be reverted.
    fn may_correct(&self) -> bool {
        let mut corrections = self.corrections.lock();
        let now = Instant::now();
        corrections.retain(|at| now - *at < MINUTE);
        corrections.push_back(now);
        corrections.len() <= MOST_CORRECTIONS
    }
}

/// Inspects the container and restores the desired pause state. External pauses and resumes are harmless, because no
/// request is sent before the core has resumed the container. Only repeated external changes end the container.
pub(in super::super) async fn reconcile_pause(engine: &Arc<Shared>, container: &Arc<Container>) {
    if container.removal.is_cancelled() || container.has_ended() || !container.serving.load(Ordering::Acquire) {
        return;
    }
    let mut pausing = container.pausing.lock().await;
    let Some(id) = container.docker_id() else { return };
    let state = match engine.api.inspect(id).await {
        Ok(inspected) => inspected.state.unwrap_or_default(),
        Err(Failure::Missing(_)) => {
            return container.died(engine, "the container was removed by another client of the engine");
        }
        // The next listing retries.
        Err(_) => return,
    };
    if state.running != Some(true) {
        return container.exited(engine, state.exit_code);
    }
    let pause = pausing.wanted || container.lacks_lease();
    let paused = state.paused.map(|by_docker| container.is_paused(by_docker));
    if paused == Some(pause) || container.removal.is_cancelled() {
        pausing.known = paused;
        return container.check_charge(engine);
    }
    // The mismatch is this agent's own after a deferred pause or a call with an unknown outcome, or else its keeper's.
    let own = container.lease.is_some() || pausing.known.is_none() || (pause && pausing.known != Some(true));
    if !own {
        if !container.may_correct() {
            return container
                .died(engine, "another client of the engine pauses and resumes the container again and again");
        }
        tracing::warn!(container = %container.id, pause, "reverting an external pause or resume");
    }
    pausing.known = None;
    match container.change(&engine.api, id, pause).await {
        Ok(()) => pausing.known = Some(pause),
        Err(error) => tracing::warn!(container = %container.id, %error, "the pause state can't be restored"),
    }
    container.check_charge(engine);
}

/// Whether the container is in the requested state although the engine refused the change. `frozen` is the kernel's
/// view: a daemon that died during a pause forgets the pause, but the cgroup stays frozen.
fn is_in_state(state: &ContainerState, pause: bool, frozen: bool) -> bool {
    state.running == Some(true) && state.paused == Some(pause) && (pause || !frozen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_the_kernel_keeps_frozen_is_not_taken_for_resumed_whatever_the_engine_says() {
        let says = |paused| ContainerState { running: Some(true), paused: Some(paused), ..ContainerState::default() };
        assert!(is_in_state(&says(false), false, false));
        assert!(!is_in_state(&says(false), false, true));
        assert!(is_in_state(&says(true), true, false) && !is_in_state(&says(false), true, false));
    }
}
