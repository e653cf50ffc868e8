//! Starts one member after its dependencies, passes its output on, and starts it again as its `restart` says.
//!
//! Docker's own restarts would go on in a stack that is being stopped, and without an agent that holds its lease.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::models::{ContainerState, ContainerStateStatusEnum};
use embermesh_types::stack::{self, LINE_SEPARATOR, Restart};
use tokio::time::{Instant, sleep};

use super::status::{Phase, Verdict};
use super::{Member, Stack, mounts, volume_of};
use crate::ContainerSpec;
use crate::docker::api::Failure;
use crate::docker::container::lines::{Output, read_output};
use crate::docker::container::{Container, describe_exit};
use crate::docker::engine::Shared;
use crate::docker::meter::Meter;
use crate::last_lines::LastLines;
use crate::logs::Prefixed;
use crate::service::NOT_READY;

/// As with Docker, the pause before a restart doubles, until a run has lasted for `STABLE`.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const STABLE: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// A start that is frozen half-way outlasts the call.
const START_TRIES: usize = 3;
const UNPAUSE_PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Supervisor {
    pub(super) engine: Arc<Shared>,
    pub(super) container: Arc<Container>,
    stack: Arc<Stack>,
    name: String,
    /// The folder of the stack's volume.
    top: PathBuf,
    /// The stack is of no use once this member has ended for good.
    is_needed: bool,
}

pub(super) fn is_unstarted(state: &ContainerState) -> bool {
    state.status == Some(ContainerStateStatusEnum::CREATED)
}

impl Supervisor {
    /// `adopted` is the output of a member that an earlier agent or revision has started.
    pub(super) fn spawn(
        engine: &Arc<Shared>,
        container: &Arc<Container>,
        stack: &Arc<Stack>,
        spec: &ContainerSpec,
        name: &str,
        adopted: Option<Output>,
    ) {
        let has_port = spec.service.as_ref().is_some_and(|service| service.settings.port.is_some());
        let supervisor = Self {
            engine: engine.clone(),
            container: container.clone(),
            stack: stack.clone(),
            name: name.to_owned(),
            top: volume_of(spec).map(|volume| volume.folders[0].clone()).unwrap_or_default(),
            is_needed: has_port && name == stack.model.front,
        };
        tokio::spawn(container.gone.clone().run_until_cancelled_owned(Box::pin(async move {
            let phase = supervisor.supervise(adopted).await;
            supervisor.end(phase);
        })));
    }

    pub(super) fn settings(&self) -> &stack::Member {
        &self.stack.model.members[&self.name]
    }

    pub(super) fn member(&self) -> &Member {
        &self.stack.members.wait()[&self.name]
    }

    pub(super) fn set(&self, phase: Phase) {
        self.stack.statuses.send_modify(|statuses| statuses.set(&self.name, phase));
    }

    fn is_stack_starting(&self) -> bool {
        self.stack.is_starting.load(Ordering::Relaxed)
    }

    /// `deploy` shows the line while the stack starts.
    pub(super) fn tell(&self, what: &str) {
        let prefix = if self.is_stack_starting() { NOT_READY } else { "embermesh: " };
        self.stack.tell(&format!("{prefix}member {} {what}", self.name));
    }

    /// A start or a check would hang while the stack is frozen. Also returns when the stack has gone.
    pub(super) async fn until_thawed(&self) {
        let gone = &self.container.gone;
        while !gone.is_cancelled() && self.container.freezer_of_stack().is_some_and(|freezer| !freezer.is_thawed()) {
            sleep(LOOK_AGAIN).await;
        }
    }

