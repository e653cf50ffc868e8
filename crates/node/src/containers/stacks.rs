//! What the engine has to know of a stack beside what it knows of any service.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_engine::ContainerSpec;
use embermesh_engine::service::{Heir, StackSpec};

use super::{Containers, LocalContainer};
use crate::actions::registry::entity::Action;

impl Containers {
    /// Does nothing for another action. The loader adds the uploads and the files.
    pub(super) async fn add_stack(
        &self,
        action: &Action,
        is_trial: bool,
        spec: &mut ContainerSpec,
    ) -> Result<(), String> {
        let Some((stack, service)) = action.stack().zip(spec.service.as_mut()) else { return Ok(()) };
        let must_be_pulled =
            stack.named_images().filter(|image| self.guards(Some(image)).pulled_image).cloned().collect();
        let model = Arc::new(self.actions.reveal(&action.namespace, stack).await?);
        service.stack = Some(StackSpec { model, uploads: BTreeMap::new(), must_be_pulled, files: None, is_trial });
        Ok(())
    }

    /// The revision that waits for its trial until this container has gone, if it could go on with some of its members.
    pub(super) fn heir_of(&self, local: &LocalContainer) -> Option<Heir> {
        let next = self.trials.next_after(&local.entry)?;
        let unchanged = next.unchanged_members(&local.entry);
        (!unchanged.is_empty()).then(|| Heir { revision: self.actions.registry().revision_label(&next), unchanged })
    }
}
