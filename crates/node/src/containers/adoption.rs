//! Containers that outlive the agent: it leaves them running at shutdown and adopts them after a restart.
//!
//! The core decides which containers to adopt, and this module makes the engine calls. An adopted container takes no
//! runs until those of the previous incarnation have ended. The action's timeout bounds that wait.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::Output;
use embermesh_core::{ContainerId, Input};
use embermesh_engine::{Adoption, EngineError, Found};
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::Containers;
use crate::actions::registry::entity::Action;

/// How many containers are adopted or discarded concurrently.
const PARALLEL: usize = 8;
/// How long startup waits for adoption. Any remaining work continues in the background.
const SETTLE: Duration = Duration::from_secs(3);
/// The polling interval for unfinished runs of the previous incarnation.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The decision on a container found at startup.
enum Settled {
    Adopt { found: Found, container: u64, entry: Arc<Action> },
    Discard(Found),
}

impl Containers {
    /// Adopts or discards the containers of previous incarnations. Returns when the idle ones are ready, or after
    /// `SETTLE`.
    pub(crate) async fn adopt_found(self: &Arc<Self>) {
        let Some(adoption) = self.engine().adoption() else { return };
        let mut found = match adoption.found().await {
            Ok(found) if found.is_empty() => return,
            Ok(found) => found,
            Err(error) => {
                tracing::error!(%error, "could not list the containers of previous agent runs");
                return;
            }
        };
        // A running container counts with its limit until it is measured, and would crowd the paused ones out.
        found.sort_by_key(|found| !found.paused);
        let began = Instant::now();
        let count = found.len();
        // Report all containers to the core before any new one starts, so that their memory is accounted for.
        let settled: Vec<_> = found.into_iter().zip(0..).map(|(found, number)| self.settle(number, found)).collect();
        let containers = self.clone();
        let settling = async move {
            let each = settled.into_iter().map(|settled| containers.clone().carry_out_settled(settled));
            stream::iter(each).for_each_concurrent(PARALLEL, |done| done).await;
        };
        let settled = timeout(SETTLE, tokio::spawn(settling)).await.is_ok();
        tracing::info!(containers = count, took = ?began.elapsed(), settled, "found containers of previous runs");
    }

    /// Decides whether to adopt or discard a container.
    fn settle(&self, number: u64, found: Found) -> Settled {
        self.record_found(&found, |container| Fact::Found { container });
        let entry = self.actions.registry().get_as::<Action>(&found.namespace, &found.action).ok();
        let Some(entry) = entry.filter(|entry| self.actions.registry().revision_label(entry) == found.revision) else {
            return Settled::Discard(found);
        };
        let spec = self.actions.catalog().spec(&entry);
        let paused_mb = found.charge_mb.filter(|_| found.paused);
        let adopt = self.context.driver().step_and_pick(
            Input::ContainerFound { found: number, spec, paused_mb, swap_mb: found.swap_mb },
            |output| match output {
                Output::AdoptContainer { found, container } if *found == number => Some(*container),
                _ => None,
            },
        );
        match adopt {
            Some(container) => Settled::Adopt { found, container, entry },
            None => Settled::Discard(found),
        }
    }

    async fn carry_out_settled(self: Arc<Self>, settled: Settled) {
        match settled {
            Settled::Adopt { found, container, entry } => {
                self.record_found(&found, |container| Fact::Settled { container });
                self.adopt(found, container, entry).await;
            }
            Settled::Discard(found) => self.discard(&found).await,
        }
    }

    async fn adopt(self: Arc<Self>, found: Found, container: u64, entry: Arc<Action>) {
        let Some(program) = entry.program() else {
            return self.not_adopted(
                container,
                &found,
                &EngineError::Refused("its action has no containers".to_owned()),
            );
        };
        let spec = self.register_container(container, &entry, program, entry.limits.memory);
        if let Some(local) = self.get(container) {
            local.log.had_runs();
            local.log.mask(self.actions.secrets_of(&entry).await.unwrap_or_default().values());
        }
        let adopted = async { self.adoption()?.adopt(&found, spec).await }.await;
        match adopted {
            Ok(0) => self.adopted(container, &found),
            Ok(left) => {
                // Wait in a separate task, so that the other containers are not delayed.
                let deadline = Instant::now() + Duration::from_millis(entry.limits.timeout);
                tokio::spawn(async move {
                    match self.quiet(container, left, deadline).await {
                        Ok(()) => self.adopted(container, &found),
                        Err(error) => self.not_adopted(container, &found, &error),
                    }
                });
            }
            Err(error) => self.not_adopted(container, &found, &error),
        }
    }

    /// Waits until the previous incarnation's runs in the container have ended.
    async fn quiet(&self, container: u64, mut left: u32, deadline: Instant) -> Result<(), EngineError> {
        let id = self.context.identity().container_id(container).to_string();
        while left > 0 {
            if Instant::now() >= deadline {
                return Err(EngineError::Refused(format!("{left} runs from before the restart did not end in time")));
            }
            sleep(LOOK_EVERY).await;
            left = match self.adoption()?.runs_left(&id).await {
                // A CPU-bound handler may keep its runtime from responding.
                Err(EngineError::Timeout(_)) => left,
                answer => answer?,
            };
        }
        Ok(())
    }

    fn adopted(&self, container: u64, found: &Found) {
        tracing::info!(was = found.id, container = %self.context.identity().container_id(container), "a container is taken over");
        self.context.step(Input::ContainerAdopted { container, paused: found.paused });
        self.report_held(container);
    }

    fn not_adopted(&self, container: u64, found: &Found, error: &EngineError) {
        tracing::warn!(was = found.id, %error, "removing a container that can't be taken over");
        self.context.step(Input::ContainerDied { container });
    }

    /// Removes a container that is not adopted.
    async fn discard(&self, found: &Found) {
        if on(Mutation::RemovalForgotten) {
            return;
        }
        tracing::info!(was = found.id, action = found.action, "removing an unusable container of a previous run");
        self.record_found(found, |container| Fact::Settled { container });
        let discarded = async { self.adoption()?.discard(found).await }.await;
        if let Err(error) = discarded {
            tracing::warn!(was = found.id, %error, "the container could not be removed yet");
        }
    }

    fn adoption(&self) -> Result<&dyn Adoption, EngineError> {
        self.engine().adoption().ok_or_else(|| EngineError::lacks("adoption"))
    }

    fn record_found(&self, found: &Found, what: impl FnOnce(ContainerId) -> Fact) {
        match found.id.parse() {
            Ok(container) => self.context.record_history(what(container)),
            Err(_) => tracing::error!(was = found.id, "the engine found a container with a malformed id"),
        }
    }
}
