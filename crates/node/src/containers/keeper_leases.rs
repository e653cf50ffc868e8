//! Renews the leases by which the keepers let single services run. Each ends with this node's tenure, or sooner with the service's permit.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::input::StartFailure;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::node::Clearance;
use tokio::time::{Instant, sleep, timeout};

use super::LocalContainer;
use super::start::{Failure, given_up};
use super::table::ContainerTable;
use super::volume_hooks::Possession;
use crate::context::Context;
use crate::peers::membership::Membership;
use crate::tenure::{Right, Tenures};

/// While a container waits for its lease. The core tells nobody when its permit is confirmed.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// As good as for ever.
const UNBOUNDED: Duration = Duration::from_hours(30 * 365 * 24);
const LOST: &str = "another node has taken its volume over";
pub(crate) const NO_MAJORITY: &str =
    "it must never run twice, and its node can't tell that no other runs it: see `embermesh doctor` there";

pub(crate) struct KeeperLeases {
    never: Instant,
    /// Held from reading the tenure until the leases follow it, so that no older reading overtakes a newer one.
    renewing: parking_lot::Mutex<()>,
    table: Arc<ContainerTable>,
    tenures: Arc<Tenures>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

impl KeeperLeases {
    pub(super) fn new(
        table: Arc<ContainerTable>,
        tenures: Arc<Tenures>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self { never: Instant::now() + UNBOUNDED, renewing: Default::default(), table, tenures, membership, context }
    }

    pub(crate) async fn keep(&self) {
        let mut turns = self.tenures.turns();
        while turns.changed().await.is_ok() {
            self.renew_all();
        }
    }

    pub(crate) fn renew_all(&self) {
        let table = self.table.read();
        let singles = table.iter().filter(|(_, local)| local.lease.is_some());
        let singles = Vec::from_iter(singles.map(|(container, local)| (*container, local.clone())));
        drop(table);
        self.renew(&singles);
    }

    /// Returns false if the container has gone.
    pub(crate) async fn await_valid(&self, container: u64) -> bool {
        while let Some(local) = self.table.get(container) {
            if self.try_renew(container, &local) {
                return true;
            }
            sleep(LOOK_EVERY).await;
        }
        false
    }

    /// Comes before the engine starts the container, which has its volume by then.
    pub(super) async fn admit_start(&self, container: u64) -> Result<(), Failure> {
        let admitted = async {
            loop {
                let local = self.table.get(container).ok_or_else(given_up)?;
                if self.try_renew(container, &local) {
                    return Ok(());
                }
                match local.possession(&self.tenures.right()) {
                    Possession::Lost => return Err((StartFailure::Busy, LOST.to_owned())),
                    Possession::Contested(heir) if !self.membership.peers().is_live(&heir) => {
                        let why = format!(
                            "node {heir} has a copy of its volume and may have served that: bring it back, or run `embermesh forget {heir}`"
                        );
                        return Err((StartFailure::Init, why));
                    }
                    Possession::Contested(_) | Possession::Certain => sleep(LOOK_EVERY).await,
                }
            }
        };
        let late = |_| Err((StartFailure::Away, NO_MAJORITY.to_owned()));
        timeout(self.tenures.patience(), admitted).await.unwrap_or_else(late)
    }

    /// Returns whether the container may run.
    pub(super) fn try_renew(&self, container: u64, local: &Arc<LocalContainer>) -> bool {
        let Some(lease) = &local.lease else { return true };
        self.tenures.want();
        self.renew(&[(container, local.clone())]);
        lease.is_valid()
    }

    fn renew(&self, singles: &[(u64, Arc<LocalContainer>)]) {
        if singles.is_empty() {
            return;
        }
        let in_order = self.renewing.lock();
        let right = self.tenures.right();
        let driver = self.context.driver();
        let clearances = driver.look(|core| Vec::from_iter(singles.iter().map(|(number, _)| core.clearance(*number))));
        let mut lost = Vec::new();
        for ((container, local), clearance) in singles.iter().zip(clearances) {
            let Some(lease) = &local.lease else { continue };
            let possession = local.possession(&right);
            let by_tenure = match possession {
                Possession::Lost | Possession::Contested(_) => None,
                Possession::Certain if !right.is_needed => Some(self.never),
                // Its keeper may have to stop it in good order after this agent has gone.
                Possession::Certain if right.has_left && local.gate().is_some() => right.until.and(Some(self.never)),
                Possession::Certain => right.until,
            };
            let until = match clearance {
                _ if on(Mutation::KeeperLeaseNeverEnds) => Some(self.never),
                Some(Clearance::Withheld) => None,
                Some(Clearance::Until(at)) => by_tenure.map(|until| until.min(driver.clock.instant(at))),
                Some(Clearance::Unbounded) | None => by_tenure,
            };
            // A container that was frozen when its removal began may have been replaced since.
            lease.set(until.filter(|_| lease.is_valid() || !local.is_being_removed()));
            if possession == Possession::Lost && !local.is_being_removed() {
                lost.push(*container);
            }
        }
        drop(in_order);
        for container in lost {
            self.table.note_end(container, LOST.to_owned());
            self.context.step(Input::ContainerDied { container });
        }
    }
}

impl LocalContainer {
    /// Whether its keeper has frozen it, or would.
    pub(crate) fn lacks_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| !lease.is_valid())
    }

    fn possession(&self, right: &Right) -> Possession {
        self.gate().map_or(Possession::Certain, |gate| gate.possession(&right.contests))
    }
}
