//! Answers the calls that containers make at their start and end.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_core::ActionId;
use embermesh_engine::service::VolumeSpec;
use embermesh_proto::v1::TrialReply;
use embermesh_types::volume::Volume;
use futures::future::BoxFuture;

use super::Mounter;
use super::undo::UNDO_PATIENCE;
use crate::actions::registry::entity::Action;
use crate::containers::start::Failure;
use crate::containers::trials::{TrialOptions, Verdict, as_failure};
use crate::containers::volume_hooks::VolumeHooks;
use crate::volumes::seeding::Seeder;

pub(crate) struct Hooks {
    pub(crate) mounter: Arc<Mounter>,
    pub(crate) seeder: Arc<Seeder>,
}

#[async_trait]
impl VolumeHooks for Hooks {
    async fn mount(
        &self,
        container: u64,
        service: &Action,
        wanted: &Volume,
        trial: Option<&ActionId>,
    ) -> Result<VolumeSpec, Failure> {
        let volume = self.mounter.mount_volume(container, service, wanted, trial).await?;
        self.seeder.check_seeded(&volume)?;
        Ok(volume)
    }

    fn note_start(&self, container: u64, outcome: Result<(), String>) {
        self.mounter.note_start_on_volume(container, outcome);
    }

    async fn note_contact(&self, container: u64) {
        self.mounter.note_contact(container).await;
    }

    fn note_pause(&self, container: u64) {
        let mounts = &self.mounter.mounts;
        mounts.id_of(container).inspect(|id| mounts.with(id, |it| it.rest.0 += 1));
    }

    fn note_rest(&self, container: u64) {
        self.mounter.note_volume_rests(container);
    }

    async fn before_stop<'a>(&'a self, container: u64) -> Option<BoxFuture<'a, ()>> {
        // A program may save what it has acknowledged only now, as Redis does. A frozen one is killed, and saves nothing.
        let runs = self.mounter.table.get(container).is_some_and(|local| !local.lacks_lease());
        if let Some(gate) =
            self.mounter.mounts.id_of(container).and_then(|id| self.mounter.seals.get(&id)).filter(|_| runs)
        {
            gate.unseal().await.ok();
        }
        self.seeder.take_last_copy(container).await
    }

    fn unmount(&self, container: u64) {
        self.seeder.forget_removed();
        self.mounter.unmount_volume(container);
    }

    async fn guard_trial(&self, service: &Action, options: TrialOptions, trial: BoxFuture<'_, Verdict>) -> Verdict {
        let _attempt = self.mounter.begin_attempt(service, options)?;
        let verdict = match Box::pin(self.mounter.prepare_undo(service)).await {
            Ok(()) => trial.await,
            Err(error) => Ok(TrialReply { error, ..TrialReply::default() }),
        };
        let may_have_run = options.releases && verdict.is_ok();
        let verdict = Box::pin(self.mounter.conclude_undo(service, verdict)).await;
        if may_have_run { as_failure(verdict) } else { verdict }
    }

    fn undo_timeout(&self) -> Duration {
        UNDO_PATIENCE
    }
}
