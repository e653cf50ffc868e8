//! Has the engine remove the uploaded images that no action needs. A rollback loads its image again.

use std::time::Duration;

use super::Containers;
use crate::actions::registry::entity::Action;

const SWEEP_EVERY: Duration = Duration::from_secs(60);

impl Containers {
    pub(crate) async fn remove_unused_images(&self) {
        let Some(images) = self.engine().images() else { return };
        let needed = || {
            let mut actions = self.actions.registry().all::<Action>(|action| image_of(action).is_some());
            actions.extend(self.read().values().map(|container| container.entry.clone()));
            actions.iter().filter_map(|action| image_of(action)).collect()
        };
        loop {
            images.remove_unused_images(&needed).await;
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }
}

fn image_of(action: &Action) -> Option<(String, String)> {
    let bundle = action.program()?.image_bundle.as_ref()?;
    Some((action.namespace.clone(), bundle.hash.clone()))
}