    /// Returns the member's last phase.
    async fn supervise(&self, mut adopted: Option<Output>) -> Phase {
        let mut has_run = adopted.is_some();
        let is_inherited = has_run && self.stack.inherits(&self.name);
        if !has_run && let Verdict::Failed(why) = self.await_dependencies().await {
            return Phase::Failed(why);
        }
        let (mut pause, mut restarts) = (FIRST_PAUSE, 0);
        loop {
            let began = Instant::now();
            let end = match self.run(adopted.take()).await {
                Ok(end) => end,
                Err(Failure::Refused(why)) if !has_run => return Phase::Failed(format!("can't be started: {why}")),
                Err(failure) => Err(format!("can't be started: {failure}")),
            };
            has_run = true;
            if self.container.removal.is_cancelled() {
                return pending().await;
            }
            let starts_again = match self.settings().restart {
                // It may have lost a connection in the update, which would not have happened under Compose.
                _ if is_inherited && restarts == 0 && (end.is_err() || self.is_stack_starting()) => true,
                Restart::No => false,
                Restart::OnFailure(most) => end.is_err() && most.is_none_or(|most| restarts < most),
                Restart::Always => true,
            };
            if !starts_again {
                return end.map_or_else(Phase::Failed, |()| Phase::Completed);
            }
            if began.elapsed() >= STABLE {
                pause = FIRST_PAUSE;
            }
            self.tell(&format!(
                "starts again in {pause:?}, since it {}",
                end.as_ref().err().map_or("has ended", String::as_str)
            ));
            self.set(end.map_or_else(Phase::Restarting, |()| Phase::Repeating));
            sleep(pause).await;
            (pause, restarts) = ((2 * pause).min(LONGEST_PAUSE), restarts.saturating_add(1));
        }
    }

    fn end(&self, phase: Phase) {
        let why =
            if let Phase::Failed(why) = &phase { why.clone() } else { "has ended, and its port with it".to_owned() };
        let is_ready = self.container.server.as_ref().is_some_and(|server| server.reached().is_some());
        if self.is_needed && is_ready {
            self.container.clone().end_now(self.engine.clone(), format!("member {} {why}", self.name));
        } else if is_ready && phase != Phase::Completed {
            self.tell(&why);
        }
        self.set(if self.is_needed { Phase::Failed(why) } else { phase });
        let failure = self.stack.statuses.borrow().final_failure();
        if let Some(why) = failure.filter(|_| !self.is_stack_starting()) {
            self.container.clone().end_now(self.engine.clone(), why);
        }
    }

    async fn await_dependencies(&self) -> Verdict {
        let admit = |statuses: &super::Statuses| statuses.admit(&self.stack.model, &self.name);
        let mut changes = self.stack.statuses.subscribe();
        let decided = changes.wait_for(|statuses| !matches!(admit(statuses), Verdict::Pending(_))).await;
        decided.map_or(Verdict::Reached, |statuses| admit(&statuses))
    }

    /// One run. The inner error says how it has ended, unless that was with status 0.
    async fn run(&self, adopted: Option<Output>) -> Result<Result<(), String>, Failure> {
        let has_started = adopted.is_some();
        // A trial checks the health of an inherited member too.
        let is_adopted = has_started && !self.stack.inherits(&self.name);
        let output = match adopted {
            Some(output) => output,
            None => {
                self.engine.until_available().await;
                self.until_thawed().await;
                // In a task of its own, so that the stack's end can't lift its guard while Docker still mounts.
                let supervisor = self.clone();
                let started = tokio::spawn(async move { supervisor.start().await }).await;
                started.map_err(|error| Failure::Unknown(error.to_string()))??
            }
        };
        let Member { docker_id, station, pid, shim, .. } = self.member();
        let state = self.state().await;
        let meter = Meter::of(&state, docker_id);
        let note_pids = |first: Option<i64>, meter: Option<&Meter>| {
            shim.store(meter.and_then(Meter::shim).unwrap_or(0), Ordering::Relaxed);
            let first = first.and_then(|pid| pid.try_into().ok()).unwrap_or(0);
            pid.store(first, Ordering::Relaxed);
            if self.settings().network_of.is_none() {
                station.pid.store(first, Ordering::Relaxed);
            }
        };
        note_pids(state.pid, meter.as_ref());
        self.set(if is_adopted { Phase::Up } else { Phase::Starting });
        let prefix = format!("{}{LINE_SEPARATOR}", self.name);
        let lines = LastLines::of_member(Arc::new(Prefixed { prefix, sink: self.stack.logs.clone() }));
        let come_up = async {
            if let Some(meter) = meter.as_ref().filter(|_| !is_adopted) {
                self.until_up(meter, has_started).await;
            }
            pending().await
        };
        let state = tokio::select! {
            state = self.follow(output, &lines) => state,
            state = come_up => state,
        };
        note_pids(None, None);
        let memory = if state.oom_killed == Some(true) { "out of memory, " } else { "" };
        Ok(match state.exit_code {
            Some(0) => Ok(()),
            code => Err(format!("has ended ({memory}{}){}", describe_exit(code), lines.error_suffix())),
        })
    }

