//! Containers that outlive the agent: it leaves them running at shutdown and adopts them after a restart.
//!
//! The core decides which containers to adopt, and this module makes the engine calls. An adopted container takes no
//! runs until those of the previous incarnation have ended. The action's timeout bounds that wait.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::Output;
use embermesh_core::{ContainerId, Input};
use embermesh_engine::{Adoption, ContainerSpec, EngineError, Found, MOST_EPOCHS};
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::Containers;
use super::unguarded::stop_unless_it_has_data;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::context::Context;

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

/// Exists from the start of the node until each container that it has found is adopted or discarded.
pub(crate) struct Adopter {
    pub(crate) containers: Arc<Containers>,
    pub(crate) actions: Arc<Actions>,
    pub(crate) context: Arc<Context>,
}

impl Adopter {
    /// Adopts or discards the containers of previous incarnations. Returns when the idle ones are ready, or after
    /// `SETTLE`.
    pub(crate) async fn adopt_found(self: &Arc<Self>) {
        let Some(adoption) = self.containers.engine().adoption() else { return };
        let mut found = match adoption.found().await {
            Ok(found) if found.is_empty() => return,
            Ok(found) => found,
            Err(error) => {
                tracing::error!(%error, "could not list the containers of previous agent runs");
                return;
            }
        };
        // A running container counts with its limit until it is measured, and would crowd the paused ones out.
        // Among the others, each keeps its number only if no higher one has come before.
        found.sort_by_key(|found| (!found.paused, number_of(found)));
        let epochs = BTreeSet::from_iter(found.iter().flat_map(|found| found.epochs.iter().copied()));
        self.containers.table.set_earlier_epochs(epochs.into_iter().rev().take(MOST_EPOCHS).collect());
        let began = Instant::now();
        let count = found.len();
        // Report all containers to the core before any new one starts, so that their memory is accounted for.
        let settled: Vec<_> = found.into_iter().zip(0..).map(|(found, number)| self.settle(number, found)).collect();
        let adopter = self.clone();
        let settling = async move {
            let each = settled.into_iter().map(|settled| adopter.clone().carry_out_settled(settled));
            stream::iter(each).for_each_concurrent(PARALLEL, |done| done).await;
        };
        let settled = timeout(SETTLE, tokio::spawn(settling)).await.is_ok();
        tracing::info!(containers = count, took = ?began.elapsed(), settled, "found containers of previous runs");
    }

