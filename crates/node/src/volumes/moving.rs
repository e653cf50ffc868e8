//! Gives a volume to an *heir*.
//!
//! ```text
//! intent ─► copies while the service runs ─► intent ─► hold ─► last copy ─► title: given ─► the heir takes it
//! ```
//!
//! The heir answers each intent, with a veto or once it has the code. Until the title is written, any failure leaves the volume here.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::output::{Event, Refusal};
use embermesh_core::volume::pace::has_caught_up;
use embermesh_core::volume::{MoveStep, Objection};
use embermesh_core::{ActionId, Input, NodeId};
use embermesh_proto::v1::VolumeGift;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::{StoredVolume, Writers};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::capture::Sink;
use super::link::CALL_TIMEOUT;
use super::{Error, VolumeKey, Volumes, service_id};
use crate::context::Context;
use crate::services::queue::try_for_slot;

const RETRY_AFTER: Duration = Duration::from_millis(200);

/// While it lives, no process has the volume, and the requests to its service wait.
pub(super) struct Hold<'c> {
    context: &'c Context,
    service: ActionId,
    fence: Option<OwnedMutexGuard<()>>,
}

/// What a service does after its move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Or it had no container, and starts with its next request.
    Serves,
    FailsToStart,
}

impl Volumes {
    /// `to` may be empty.
    pub(super) async fn move_by_hand(self: &Arc<Self>, key: &VolumeKey, to: &str) -> Result<(), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        let own = self.context.id();
        if to == own.as_str() {
            return Ok(self.check_primary(&volume)?);
        }
        let heirs = self.heirs_of(&volume)?;
        let heir = heirs.iter().find(|heir| to.is_empty() || heir.as_str() == to).ok_or_else(|| {
            let named = if to.is_empty() { String::new() } else { format!(" named `{}`", to.escape_debug()) };
            Error::Other(format!(
                "no serving peer{named} can run the service: see `embermesh members`, and its --require"
            ))
        })?;
        match self.move_to(&volume, heir, &CancellationToken::new()).await? {
            Arrival::Serves => Ok(()),
            Arrival::FailsToStart => Err(Error::Other(format!(
                "the volume has moved, but its service does not start on {heir}: see `embermesh action logs`, or move it back to {own}"
            ))),
        }
    }

    /// The best first.
    pub(super) fn heirs_of(&self, volume: &StoredVolume) -> Result<Vec<NodeId>, Error> {
        let spec = self.spec_of(volume)?;
        let holder = volume.title.copy.as_ref().map(|copy| &copy.node);
        Ok(self.context.driver().look(|core| core.placement().volume_heirs(&spec, holder)))
    }

    /// The caller holds the volume's job, and does not drop the future. `undone` counts until the service is stopped.
    pub(super) async fn move_to(
        self: &Arc<Self>,
        volume: &StoredVolume,
        heir: &NodeId,
        undone: &CancellationToken,
    ) -> Result<Arrival, Error> {
        self.check_primary(volume)?;
        self.tell(volume, heir, MoveStep::Intended);
        let given = Box::pin(self.give(volume, heir, undone)).await;
        let (given, hold, had_container) = given.inspect_err(|error| {
            let is_veto = matches!(error, Error::Refused { .. } | Error::PeerDrains(_));
            self.tell(volume, heir, if is_veto { MoveStep::Vetoed } else { MoveStep::Failed }(error.to_string()));
        })?;
        self.context.record_history(Fact::VolumeGiven { heir: heir.clone() });
        let delivered = timeout(CALL_TIMEOUT, async {
            while self.deliver(&given).await.is_err() {
                sleep(RETRY_AFTER).await;
            }
        });
        let delivered = delivered.await;
        if self.published_term(&given).is_some_and(|term| term < given.title.term) {
            self.publish(&given).await?;
        }
        drop(hold);
        // The files here are the copy now, also those that the program has not synced.
        timeout(CALL_TIMEOUT, self.on_disk(volume, StoredVolume::sync_files)).await.ok();
        delivered.map_err(|_| undelivered(heir))?;
        self.tell(volume, heir, MoveStep::Moved);
        Ok(if had_container { self.start_at_heir(volume, undone).await } else { Arrival::Serves })
    }

    pub(super) async fn start_at_heir(&self, volume: &StoredVolume, undone: &CancellationToken) -> Arrival {
        let Ok(spec) = self.spec_of(volume) else { return Arrival::Serves };
        match undone.run_until_cancelled(try_for_slot(self.context.clone(), spec)).await {
            Some(Err(Refusal::InitFailed | Refusal::StartFailed | Refusal::NoCapacity { .. })) => Arrival::FailsToStart,
            _ => Arrival::Serves,
        }
    }

    /// Tells the heir of a given volume, once.
    pub(super) async fn deliver(self: &Arc<Self>, volume: &StoredVolume) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let term = volume.title.term.clone();
        if self.published_term(volume).is_none_or(|published| published <= term) {
            self.on_disk(volume, StoredVolume::sync_title).await?;
            let copy = volume.title.copy.as_ref().ok_or(Objection::LacksCopy)?;
            let version = self.on_disk(volume, |volume| Ok(volume.last_version())).await?.unwrap_or_default();
            let gift = VolumeGift {
                generation: term.generation,
                giver: copy.node.to_string(),
                as_of_ms: copy.as_of_ms,
                version,
            };
            self.link(&term.node, key.clone()).call(Step::Gift(gift), CALL_TIMEOUT).await?;
        }
        self.retitle(&key, move |title| Ok(title.delivered(&term))).await.map(drop)
    }

    /// Waits for a deployment that is under way, and then for the container's end.
    pub(super) async fn hold(&self, volume: &StoredVolume) -> Result<Hold<'_>, Error> {
        let spec = self.spec_of(volume)?;
        let driver = self.context.driver();
        let patience = Duration::from_micros(driver.look(|core| core.cfg().exit_patience_us(&spec)));
        let mut hold = Hold { context: &self.context, service: spec.action.clone(), fence: None };
        let begun = timeout(patience, async {
            loop {
                self.context.step(Input::HoldBegan { spec: spec.clone() });
                if driver.look(|core| core.inventory().holds(&spec.action)) {
                    break;
                }
                sleep(RETRY_AFTER).await;
            }
        });
        begun.await.map_err(|_| Error::Other("its service is being deployed: try again afterwards".to_owned()))?;
        hold.fence = Some(self.mounter.fence_volume(volume, patience).await?);
        self.check_primary(volume)?;
        Ok(hold)
    }

    /// Also returns whether the service had a container.
    async fn give<'v>(
        self: &'v Arc<Self>,
        volume: &StoredVolume,
        heir: &NodeId,
        undone: &CancellationToken,
    ) -> Result<(StoredVolume, Hold<'v>, bool), Error> {
        let ahead = undone.run_until_cancelled(Box::pin(async {
            self.intend(volume, heir).await?;
            for copies in 1.. {
                if has_caught_up(copies, self.copy(volume, heir, copies == 1).await?.bytes) {
                    break;
                }
            }
            let (link, mut capture) = self.begin_copy(volume, heir, false).await?;
            self.intend(volume, heir).await?;
            capture.pass(Sink::Peer(&link), Writers::Running).await?;
            let had_container = self.mounter.volume_user(&volume.id).is_some();
            Ok::<_, Error>((link, capture, had_container, self.hold(volume).await?))
        }));
        let (link, mut capture, had_container, hold) = ahead.await.ok_or(Error::Undone)??;
        self.context.record_history(Fact::VolumeHeld);
        let last_copy = match capture.pass(Sink::Peer(&link), Writers::Gone).await {
            Ok(_) => self.commit_copy(volume, &link, &capture, true).await,
            Err(error) => Err(error),
        };
        let own = self.context.id().clone();
        let is_final = last_copy.is_ok();
        let key = VolumeKey::of(volume);
        let given = self.retitle(&key, move |title| title.given(&own, is_final).ok_or(Objection::LacksCopy)).await;
        Ok((given.map_err(|error| last_copy.err().unwrap_or(error))?, hold, had_container))
    }

    async fn intend(self: &Arc<Self>, volume: &StoredVolume, heir: &NodeId) -> Result<(), Error> {
        let patience = self.service_of(volume).map_or(CALL_TIMEOUT, |service| self.containers.trial_patience(&service));
        self.link(heir, VolumeKey::of(volume))
            .call(Step::Intent(volume.marker.service.clone()), patience)
            .await
            .map(drop)
    }

    pub(super) fn tell(&self, volume: &StoredVolume, heir: &NodeId, step: MoveStep) {
        let action = service_id(volume);
        tracing::info!(%action, %heir, ?step, "moving a volume");
        self.context.telemetry().publish_event(Event::VolumeMove { action, heir: heir.clone(), step });
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.fence = None;
        self.context.step(Input::HoldEnded { action: self.service.clone() });
    }
}

pub(super) fn undelivered(heir: &NodeId) -> Error {
    Error::Other(format!(
        "it was given to node {heir}, which has not confirmed that: bring that node back, or run `embermesh volume recover`"
    ))
}