    async fn start(&self) -> Result<Output, Failure> {
        let (api, id) = (&self.engine.api, &self.member().docker_id);
        let is_exposed = mounts::is_exposed(&self.stack.model, &self.name);
        let _turn = match is_exposed {
            false => (Some(self.stack.starts.read().await), None),
            true => (None, Some(self.stack.starts.write().await)),
        };
        if self.container.removal.is_cancelled() {
            return Err(Failure::Conflict("its stack is stopping".to_owned()));
        }
        let output = api.attach(id).await?.output;
        // No other member may put a link in one of its places between this look and Docker's.
        let others = Vec::from_iter(self.stack.members().filter(|(name, _)| *name != self.name && is_exposed));
        let started = async {
            for (_, other) in &others {
                self.pause(other).await?;
            }
            // Also the other places, which a member of an earlier revision may have reached.
            for place in self.settings().mounts.values().filter_map(|mount| mount.kept.as_deref()) {
                mounts::source_beneath(&self.top, place).map_err(|error| Failure::Refused(error.to_string()))?;
            }
            for _ in 1..START_TRIES {
                match api.start(id).await {
                    Err(Failure::Unknown(_)) => self.until_thawed().await,
                    started => return started,
                }
            }
            api.start(id).await
        };
        let started = started.await;
        if matches!(started, Err(Failure::Unknown(_))) && !others.is_empty() {
            // Docker may still mount, so the others stay paused. The stack's stop kills them.
            self.container.died(&self.engine, &format!("the start of member {} is stuck", self.name));
            return started.map(|()| output);
        }
        for (name, other) in others {
            if let Err(failure) = self.unpause(other).await {
                self.container.died(&self.engine, &format!("member {name} can't be resumed: {failure}"));
                break;
            }
        }
        started.map(|()| output)
    }

    /// Succeeds also if that member is not paused.
    async fn unpause(&self, other: &Member) -> Result<(), Failure> {
        let deadline = Instant::now() + UNPAUSE_PATIENCE;
        while let Err(failure @ (Failure::Unreachable(_) | Failure::Unknown(_))) =
            self.engine.api.unpause(&other.docker_id).await
        {
            if Instant::now() > deadline {
                return Err(failure);
            }
            sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }

    /// Succeeds also if that member does not run.
    async fn pause(&self, other: &Member) -> Result<(), Failure> {
        let Err(failure) = self.engine.api.pause(&other.docker_id).await else { return Ok(()) };
        let state = self.engine.api.inspect(&other.docker_id).await?.state.unwrap_or_default();
        if state.running == Some(true) && state.paused != Some(true) {
            Err(Failure::Conflict(failure.to_string()))
        } else {
            Ok(())
        }
    }

    /// Passes the output on, and returns the member's state after its end.
    async fn follow(&self, output: Output, lines: &Arc<LastLines>) -> ContainerState {
        let mut next = Some(output);
        loop {
            match next.take() {
                Some(output) => read_output(lines.clone(), false, output).await,
                None => {
                    sleep(LOOK_AGAIN).await;
                    next = self.engine.api.attach(&self.member().docker_id).await.ok().map(|attached| attached.output);
                }
            }
            // After an attachment too, which would otherwise wait for the next start.
            let state = self.state().await;
            if state.running != Some(true) {
                return state;
            }
        }
    }

    /// Outlasts an outage of the engine.
    async fn state(&self) -> ContainerState {
        loop {
            match self.engine.api.inspect(&self.member().docker_id).await {
                Ok(inspected) => return inspected.state.unwrap_or_default(),
                Err(Failure::Missing(_)) => {
                    self.container.died(
                        &self.engine,
                        &format!("member {} was removed by another client of the engine", self.name),
                    );
                    return pending().await;
                }
                Err(_) => sleep(LOOK_AGAIN).await,
            }
            self.engine.until_available().await;
        }
    }
}
