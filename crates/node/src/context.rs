//! What every part of a node has: its settings and identity, its tasks, the core's driver, and telemetry.

pub(crate) mod activation_id;
mod identity;
mod lifecycle;
mod operator_error;
pub(crate) mod transaction;

use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::{Epoch, Input, NodeId};
use tokio::time::sleep;

use crate::config::{LimitsSection, NodeConfig};
use crate::driver::Driver;
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::Metrics;

pub(crate) use identity::NodeIdentity;
pub use lifecycle::Leaving;
pub(crate) use lifecycle::Lifecycle;
pub use operator_error::OperatorError;

/// See [`Context::await_next_survey`].
const CONTAINERS_PER_PERIOD: usize = 200;
const MOST_FURTHER_PERIODS: usize = 5;

/// Holds the lock on the data folder, so a part declares it as its last field: the store must close first.
pub(crate) struct Context {
    config: NodeConfig,
    lifecycle: Lifecycle,
    driver: Driver,
    telemetry: Telemetry,
    identity: NodeIdentity,
}

impl Context {
    pub(crate) fn new(
        config: NodeConfig,
        identity: NodeIdentity,
        lifecycle: Lifecycle,
        driver: Driver,
        telemetry: Telemetry,
    ) -> Self {
        Self { config, lifecycle, driver, telemetry, identity }
    }

    pub(crate) fn config(&self) -> &NodeConfig {
        &self.config
    }

    pub(crate) fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.driver
    }

    pub(crate) fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    pub(crate) fn id(&self) -> &NodeId {
        self.identity.id()
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.identity.epoch()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        self.telemetry.metrics()
    }

    pub(crate) fn limits(&self) -> &LimitsSection {
        &self.config.limits
    }

    /// Unix time in milliseconds, by this node's clock.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.driver.clock.wall_ms()
    }

    /// Feeds an input to the core and dispatches all outputs.
    pub(crate) fn step(&self, input: Input) {
        self.driver.step(input);
    }

    /// Waits one period. While no run or start begins, a node with hundreds of running containers waits for several,
    /// since a survey would look at each of them and find little news.
    pub(crate) async fn await_next_survey(&self, period: Duration) {
        let (before, containers) =
            self.driver.look(|core| (core.inventory().beginnings(), core.inventory().active_count()));
        sleep(period).await;
        for _ in 0..(containers / CONTAINERS_PER_PERIOD).min(MOST_FURTHER_PERIODS) {
            if self.driver.look(|core| core.inventory().beginnings()) != before {
                return;
            }
            sleep(period).await;
        }
    }

    pub(crate) fn record_history(&self, what: Fact) {
        self.telemetry.record_history(&self.driver.clock, what);
    }
}

impl AsRef<Driver> for Context {
    fn as_ref(&self) -> &Driver {
        &self.driver
    }
}
