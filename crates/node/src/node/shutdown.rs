//! Shuts a node down, part by part.

use std::time::Duration;

use embermesh_core::Input;
use embermesh_engine::Adoption;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{Node, Parts};
use crate::context::Leaving;
use crate::peers::{known_peers, roster};

/// How long a node that leaves waits for Docker to remove the images that it has loaded.
const IMAGE_REMOVAL: Duration = Duration::from_secs(30);
/// How long the journal and the records may each take to finish writing.
const LAST_WRITES: Duration = Duration::from_secs(10);
/// A release command may have an hour. Each deployment has a deadline of its own, so this bounds only a series of them.
const RELEASES_TIMEOUT: Duration = Duration::from_mins(70);
const RELEASES_POLL: Duration = Duration::from_millis(100);

impl Node {
    /// Waits until the node has to shut down, because of `leave` or a newer agent with the same id.
    pub async fn left(&self) -> Leaving {
        self.0.context.lifecycle().left().await
    }

    /// Shuts the node down: drains until the configured deadline, notifies the mesh, removes all containers and flushes
    /// pending writes. Unless the node is leaving, it keeps its functions' containers if they outlast a stop in its engine.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.stop(false))
    }

    /// Comes before a restart, which would cut a migration off, or leave it without its code. The node serves meanwhile.
    pub async fn await_releases(&self) {
        if !self.0.operations.has_releases() {
            return;
        }
        tracing::info!("the restart waits for a deployment with a release command");
        let deadline = Instant::now() + RELEASES_TIMEOUT;
        while self.0.operations.has_releases() && Instant::now() < deadline {
            sleep(RELEASES_POLL).await;
        }
    }

    /// Like [`Node::shutdown`], for a next incarnation that follows at once. That gets all containers that the engine can adopt.
    pub fn shutdown_for_restart(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.stop(true))
    }

    /// The longest that a service here may take after its SIGTERM.
    pub fn longest_stop_timeout(&self) -> Duration {
        self.0.containers.longest_stop_timeout()
    }
}

impl Parts {
    async fn stop(&self, restarts: bool) {
        // In this order, so that a concurrent `undrain` can't reopen the journal.
        self.context.lifecycle().begin_shutdown(restarts);
        self.journal.promise_no_more();
        // Injected faults must not delay the shutdown.
        self.operations.end_faults();
        if restarts {
            self.ingress.settled().await;
        }
        if let Err(reason) = self.events.cursors.hand_over().await {
            tracing::warn!(reason, "this node stops with schedules that no peer has taken over");
        }
        let deadline = self.context.config().protocol.drain_deadline;
        let comes_back = self.context.lifecycle().leaving().is_none();
        let keeps_services = |adoption: &dyn Adoption| restarts && adoption.adopts_services();
        let adoption = self.containers.engine().adoption().filter(|_| comes_back);
        let adoption = adoption.filter(|adoption| adoption.outlasts_stop() || keeps_services(*adoption));
        let with_services = adoption.is_some_and(keeps_services);
        if comes_back {
            self.membership.publish_exit(with_services);
        }
        if adoption.is_some() {
            self.hand_over(deadline, with_services).await;
        } else {
            self.stop_work(deadline).await;
        }
        self.leases.large_results.await_last_fetches().await;
        self.events.await_heirs().await;
        self.replication.flush(&self.context.config().journal).await;
        // After a restart, the next incarnation votes soon enough.
        if !restarts {
            self.replication.release_primaries(&self.context.config().journal).await;
        }
        if self.context.lifecycle().leaving() == Some(Leaving::Asked) {
            self.records.hand_last_records_over().await;
            self.membership.publish_gone();
        }
        if restarts {
            self.volumes.note_restart().await;
        }
        self.tenures.say_farewell(restarts).await;
        self.containers.keeper_leases.renew_all();
        self.membership.leave().await;
        self.context.lifecycle().stop_tasks().await;
        if self.context.lifecycle().leaving() == Some(Leaving::Asked) {
            known_peers::forget(self.context.identity().data_dir());
            roster::forget(self.context.identity().data_dir());
        }
        if let Some(adoption) = adoption {
            adoption.hand_over(&self.idle_containers(), with_services).await;
        } else {
            self.containers.engine().shutdown().await;
        }
        if let Some(images) = self.containers.engine().images().filter(|_| !comes_back) {
            tokio::time::timeout(IMAGE_REMOVAL, images.remove_unused_images(&Vec::new)).await.ok();
        }
        let settled = self.journal.close(LAST_WRITES).await;
        if !self.records.close(LAST_WRITES).await || !settled {
            tracing::warn!("not all activation records could be written");
        }
        match self.journal.pending() {
            0 => {}
            owed => {
                tracing::warn!(
                    owed,
                    "accepted activations have not ended: the next start on this data folder resumes them"
                )
            }
        }
        self.context.telemetry().end_history();
    }

    /// Stops the node's work and removes its containers during shutdown.
    async fn stop_work(&self, within: Duration) {
        let deadline_us = u64::try_from(within.as_micros()).unwrap_or(u64::MAX);
        let force = self.operations.leaves_by_force()
            || matches!(self.context.lifecycle().leaving(), Some(Leaving::Replaced { .. }));
        let end = self.operations.drain_with(Input::StopRequested { deadline_us, force }, within).await;
        if let Some(end) = end.filter(|end| end.at_peers > 0) {
            tracing::warn!(runs = end.at_peers, "calls that run at peers had not ended in time");
        }
    }

    /// Stops the node's work and leaves its containers to the next incarnation. That includes containers still in use
    /// at the deadline, whose runs the next incarnation checks.
    async fn hand_over(&self, within: Duration, with_services: bool) {
        let deadline_us = u64::try_from(within.as_micros()).unwrap_or(u64::MAX);
        let in_use = self.operations.drain_with(Input::HandOverRequested { deadline_us, with_services }, within).await;
        if in_use.is_none_or(|end| !end.containers.is_empty()) {
            tracing::warn!("runs that have not ended are left to the next start of this node");
            self.containers.hand_runs_over();
        }
    }

    /// The ids of containers that are idle and will get no more runs.
    fn idle_containers(&self) -> Vec<String> {
        let idle = self.context.driver().look(|core| core.inventory().handed_over());
        idle.into_iter().map(|number| self.context.identity().container_id(number).to_string()).collect()
    }
}