    /// Decides whether to adopt or discard a container.
    fn settle(&self, number: u64, found: Found) -> Settled {
        self.record_found(&found, |container| Fact::Found { container });
        let entry = self.actions.registry().get_as::<Action>(&found.namespace, &found.action).ok();
        let Some(entry) = entry.filter(|entry| self.actions.registry().is_current(entry, &found.revision)) else {
            return Settled::Discard(found);
        };
        let spec = self.actions.catalog().spec(&entry);
        let paused_mb = found.charge_mb.filter(|_| found.paused);
        let adopt = self.context.driver().step_and_pick(
            Input::ContainerFound { found: number, number: number_of(&found), spec, paused_mb, swap_mb: found.swap_mb },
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
                if entry.service().is_some() {
                    // It waits for the peers, which this node has yet to meet.
                    tokio::spawn(self.adopt(found, container, entry));
                } else {
                    self.adopt(found, container, entry).await;
                }
            }
            Settled::Discard(found) => self.discard(&found).await,
        }
    }

    async fn adopt(self: Arc<Self>, found: Found, container: u64, entry: Arc<Action>) {
        let spec = match self.spec_of_found(container, &entry).await {
            Ok(spec) => spec,
            Err(why) => {
                self.discard_in_engine(&found).await;
                if !self.context.driver().look(|core| core.inventory().is_adopting(container)) {
                    return self.containers.forget(container);
                }
                return self.not_adopted(container, &found, &EngineError::Refused(why));
            }
        };
        let id = spec.id.clone();
        let mut adopted = async { self.adoption()?.adopt(&found, spec).await }.await;
        if found.lacks_guards {
            self.containers.unguarded.note(container, entry.clone());
            if adopted.is_ok() {
                adopted = stop_unless_it_has_data(self.containers.engine(), &id, &entry).await.and(adopted);
            }
        }
        if !self.context.driver().look(|core| core.inventory().is_adopting(container)) {
            // The core has given it up, perhaps before the engine knew it by that id. No other task would remove it.
            let may_thaw = self.containers.get(container).is_none_or(|local| !local.lacks_lease());
            if let Some(services) = self.containers.engine().services().filter(|_| may_thaw) {
                services.stop(&id, true).await;
            }
            self.containers.engine().remove(&id).await.ok();
            return self.containers.forget(container);
        }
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

    /// Registers the container, and gives it its volume again if this node still has the title to that.
    async fn spec_of_found(&self, container: u64, entry: &Arc<Action>) -> Result<ContainerSpec, String> {
        let program = entry.program().ok_or("its action has no containers")?;
        let mut spec = self.containers.register_container(container, entry, program, entry.limits.memory);
        if let Some(local) = self.containers.get(container) {
            local.log.had_runs();
            let secrets = self.actions.secrets_of(entry).await.unwrap_or_default();
            let of_stack = self.actions.masked_values(entry).await;
            local.log.mask(secrets.values().chain(&of_stack));
        }
        self.containers.add_stack(entry, false, &mut spec).await?;
        if spec.service.is_some() {
            // The core retires it if the service has changed meanwhile.
            self.actions.look_up_at_peers(&entry.namespace, &entry.name).await;
        }
        if let Some((service, volume)) = spec.service.as_mut().zip(entry.volume()) {
            service.volume =
                Some(self.containers.volumes.mount(container, entry, &volume, None).await.map_err(|(_, why)| why)?);
        }
        // Without its lease, it could not be stopped in good order.
        self.containers.get(container).inspect(|local| _ = self.containers.keeper_leases.try_renew(container, local));
        Ok(spec)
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
        if let Some(local) = self.containers.get(container).filter(|_| found.paused) {
            local.traffic.set_paused(true);
            self.containers.attend_pause(container);
        }
        self.context.step(Input::ContainerAdopted { container, paused: found.paused, was_running: found.was_running });
        self.containers.allowances.report_held(container);
    }

    fn not_adopted(&self, container: u64, found: &Found, error: &EngineError) {
        tracing::warn!(was = found.id, %error, "removing a container that can't be taken over");
        self.containers.table.note_end(container, format!("the restarted agent could not take it over: {error}"));
        self.context.step(Input::ContainerDied { container });
    }

    /// Removes a container that is not adopted.
    async fn discard(&self, found: &Found) {
        if on(Mutation::RemovalForgotten) {
            return;
        }
        tracing::info!(was = found.id, action = found.action, "removing an unusable container of a previous run");
        self.record_found(found, |container| Fact::Settled { container });
        self.discard_in_engine(found).await;
    }

    async fn discard_in_engine(&self, found: &Found) {
        let discarded = async { self.adoption()?.discard(found).await }.await;
        if let Err(error) = discarded {
            tracing::warn!(was = found.id, %error, "the container could not be removed yet");
        }
    }

    fn adoption(&self) -> Result<&dyn Adoption, EngineError> {
        self.containers.engine().adoption().ok_or_else(|| EngineError::lacks("adoption"))
    }

    fn record_found(&self, found: &Found, what: impl FnOnce(ContainerId) -> Fact) {
        match found.id.parse() {
            Ok(container) => self.context.record_history(what(container)),
            Err(_) => tracing::error!(was = found.id, "the engine found a container with a malformed id"),
        }
    }
}

/// 0 if its id is malformed.
fn number_of(found: &Found) -> u64 {
    found.id.parse::<ContainerId>().map_or(0, |id| id.number)
}
